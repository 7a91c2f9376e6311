//! The client's append path: batching records, requesting tokens and writing entries.

pub mod append;
pub mod packing;
pub mod relay;
pub mod stats;
pub mod token_requester;
pub mod write_statistics;
