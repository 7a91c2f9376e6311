//! The sequencer leader's token path: granting offsets and relaying small entries.

pub mod conditions;
pub mod grant_times;
pub mod grants;
pub mod open_tokens;
pub mod plain_marks;
pub mod relay;
pub mod tail_history;
pub mod write_reports;
