//! The datagrams that wait for room in a socket's send buffer: rule `full-buffer-queues`. Mirrors
//! `corfu/runtime/backlog.py`.
//!
//! A thread sends them, and ends when none is left. The socket's owner therefore need not poll for
//! writability, and the link stays busy while the owner works, as with a larger kernel buffer.

use std::collections::{HashMap, VecDeque};
use std::io::Result;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

use crate::link::datagrams::Datagrams;

/// Limit on the queued bytes. One peer may use half of what the others leave.
const BACKLOG_BYTES_MAX: usize = 8 << 20;

/// The buffers for one peer, each of which takes one send, and their bytes.
#[derive(Default)]
struct Queue {
    buffers: VecDeque<Vec<Datagrams>>,
    bytes: usize,
}

/// The queues of all peers. They take turns, so that a heartbeat does not wait for bulk data.
#[derive(Default)]
struct Backlog {
    queues: HashMap<SocketAddr, Queue>,
    turns: VecDeque<SocketAddr>,
    bytes: usize,
}

fn size_of_buffer(buffer: &[Datagrams]) -> usize {
    buffer.iter().map(|each| each.data.len()).sum()
}

impl Backlog {
    /// Queues a copy of a buffer. Returns false if there is no room.
    fn put(&mut self, buffer: &[Datagrams]) -> bool {
        let (to, size) = (buffer[0].to, size_of_buffer(buffer));
        if self.bytes + self.queues.get(&to).map_or(0, |queue| queue.bytes) >= BACKLOG_BYTES_MAX {
            return false;
        }
        let queue = self.queues.entry(to).or_default();
        if queue.buffers.is_empty() {
            self.turns.push_back(to);
        }
        // Shared pieces are copied too, because Python may own them and the thread has no GIL.
        let copy = |each: &Datagrams| Datagrams { data: each.to_vec().into(), ..*each };
        queue.buffers.push_back(buffer.iter().map(copy).collect());
        queue.bytes += size;
        self.bytes += size;
        true
    }

    /// Removes the oldest buffer of the peer whose turn it is.
    fn take(&mut self) -> Option<Vec<Datagrams>> {
        let to = self.turns.pop_front()?;
        let queue = self.queues.get_mut(&to).expect("a peer with a turn has a queue");
        let buffer = queue.buffers.pop_front().expect("empty queues are removed");
        let size = size_of_buffer(&buffer);
        queue.bytes -= size;
        self.bytes -= size;
        if queue.buffers.is_empty() {
            self.queues.remove(&to);
        } else {
            self.turns.push_back(to);
        }
        Some(buffer)
    }
}

/// The state that a `BacklogSender` shares with its thread.
#[derive(Default)]
struct State {
    backlog: Backlog,
    has_thread: bool,
    errors: u64,
}

/// A backlog and the thread that sends it.
#[derive(Clone, Default)]
pub struct BacklogSender(Arc<Mutex<State>>);

fn locked(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().expect("the backlog's thread has not panicked")
}

impl BacklogSender {
    /// Returns true if datagrams are unsent, so that new ones must be queued behind them.
    pub fn is_active(&self) -> bool {
        locked(&self.0).has_thread
    }

    /// Returns and resets the number of datagrams that the thread has failed to send.
    pub fn take_errors(&self) -> u64 {
        std::mem::take(&mut locked(&self.0).errors)
    }

    /// Queues a buffer. Returns false if there is no room, or if no thread can be started.
    ///
    /// `new_sender` creates the function with which a new thread sends a buffer. That function may
    /// block, and returns the number of datagrams that have failed.
    pub fn put<S>(&self, buffer: &[Datagrams], new_sender: impl FnOnce() -> Result<S>) -> bool
    where
        S: FnMut(&[Datagrams]) -> u64 + Send + 'static,
    {
        let mut state = locked(&self.0);
        if !state.has_thread {
            let (shared, builder) = (Arc::clone(&self.0), thread::Builder::new());
            let spawn =
                |send| builder.name("udp-backlog".into()).spawn(move || work(&shared, send));
            state.has_thread = new_sender().and_then(spawn).is_ok();
        }
        state.has_thread && state.backlog.put(buffer)
    }
}

fn work(shared: &Mutex<State>, mut send: impl FnMut(&[Datagrams]) -> u64) {
    let mut state = locked(shared);
    while let Some(buffer) = state.backlog.take() {
        drop(state);
        let errors = send(&buffer);
        state = locked(shared);
        state.errors += errors;
    }
    state.has_thread = false;
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::*;

    fn buffer(port: u16, length: usize) -> [Datagrams; 1] {
        [Datagrams::new(SocketAddr::from(([127, 0, 0, 1], port)), vec![0; length])]
    }

    #[test]
    fn peers_take_turns_and_each_keeps_its_order() {
        let mut backlog = Backlog::default();
        for (port, length) in [(1, 1), (1, 2), (1, 3), (2, 4), (2, 5)] {
            assert!(backlog.put(&buffer(port, length)));
        }
        let sizes: Vec<_> = std::iter::from_fn(|| backlog.take()).map(|it| it[0].size()).collect();
        assert_eq!(sizes, [1, 4, 2, 5, 3]);
        assert_eq!((backlog.bytes, backlog.queues.len()), (0, 0));
    }

    #[test]
    fn one_peer_leaves_room_for_the_others() {
        let mut backlog = Backlog::default();
        let mut fill = |port| (0..).take_while(|_| backlog.put(&buffer(port, 1 << 16))).count();
        assert_eq!([fill(1), fill(2), fill(3)], [64, 32, 16]);
    }

    #[test]
    fn one_thread_sends_everything_in_order_and_counts_errors() {
        let (sender, (sent, sizes)) = (BacklogSender::default(), sync_channel(0));
        // The channel has no capacity, so the thread blocks on the first buffer.
        let mut send = Some(move |buffer: &[Datagrams]| {
            sent.send(buffer[0].size()).unwrap();
            1
        });
        for length in 1..=3 {
            assert!(sender.put(&buffer(1, length), || Ok(send.take().unwrap())));
        }
        assert!(sender.is_active());
        assert_eq!(sizes.iter().collect::<Vec<_>>(), [1, 2, 3]);
        assert_eq!((sender.is_active(), sender.take_errors()), (false, 3));
    }
}
