//! The steps of a server's data path, and its messages to the event loop.
//!
//! Control messages are queued for Python, and the data path continues. After a request that only
//! Python can handle, it hands the state over, so that no later request overtakes that one.

use std::io;
use std::mem::ManuallyDrop;
use std::net::UdpSocket;
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::data_path::ownership::{Owner, Ownership};
use crate::data_path::wakeups::{self, wake};
use crate::link::endpoint::{Endpoint, PARTS_MAX, STREAK_GAP_S_MAX};
use crate::link::handler::FastPathHandler;
use crate::link::socket::{Socket, receive_into};
use crate::polling::Poller;

/// The data path hands over when this many messages wait for Python. Each keeps a receive buffer.
const DECLINED_MAX: usize = 64;

/// The threads get the state once the event loop has handled this many requests in a row without
/// Python. Before that, a second thread would only add a wake-up to each message.
const STREAK_MIN: u32 = 16;

/// A handler that the event loop and the threads both call.
pub type SharedHandler = Arc<Mutex<Box<dyn FastPathHandler + Send>>>;

/// Runs one step, and returns `Owner::EventLoop` if it failed, after recording why.
pub type Guard = Box<dyn Fn(&mut dyn FnMut() -> io::Result<Owner>) -> Owner + Send + Sync>;

/// Locks a value that stays usable after a panic, which stops the server in any case.
pub fn locked<T>(value: &Mutex<T>) -> MutexGuard<'_, T> {
    value.lock().unwrap_or_else(PoisonError::into_inner)
}

struct Resources {
    /// The threads' own wrapper of the socket, so that Python's sends never block them.
    socket: Socket,
    handler: Option<SharedHandler>,
}

/// The data path of a server.
pub struct DataPath {
    ownership: Ownership<Resources>,
    endpoint: Arc<Mutex<Endpoint>>,
    descriptor: RawFd,
    /// A byte from the thread's end wakes the event loop.
    loop_end: UnixStream,
    thread_end: UnixStream,
    /// The event loop is woken once this many commits are done.
    awaited_commits: AtomicU64,
    clock: fn() -> f64,
    guard: Guard,
}

impl DataPath {
    /// Creates a data path whose state the event loop owns.
    pub fn new(
        socket: Socket,
        endpoint: Arc<Mutex<Endpoint>>,
        clock: fn() -> f64,
        guard: Guard,
    ) -> io::Result<Self> {
        let (loop_end, thread_end) = wakeups::pair()?;
        let descriptor = socket.descriptor();
        view(descriptor).set_read_timeout(Some(Duration::from_secs_f64(STREAK_GAP_S_MAX)))?;
        let ownership = Ownership::new(Resources { socket, handler: None });
        let awaited_commits = AtomicU64::new(u64::MAX);
        Ok(Self {
            ownership,
            endpoint,
            descriptor,
            loop_end,
            thread_end,
            awaited_commits,
            clock,
            guard,
        })
    }

    /// Returns a descriptor that is readable while the event loop has something to do.
    pub fn events(&self) -> RawFd {
        self.loop_end.as_raw_fd()
    }

    /// Makes `events` unreadable until the next event.
    pub fn clear_events(&self) -> io::Result<()> {
        wakeups::clear(&self.loop_end)
    }

    /// See `Ownership::owner`.
    pub fn owner(&self) -> Owner {
        self.ownership.owner()
    }

    /// See `Ownership::take`.
    pub fn take(&self) -> Owner {
        self.ownership.take()
    }

    /// Returns true if requests arrive often enough, and without needing Python, for `give`.
    pub fn is_wanted(&self) -> bool {
        let endpoint = locked(&self.endpoint);
        endpoint.streak((self.clock)()) >= STREAK_MIN && !endpoint.has_input()
    }

    /// Lets the threads run a handler. The event loop must be the owner.
    pub fn give(&self, handler: SharedHandler) -> io::Result<()> {
        // uvloop reverts this whenever it begins to watch the socket.
        view(self.descriptor).set_nonblocking(false)?;
        self.ownership.give(|resources| resources.handler = Some(handler));
        Ok(())
    }

    /// Wakes the event loop once `count` commits are done. It may miss one that ends during the call.
    pub fn await_commits(&self, count: u64) {
        self.awaited_commits.store(count, SeqCst);
    }

    /// Takes the state permanently, and ends `run`. The socket must not be read afterwards.
    pub fn close(&self) {
        if self.ownership.close().is_some() {
            // SAFETY: the descriptor is open until `run` has ended. The call wakes a receive,
            // although it reports that the socket is not connected.
            unsafe { libc::shutdown(self.descriptor, libc::SHUT_RD) };
        }
    }

    /// Handles the socket's datagrams whenever the threads are the owner, until `close`.
    pub fn run(&self) {
        let mut poller = Poller::default();
        while self.ownership.wait() {
            let has_input = self.wait_for_input(&mut poller);
            if !self.step(|handler, socket| self.receive(handler, socket)) && has_input {
                wake(&self.thread_end);
            }
        }
    }

    /// Returns true once the endpoint has a datagram, or false after a timeout or a signal.
    ///
    /// One blocking receive takes less time than `poll` and a receive. It cannot be interrupted, so
    /// it may also take one datagram after the event loop has become the owner.
    fn wait_for_input(&self, poller: &mut Poller) -> bool {
        let mut endpoint = locked(&self.endpoint);
        if endpoint.has_input() {
            return true;
        }
        let (mut data, mut sender) = (endpoint.buffer(), None);
        drop(endpoint);
        poller.wait_for_request(|blocks| {
            let flags = if blocks { 0 } else { libc::MSG_DONTWAIT };
            sender = receive_into(self.descriptor, &mut data, flags).ok();
            sender.is_some()
        });
        match sender {
            Some(sender) => locked(&self.endpoint).receive_buffer(data, sender),
            None => locked(&self.endpoint).recycle(data),
        }
        sender.is_some()
    }

    /// Completes the commit that the disk thread has made durable. Returns false if the event loop
    /// is the owner, and must do that.
    pub fn complete_commit(&self) -> bool {
        self.step(|handler, _| {
            handler.committed((self.clock)(), &mut locked(&self.endpoint).outbox);
            Ok(Owner::Threads)
        })
    }

    /// Runs `work`, starts the next commit and sends the replies. Returns false, without doing
    /// anything, if the event loop is the owner.
    fn step(
        &self,
        work: impl Fn(&mut dyn FastPathHandler, &mut Socket) -> io::Result<Owner>,
    ) -> bool {
        let mut has_events = false;
        let next = self.ownership.step(|Resources { socket, handler }| {
            (self.guard)(&mut || {
                let mut handler = locked(handler.as_ref().expect("`give` sets the handler"));
                let next = work(&mut **handler, socket)?;
                let mut endpoint = locked(&self.endpoint);
                let now = (self.clock)();
                if next == Owner::Threads {
                    handler.commit(now, &mut endpoint.outbox)?;
                }
                if handler.needs_python() {
                    endpoint.end_streak();
                }
                let is_idle = endpoint.streak(now) == 0;
                let endpoint = self.send(endpoint, socket);
                has_events = endpoint.has_events() || self.take_awaited(handler.commits_done());
                Ok(if is_idle { Owner::EventLoop } else { next })
            })
        });
        if has_events || next == Some(Owner::EventLoop) {
            wake(&self.thread_end);
        }
        next.is_some()
    }

    fn receive(&self, handler: &mut dyn FastPathHandler, socket: &mut Socket) -> io::Result<Owner> {
        let mut endpoint = locked(&self.endpoint);
        socket.receive_batch(&mut endpoint, 1);
        socket.empty_small_buffer(&mut endpoint);
        for parts in 1.. {
            let now = (self.clock)();
            while let Some(declined) = endpoint.next(Some(handler), now) {
                endpoint.declined.push_back(declined);
                if endpoint.streak(now) == 0 || endpoint.declined.len() >= DECLINED_MAX {
                    return Ok(Owner::EventLoop);
                }
            }
            let expects_more = std::mem::take(&mut endpoint.expects_fragments) && parts < PARTS_MAX;
            if !(expects_more && socket.receive_next(&mut endpoint)) {
                break;
            }
        }
        if endpoint.outbox.is_large() {
            // The next unit then works while this one commits.
            drop(self.send(endpoint, socket));
        }
        Ok(Owner::Threads)
    }

    /// Sends the outbox. Python can use the endpoint during the system calls.
    fn send<'a>(
        &'a self,
        mut endpoint: MutexGuard<'a, Endpoint>,
        socket: &mut Socket,
    ) -> MutexGuard<'a, Endpoint> {
        loop {
            let datagrams = endpoint.take_encrypted((self.clock)());
            drop(endpoint);
            socket.send(&datagrams);
            endpoint = locked(&self.endpoint);
            if !endpoint.has_more_to_send() {
                return endpoint;
            }
        }
    }

    fn take_awaited(&self, commits_done: u64) -> bool {
        let reached = |awaited| (awaited <= commits_done).then_some(u64::MAX);
        self.awaited_commits.fetch_update(SeqCst, SeqCst, reached).is_ok()
    }
}

/// Returns a view of an open socket, through which its options are set.
fn view(descriptor: RawFd) -> ManuallyDrop<UdpSocket> {
    // SAFETY: the caller's descriptor is open, and the view never closes it.
    ManuallyDrop::new(unsafe { UdpSocket::from_raw_fd(descriptor) })
}
