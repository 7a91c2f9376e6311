//! The compiled path for the plain case; `corfu/fastpath/__init__.py` loads it.
//!
//! Each file has a twin in Python with the same names and the same rules. Logic is free of clocks,
//! randomness and system calls, and knows nothing of Python: that is in `python`.

pub mod batches;
pub mod carriage;
pub mod carries;
pub mod client;
pub mod confirmations;
pub mod data_messages;
pub mod disk_thread;
pub mod early_notices;
pub mod endpoint;
pub mod entry;
pub mod frame;
pub mod gaps;
pub mod grant_times;
pub mod grants;
pub mod index;
pub mod join;
pub mod labels;
pub mod outbox;
pub mod packing;
pub mod parked;
pub mod peer;
pub mod planted;
pub mod proven;
pub mod reads;
pub mod recent;
pub mod recent_streams;
pub mod role;
pub mod row;
pub mod seal;
pub mod seat;
pub mod sessions;
pub mod shared;
pub mod socket;
pub mod statistics;
pub mod store;
pub mod sweep;
pub mod tail;
pub mod tally;
pub mod tentative;
pub mod token_asker;
pub mod token_messages;
pub mod unit;
pub mod write_reports;

#[cfg(feature = "python")]
mod python;
