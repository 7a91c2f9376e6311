//! The network layer: sockets, encryption, frames, fragmentation and message encodings.

pub mod backlog;
pub mod cipher;
pub mod control;
pub mod data_messages;
pub mod datagrams;
pub mod endpoint;
pub mod entry_digests;
pub mod frame;
pub mod gather;
pub mod handler;
pub mod outbox;
pub mod path_sizes;
pub mod peer;
pub mod proven;
pub mod reassembly;
pub mod receive_buffers;
pub mod reply_routes;
pub mod sessions;
pub mod socket;
pub mod token_messages;
pub mod transfer;
pub mod transfers;
