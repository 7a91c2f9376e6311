//! The client's path: batching records, requesting tokens, writing entries and reading backlogs.

pub mod append;
pub mod order;
pub mod packing;
pub mod range_stream;
pub mod relay;
pub mod stats;
pub mod token_requester;
pub mod unused;
pub mod write_statistics;
