//! The compiled path for the plain case; `corfu/fastpath/__init__.py` loads it.
//!
//! Each file has a twin in Python with the same names and the same rules. Logic is free of clocks,
//! randomness and system calls, and knows nothing of Python: that is in `python`.

pub mod batches;
pub mod client;
pub mod entry;
pub mod labels;
pub mod link;
pub mod planted;
pub mod sequencer;
pub mod shared;
pub mod unit;

#[cfg(feature = "python")]
mod python;
