//! The steps of a blocking append, which its caller runs instead of the event loop's thread.
//!
//! The event loop gives an idle client to the program's threads, and takes it back whenever it has
//! a use for it. A caller returns it after anything unusual, and the loop continues the append
//! (rule `caller-owns-idle-client`).

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::client::append::{Appended, Client};
use crate::data_path::ownership::{Owner, Ownership};
use crate::data_path::server::{Guard, locked};
use crate::data_path::wakeups::{self, wake};
use crate::link::endpoint::Endpoint;
use crate::link::handler::FastPathHandler;
use crate::link::socket::Socket;
use crate::polling::Poller;
use crate::shared::Shared;

/// A caller waits at most this long, because it runs neither timers nor signal handlers.
pub const WAIT_S_MAX: f64 = 0.005;

/// The result of `CallerPath::append`.
pub enum Outcome<C> {
    /// Nothing was done.
    Declined,
    /// The append has begun, and the event loop continues it.
    Unfinished,
    /// The entry is in the log.
    Appended(Appended<C>),
}

/// What the callers have done since the event loop gave them the client.
pub struct Report<U> {
    /// The offset of the last entry that they have appended.
    pub last_offset: Option<u64>,
    /// Identifies the append that the event loop must continue.
    pub unfinished: Option<U>,
}

impl<U> Default for Report<U> {
    fn default() -> Self {
        Self { last_offset: None, unfinished: None }
    }
}

/// The data path of a blocking log. `C` is as in `Client`, and `U` as in `Report`.
pub struct CallerPath<C, U> {
    ownership: Ownership<Socket>,
    client: Shared<Client<C>>,
    endpoint: Arc<Mutex<Endpoint>>,
    /// Locked for the whole of an append, so that there is one caller at a time.
    poller: Mutex<Poller>,
    report: Mutex<Report<U>>,
    watch: InputWatch,
    /// A byte in one direction wakes the event loop, and in the other the caller.
    loop_end: UnixStream,
    caller_end: UnixStream,
    clock: fn() -> f64,
    guard: Guard,
}

impl<C, U> CallerPath<C, U> {
    /// Creates a data path whose client the event loop owns.
    pub fn new(
        socket: Socket,
        endpoint: Arc<Mutex<Endpoint>>,
        client: Shared<Client<C>>,
        clock: fn() -> f64,
        guard: Guard,
    ) -> io::Result<Self> {
        let (loop_end, caller_end) = wakeups::pair()?;
        Ok(Self {
            watch: InputWatch::new(socket.descriptor())?,
            ownership: Ownership::new(socket),
            client,
            endpoint,
            poller: Mutex::default(),
            report: Mutex::default(),
            loop_end,
            caller_end,
            clock,
            guard,
        })
    }

    /// Returns the descriptors that the event loop watches instead of the socket. One of them is
    /// readable when it must call `take`.
    pub fn events(&self) -> [RawFd; 2] {
        [self.loop_end.as_raw_fd(), self.watch.epoll.as_raw_fd()]
    }

    /// Lets callers use the client, unless the last one is still in `append`. Returns true if it did.
    pub fn give(&self) -> io::Result<bool> {
        let Ok(_no_caller) = self.poller.try_lock() else { return Ok(false) };
        wakeups::clear(&self.caller_end)?;
        self.watch.set_enabled(true)?;
        self.ownership.give(|_| ());
        Ok(true)
    }

    /// See `Ownership::owner`.
    pub fn owner(&self) -> Owner {
        self.ownership.owner()
    }

    /// Makes the event loop the owner at once, and has it call `take` soon.
    pub fn pause(&self) {
        if self.ownership.take() == Owner::Threads {
            wake(&self.loop_end);
            wake(&self.caller_end);
        }
    }

    /// Makes the event loop the owner, and `events` unreadable.
    pub fn take(&self) -> io::Result<Report<U>> {
        self.pause();
        self.watch.set_enabled(false)?;
        wakeups::clear(&self.loop_end)?;
        Ok(std::mem::take(&mut *locked(&self.report)))
    }

    /// Appends one entry, and waits until `until` at most. `begin` queues its call and packs it.
    pub fn append(
        &self,
        until: f64,
        unfinished: U,
        begin: impl FnOnce(&mut Client<C>),
    ) -> Outcome<C> {
        let Ok(mut poller) = self.poller.try_lock() else { return Outcome::Declined };
        let (mut outcome, mut call) = (Outcome::Declined, Some((unfinished, begin)));
        let mut is_owner = self.step(|socket| {
            if self.client.with(|client| client.spare_entries()) == 0 {
                return Ok(Owner::EventLoop);
            }
            let (unfinished, begin) = call.take().expect("a step runs once");
            (locked(&self.report).unfinished, outcome) = (Some(unfinished), Outcome::Unfinished);
            self.watch.set_enabled(false)?;
            let mut endpoint = locked(&self.endpoint);
            self.client.with(|client| {
                let now = (self.clock)();
                begin(client);
                client.request_tokens(now, None);
                client.release(now, &mut endpoint.outbox);
            });
            Ok(self.send(&mut endpoint, socket))
        });
        let descriptors = [self.watch.socket, self.caller_end.as_raw_fd()];
        while is_owner && matches!(outcome, Outcome::Unfinished) {
            // The wait counts whole milliseconds.
            let left_ms = (1e3 * (until - (self.clock)())).ceil();
            poller.wait(&descriptors, Duration::from_millis(left_ms as u64));
            is_owner = self.step(|socket| {
                // Even if the reply is there, because the event loop must learn of a stall.
                if (self.clock)() >= until {
                    return Ok(Owner::EventLoop);
                }
                self.receive(socket, &mut outcome)
            });
        }
        outcome
    }

    /// Runs `work` unless the event loop is the owner. Returns true if the caller may continue.
    fn step(&self, mut work: impl FnMut(&mut Socket) -> io::Result<Owner>) -> bool {
        let next = self.ownership.step(|socket| (self.guard)(&mut || work(socket)));
        if next == Some(Owner::EventLoop) {
            wake(&self.caller_end);
        }
        next == Some(Owner::Threads)
    }

    fn receive(&self, socket: &mut Socket, outcome: &mut Outcome<C>) -> io::Result<Owner> {
        let mut endpoint = locked(&self.endpoint);
        socket.receive(&mut endpoint);
        let appended = self.client.with(|client| {
            let declined = endpoint.next(Some(client), (self.clock)());
            endpoint.declined.extend(declined);
            client.take_appended().pop()
        });
        if let Some(appended) = appended {
            *locked(&self.report) = Report { last_offset: Some(appended.offset), unfinished: None };
            *outcome = Outcome::Appended(appended);
            self.watch.set_enabled(true)?;
        }
        Ok(self.send(&mut endpoint, socket))
    }

    /// Sends the outbox, and returns who continues.
    fn send(&self, endpoint: &mut Endpoint, socket: &mut Socket) -> Owner {
        socket.send(&endpoint.take_encrypted((self.clock)()));
        let needs_python = endpoint.has_events()
            || endpoint.has_more_to_send()
            || self.client.with(|client| client.has_work_for_python());
        if needs_python { Owner::EventLoop } else { Owner::Threads }
    }
}

/// A descriptor that is readable while a socket is, unless it is disabled. Unlike an event loop's
/// reader, it can be disabled from any thread, so that the replies to a caller do not wake the loop.
struct InputWatch {
    epoll: OwnedFd,
    socket: RawFd,
}

impl InputWatch {
    fn new(socket: RawFd) -> io::Result<Self> {
        // SAFETY: the call has no pointer, and nothing else owns the descriptor that it returns.
        let epoll =
            unsafe { OwnedFd::from_raw_fd(checked(libc::epoll_create1(libc::EPOLL_CLOEXEC))?) };
        let watch = Self { epoll, socket };
        watch.control(libc::EPOLL_CTL_ADD, 0)?;
        Ok(watch)
    }

    fn set_enabled(&self, is_enabled: bool) -> io::Result<()> {
        self.control(libc::EPOLL_CTL_MOD, if is_enabled { libc::EPOLLIN as u32 } else { 0 })
    }

    fn control(&self, operation: libc::c_int, events: u32) -> io::Result<()> {
        let (epoll, mut event) = (self.epoll.as_raw_fd(), libc::epoll_event { events, u64: 0 });
        // SAFETY: the event outlives the call.
        checked(unsafe { libc::epoll_ctl(epoll, operation, self.socket, &raw mut event) }).map(drop)
    }
}

fn checked(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}
