//! The storage unit's path: storing, forwarding, committing and reading entries.

pub mod chain_position;
pub mod confirmations;
pub mod deferred_reads;
pub mod disk_thread;
pub mod early_notices;
pub mod fills;
pub mod filtered_read;
pub mod handler;
pub mod index;
pub mod ordered_map;
pub mod page_cache;
pub mod parked;
pub mod partial_reads;
pub mod postings;
pub mod reads;
pub mod recent;
pub mod recent_streams;
pub mod selection;
pub mod store;
pub mod tail;
pub mod tentative;
pub mod terms;
pub mod totals;
