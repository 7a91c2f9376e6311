//! The interface between an endpoint and the fast-path handler of a process.

use std::io;
use std::net::SocketAddr;

use bytes::Bytes;

use crate::link::frame::{Head, Request};
use crate::link::gather::Piece;
use crate::link::outbox::Outbox;
use crate::shared::Pause;

/// A complete message for this cluster, with its digest verified and its fragments reassembled.
#[derive(Clone, Copy, Debug)]
pub struct Message<'a> {
    /// The header: kind, request id, epoch and offset.
    pub head: &'a Head,
    /// The body, which has not been validated.
    pub body: &'a [u8],
    /// The sender's address.
    pub sender: SocketAddr,
    /// The buffer that contains the body, if keeping it wastes little memory.
    pub owner: Option<&'a Bytes>,
}

impl<'a> Message<'a> {
    /// Creates a message whose body has no owner.
    pub fn new(head: &'a Head, body: &'a [u8], sender: SocketAddr) -> Self {
        Self { head, body, sender, owner: None }
    }

    /// Returns a part of the body as an owned value, without copying it if possible.
    pub fn keep(&self, part: &[u8]) -> Bytes {
        Piece::new(part, self.owner).to_bytes()
    }
}

/// Handles the common messages of one kind of process without Python.
pub trait FastPathHandler {
    /// Handles a message and queues any replies in `out`. Returns false, without changing any
    /// state, if Python must handle the message.
    fn handle(&mut self, message: &Message<'_>, now: f64, out: &mut Outbox) -> bool;

    /// Returns true if it handles some messages of this kind. Other kinds are control messages.
    fn has_kind(&self, _kind: u8) -> bool {
        true
    }

    /// Makes a data-path thread the owner of all state that it shares with Python.
    fn share_with_thread(&self, _pause: &Pause) {
        unreachable!("only the handlers of servers run on a data-path thread");
    }

    /// Returns the number of durable commits.
    fn commits_done(&self) -> u64 {
        0
    }

    /// Starts a commit of the stored data if possible, and sends the messages that are ready.
    fn commit(&mut self, _now: f64, _out: &mut Outbox) -> io::Result<()> {
        Ok(())
    }

    /// Reports that a commit started by this handler is durable, and sends the messages that waited
    /// for it.
    fn committed(&mut self, _now: f64, _out: &mut Outbox) {}

    /// Returns true if the handled messages left follow-up work for Python.
    fn needs_python(&self) -> bool {
        false
    }

    /// Reports that `_size` bytes of a request's burst were lost and have just been retransmitted.
    fn lost(&mut self, _request: &Request, _size: usize, _now: f64) {}

    /// Reports that the receiver has the whole of a long message, whose transfer took `_duration_s`.
    fn transferred(&mut self, _request: &Request, _duration_s: f64, _now: f64) {}

    /// Sends the deferred messages that are now ready, such as those whose commit is done.
    fn release(&mut self, _now: f64, _out: &mut Outbox) {}
}
