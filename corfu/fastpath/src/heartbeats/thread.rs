//! The thread, the socket and the name lookups of a `Repeater`.
//!
//! The thread never calls Python, so it needs no GIL, and the interpreter may exit while it runs.
//! It stops whenever its process does, so a frozen member still times out.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, SyncSender, TryRecvError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};
use std::{mem, process};

use crate::heartbeats::repeater::{Heartbeat, HostPort, Repeater};
use crate::link::datagrams::Datagrams;
use crate::link::endpoint::BUFFER_BYTES;

/// A heartbeat that is repeated from `due` on, until the next update.
pub struct Update {
    /// The heartbeat.
    pub heartbeat: Heartbeat,
    /// The time of the first round.
    pub due: Instant,
    /// The time between rounds.
    pub interval: Duration,
    /// The numeric addresses of the replicas.
    pub addresses: Vec<SocketAddr>,
    /// The replicas that have host names. With None, nothing is sent beyond `addresses`.
    pub names: Option<Vec<HostPort>>,
}

/// The handle of one member's thread, which ends within an interval after this is dropped.
pub struct HeartbeatThread {
    channels: Option<(Sender<Update>, Receiver<io::Error>)>,
    pid: u32,
}

impl HeartbeatThread {
    /// Starts the thread. It opens its socket only once a heartbeat is due.
    pub fn start(repeater: Repeater) -> io::Result<Self> {
        let (update_sender, updates) = mpsc::channel();
        let (errors, error_receiver) = mpsc::sync_channel(1);
        let state = ThreadState { repeater, updates, errors, socket: None, start: Instant::now() };
        thread::Builder::new().name("corfu-standby".into()).spawn(|| state.run())?;
        Ok(Self { channels: Some((update_sender, error_receiver)), pid: process::id() })
    }

    /// Replaces the heartbeat. Returns the first error of the thread since the last call.
    pub fn put(&self, update: Update) -> Option<io::Error> {
        assert_eq!(self.pid, process::id(), "a forked child has no heartbeat thread");
        let (updates, errors) = self.channels.as_ref().expect("taken only by `drop`");
        updates.send(update).expect("the heartbeat thread has not panicked");
        errors.try_recv().ok()
    }
}

impl Drop for HeartbeatThread {
    fn drop(&mut self) {
        // In a forked child, the locks of the channels may be held by a thread that does not exist.
        if self.pid != process::id() {
            mem::forget(self.channels.take());
        }
    }
}

struct ThreadState {
    repeater: Repeater,
    updates: Receiver<Update>,
    errors: SyncSender<io::Error>,
    socket: Option<UdpSocket>,
    start: Instant,
}

impl ThreadState {
    fn run(mut self) {
        let mut next = self.updates.recv().ok();
        while let Some(update) = next {
            let delay = update.due.saturating_duration_since(Instant::now());
            next = match self.updates.recv_timeout(delay) {
                Ok(newer) => Some(newer),
                Err(RecvTimeoutError::Timeout) => self.repeat_until_replaced(&update),
                Err(RecvTimeoutError::Disconnected) => None,
            };
        }
    }

    /// Returns the next update, or None if the handle was dropped.
    fn repeat_until_replaced(&mut self, update: &Update) -> Option<Update> {
        let mut lookups = Lookups::default();
        loop {
            let end = Instant::now() + update.interval;
            let replicas = update.addresses.iter().chain(lookups.addresses()).copied().collect();
            let leaders = mem::take(&mut self.repeater.named_leaders);
            let started = match &update.names {
                Some(names) => lookups.start(names.iter().cloned().chain(leaders).collect()),
                None => Ok(()),
            };
            if let Err(error) = self.run_round(update, &replicas, end).and(started) {
                // The channel is full only if an earlier error has yet to be reported.
                self.errors.try_send(error).ok();
                thread::sleep(end.saturating_duration_since(Instant::now()));
            }
            match self.updates.try_recv() {
                Ok(newer) => return Some(newer),
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => return None,
            }
        }
    }

    /// Sends the heartbeat to the replicas, and handles their replies until `end`.
    fn run_round(
        &mut self,
        Update { heartbeat, addresses, .. }: &Update,
        replicas: &BTreeSet<SocketAddr>,
        end: Instant,
    ) -> io::Result<()> {
        let socket = match &mut self.socket {
            Some(socket) => socket,
            unbound => unbound.insert(bind_for(addresses)?),
        };
        let now = || self.start.elapsed().as_secs_f64();
        for to in replicas {
            send(socket, &self.repeater.repeat(heartbeat, *to, now()));
        }
        let mut buffer = vec![0; BUFFER_BYTES];
        while let Some(left) = end.checked_duration_since(Instant::now()).filter(|it| !it.is_zero())
        {
            socket.set_read_timeout(Some(left))?;
            match socket.recv_from(&mut buffer) {
                Ok((size, sender)) => {
                    let data = &mut buffer[..size];
                    send(socket, &self.repeater.receive(heartbeat, data, sender, now()));
                }
                Err(error) => match error.kind() {
                    ErrorKind::WouldBlock | ErrorKind::Interrupted => {}
                    _ => return Err(error),
                },
            }
        }
        Ok(())
    }
}

fn bind_for(addresses: &[SocketAddr]) -> io::Result<UdpSocket> {
    let host: IpAddr = match addresses.first() {
        Some(SocketAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
        _ => Ipv4Addr::UNSPECIFIED.into(),
    };
    UdpSocket::bind((host, 0))
}

/// Sends datagrams. A failure counts as a loss, since any one replica may be unreachable.
fn send(socket: &UdpSocket, datagrams: &[Datagrams]) {
    for datagram in datagrams {
        socket.send_to(&datagram.to_vec(), datagram.to).ok();
    }
}

type Resolved = BTreeMap<HostPort, Vec<SocketAddr>>;

/// Finds the replicas that have been added, or have a new IP address, since the last update.
///
/// A lookup may block for longer than a member's timeout, so it runs on a thread of its own.
#[derive(Default)]
struct Lookups {
    resolved: Resolved,
    in_progress: Option<JoinHandle<Resolved>>,
}

impl Lookups {
    /// Returns the addresses from each name's latest successful lookup.
    fn addresses(&mut self) -> impl Iterator<Item = &SocketAddr> {
        if let Some(lookup) = self.in_progress.take_if(|lookup| lookup.is_finished()) {
            self.resolved.extend(lookup.join().expect("a lookup does not panic"));
        }
        self.resolved.values().flatten()
    }

    /// Starts to resolve these names, unless a lookup is in progress.
    fn start(&mut self, names: BTreeSet<HostPort>) -> io::Result<()> {
        if self.in_progress.is_none() && !names.is_empty() {
            let resolve = |name: HostPort| {
                let found = name.to_socket_addrs().ok()?.collect();
                Some((name, found))
            };
            let lookup = move || names.into_iter().filter_map(resolve).collect();
            self.in_progress = Some(thread::Builder::new().spawn(lookup)?);
        }
        Ok(())
    }
}
