//! What an endpoint does by itself: one role for each kind of process.

use std::io;
use std::net::SocketAddr;

use crate::link::frame::{Head, Request};
use crate::link::outbox::Outbox;

/// A whole message: its digest was checked, its fragments joined, and it is of this cluster.
#[derive(Clone, Copy, Debug)]
pub struct Message<'a> {
    /// Its kind, request, epoch and offset.
    pub head: &'a Head,
    /// Its body, which may hold anything.
    pub body: &'a [u8],
    /// Who sent it.
    pub sender: SocketAddr,
}

/// Does the plain case of what a process does.
pub trait FastPathHandler {
    /// Does what a message asks for and puts the answers into `out`, or returns false and has
    /// changed nothing: then the case is not plain, and Python does it whole.
    fn handle(&mut self, message: &Message<'_>, now: f64, out: &mut Outbox) -> bool;

    /// Begins to make durable what was taken, if it may, and lets leave what needs no more.
    fn commit(&mut self, _now: f64, _out: &mut Outbox) -> io::Result<()> {
        Ok(())
    }

    /// Lets leave what had to wait for a commit that it has begun.
    fn committed(&mut self, _now: f64, _out: &mut Outbox) {}

    /// Tells whether Python has something to do after what was taken.
    fn needs_python(&self) -> bool {
        false
    }

    /// Notes that so many bytes of a burst with that request were lost, and sent again just now.
    fn lost(&mut self, _request: &Request, _size: usize, _now: f64) {}

    /// Lets leave what had to wait, as for a commit, and need not any more.
    fn release(&mut self, _now: f64, _out: &mut Outbox) {}
}
