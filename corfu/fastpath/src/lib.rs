//! The Rust fast path of corfu-log, loaded by `corfu/fastpath/__init__.py`.
//!
//! It handles the most common messages of each process without calling Python. Anything unusual is
//! left to the Python fallback, which follows the same rules.
//!
//! - `link`: sockets, encryption, frames and message encodings.
//! - `client`, `sequencer`, `unit`: the `FastPathHandler` of each kind of process, and its state.
//! - `heartbeats`: the thread that repeats a group member's heartbeats.
//! - `data_path`, `polling`, `scheduling`: the threads that run a handler, and how they wait.
//! - `entry`, `labels`, `batches`: the formats of entries and of Kafka record batches.
//! - `compression`, `partial`: their codecs, and entries that are reduced to some records.
//! - `columns`, `json`: records as Arrow buffers and as JSON text.
//! - `python`: the PyO3 bindings. No other module knows about Python.
//!
//! The protocol logic uses no clock, randomness or system call, so the simulator can run it.

pub mod batches;
pub mod client;
pub mod columns;
pub mod compression;
pub mod data_path;
pub mod entry;
pub mod entry_ids;
pub mod heartbeats;
pub mod json;
pub mod labels;
pub mod link;
pub mod partial;
pub mod planted;
pub mod polling;
pub mod prefetch;
pub mod scheduling;
pub mod sequencer;
pub mod shared;
pub mod token_streams;
pub mod unit;

#[cfg(feature = "python")]
mod python;
