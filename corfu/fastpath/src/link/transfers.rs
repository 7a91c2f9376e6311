//! Sends all transfers of an endpoint, within each peer's congestion window and a memory limit.
//! Mirrors the transfers of `corfu/link/sender.py`, and `corfu/link/transfer_quota.py`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;

use crate::link::control::{AckState, FLAG_TRANSFER, FragmentAck};
use crate::link::datagrams::{DatagramQueue, FragmentedMessage};
use crate::link::frame::{Head, Request};
use crate::link::peer::{LinkSettings, Peer};
use crate::link::receive_buffers::{ReceiveBuffers, SMALL_BUFFER_BURST_BYTES_MAX};
use crate::link::transfer::Transfer;

/// The number of peers above which idle ones are forgotten.
const DESTINATIONS_MAX: usize = 4096;

/// The settings of transfers, from `corfu.config.LinkSettings`.
#[derive(Clone, Debug, Default)]
pub struct TransferSettings {
    /// Timeouts and window sizes.
    pub link: LinkSettings,
    /// The time without progress after which a one-way message is dropped.
    pub s_max: f64,
    /// The limit on the bytes of buffered messages. Python's requests may exceed it.
    pub bytes_max: usize,
    /// The message kinds that are replies.
    pub reply_kinds: Vec<u8>,
}

/// A transfer and its timers.
#[derive(Debug)]
struct Scheduled {
    transfer: Transfer,
    /// True for a request of Python, which is told when the transfer ends.
    is_awaited: bool,
    /// Seconds without progress after which it expires.
    budget_s: f64,
    started_at: f64,
    progress_at: f64,
    /// When to probe the receiver, unless an ack arrives first.
    probe_at: f64,
    /// The number of probes since the last ack.
    retries: u32,
}

impl Scheduled {
    fn due(&self) -> f64 {
        self.probe_at.min(self.transfer.loss_check_at).min(self.progress_at + self.budget_s)
    }

    /// Returns true if it only waits for room in the window.
    fn is_blocked(&self) -> bool {
        self.transfer.in_flight == 0 && self.transfer.next_size().is_some()
    }
}

/// The transfers to one peer, oldest first.
#[derive(Debug)]
struct Destination {
    peer: Peer,
    transfers: VecDeque<Scheduled>,
    heard_at: f64,
    reply_bytes: usize,
}

impl Destination {
    fn find(&self, kind: u8, about: &Head) -> Option<usize> {
        self.transfers.iter().position(|each| each.transfer.message.matches(kind, about))
    }

    /// Sends one buffer of fragments. Returns the next timer of their transfer, or None if nothing
    /// can be sent.
    fn send(&mut self, now: f64, out: &mut DatagramQueue) -> Option<f64> {
        let next = self.transfers.iter_mut().find(|each| each.transfer.next_size().is_some())?;
        let size = next.transfer.next_size()?;
        if !self.peer.fits(size) || self.peer.should_defer(size * next.transfer.next_count()) {
            return None;
        }
        // Retransmissions are no progress: a path may deliver the probes but lose every fragment.
        if next.transfer.send(&mut self.peer, now, out) && now < self.heard_at + next.budget_s {
            next.progress_at = now;
        }
        next.probe_at = now + self.peer.interval_after(next.retries);
        Some(next.due())
    }
}

/// The transfers to all peers.
#[derive(Debug, Default)]
pub struct Transfers {
    /// The settings. The default admits no message.
    pub settings: TransferSettings,
    /// The sizes of the peers' receive buffers.
    pub receive_buffers: ReceiveBuffers,
    /// The attempt number of the latest transfer.
    pub attempt: u8,
    /// The number of probes sent.
    pub probes: u64,
    /// The number of one-way messages that were dropped.
    pub abandoned: u64,
    /// Python's requests whose transfer has ended, with its duration unless it has expired.
    ended: Vec<(Request, Option<f64>)>,
    /// Messages that `send` has yet to schedule, because their senders do not know the time.
    new: Vec<FragmentedMessage>,
    destinations: BTreeMap<SocketAddr, Destination>,
    /// The peers that may have both queued fragments and room in their window.
    ready: BTreeSet<SocketAddr>,
    bytes: usize,
    reply_bytes: usize,
    /// A lower bound for all timers.
    deadline: Option<f64>,
    is_deadline_new: bool,
}

impl Transfers {
    /// Adds a one-way message. It is dropped if it is already being sent, or exceeds the limits.
    pub fn put(&mut self, message: FragmentedMessage) {
        self.new.push(message);
    }

    /// Adds a request of Python, whose end `tick` reports. If the fast path is already sending the
    /// request, that transfer continues.
    pub fn put_request(&mut self, message: FragmentedMessage, budget_s: f64, now: f64) {
        let (to, head) = (message.to, message.head);
        let at = self.find(to, head.kind, &head).unwrap_or_else(|| self.begin(message, now));
        let scheduled = &mut self.destination(to).transfers[at];
        (scheduled.is_awaited, scheduled.budget_s, scheduled.progress_at) = (true, budget_s, now);
        self.wake_at(now + budget_s);
    }

    /// Stops sending one of this process's requests, and does not report its end.
    pub fn cancel(&mut self, request: Request) {
        self.ended.retain(|(ended, _)| *ended != request);
        self.new.retain(|message| message.head.request != request);
        let is_request = |each: &Scheduled| each.transfer.message.head.request == request;
        let found = self.destinations.iter().find_map(|(to, destination)| {
            Some((*to, destination.transfers.iter().position(is_request)?))
        });
        if let Some((to, at)) = found {
            self.remove(to, at);
        }
    }

    /// Returns the congestion state of a peer that has had a transfer.
    pub fn peer(&self, to: SocketAddr) -> Option<&Peer> {
        self.destinations.get(&to).map(|destination| &destination.peer)
    }

    /// Returns true if a message must be a transfer because its receiver's buffer is small. A
    /// reader requests only the replies that it has room for.
    pub fn needs_flow_control(&self, to: SocketAddr, kind: u8, size: usize) -> bool {
        size > SMALL_BUFFER_BURST_BYTES_MAX
            && self.receive_buffers.small_size(to).is_some()
            && !self.settings.reply_kinds.contains(&kind)
    }

    /// Returns true if `send` may have something to send.
    pub fn is_ready(&self) -> bool {
        !(self.new.is_empty() && self.ready.is_empty())
    }

    /// Queues one buffer of fragments for each peer whose window has room. The caller sends them
    /// while they are in the CPU's cache, and repeats this while `is_ready`.
    pub fn send(&mut self, now: f64, out: &mut DatagramQueue) {
        self.begin_new(now);
        for to in std::mem::take(&mut self.ready) {
            if let Some(due) = self.destinations.get_mut(&to).and_then(|it| it.send(now, out)) {
                self.ready.insert(to);
                self.wake_at(due);
            }
        }
    }

    /// Handles an ack. Returns the transfer's duration if it is now complete.
    pub fn on_ack(
        &mut self,
        sender: SocketAddr,
        head: &Head,
        ack: &FragmentAck,
        now: f64,
    ) -> Option<f64> {
        let at = self.find(sender, ack.kind, head)?;
        let Destination { peer, transfers, heard_at, .. } = self.destination(sender);
        let scheduled = &mut transfers[at];
        if scheduled.transfer.message.head.flags != head.flags {
            return None;
        }
        *heard_at = now;
        if let Some(round_trip_s) = scheduled.transfer.round_trip(ack, now) {
            // `now` is the start of the turn, during which the fragment may have been sent.
            peer.sample(round_trip_s.max(0.0), now);
        }
        if ack.state == AckState::Complete {
            peer.on_acked(std::mem::take(&mut scheduled.transfer.in_flight), true);
            let duration_s = Some(now - scheduled.started_at);
            if self.remove(sender, at).is_awaited {
                self.ended.push((head.request, duration_s));
                self.wake_at(now);
            }
            return duration_s;
        }
        let (acked, lost) = scheduled.transfer.acknowledge(ack, now);
        peer.on_acked(acked, true);
        peer.on_abandon(lost);
        peer.lost(lost, now);
        if acked > 0 {
            scheduled.progress_at = now;
        }
        scheduled.retries = 0;
        scheduled.probe_at = now + peer.interval();
        let due = scheduled.due();
        self.wake_at(due);
        self.ready.insert(sender);
        None
    }

    /// Restarts the transfers to a peer whose datagrams exceed its path's new size.
    pub fn limit_size(&mut self, to: SocketAddr, size: usize, now: f64) {
        self.begin_new(now);
        let is_too_large = |each: &Scheduled| each.transfer.message.datagram_size > size;
        while let Some(destination) = self.destinations.get(&to)
            && let Some(at) = destination.transfers.iter().position(is_too_large)
        {
            let Scheduled { transfer, is_awaited, budget_s, .. } = self.remove(to, at);
            let FragmentedMessage { head, body, .. } = transfer.message;
            let message = FragmentedMessage::new(to, &head, body, size);
            if is_awaited {
                self.put_request(message, budget_s, now);
            } else {
                self.put(message);
            }
        }
    }

    /// Returns the time at which `tick` is due, if that has changed since the last call.
    pub fn take_deadline(&mut self) -> Option<f64> {
        self.deadline.filter(|_| std::mem::take(&mut self.is_deadline_new))
    }

    /// Returns true if `take_deadline` has a deadline to return.
    pub fn has_new_deadline(&self) -> bool {
        self.is_deadline_new && self.deadline.is_some()
    }

    /// Runs the timers that are due. Returns Python's requests whose transfer has ended, each with
    /// its duration, or with None if it has expired.
    pub fn tick(&mut self, now: f64, out: &mut DatagramQueue) -> Vec<(Request, Option<f64>)> {
        let (mut expired, mut due) = (Vec::new(), f64::INFINITY);
        for (to, Destination { peer, transfers, heard_at, .. }) in &mut self.destinations {
            for (at, scheduled) in transfers.iter_mut().enumerate() {
                if scheduled.is_blocked() {
                    // Rule `time-from-leaving`.
                    scheduled.progress_at = scheduled.progress_at.max(*heard_at);
                    scheduled.probe_at = f64::INFINITY;
                }
                if now >= scheduled.progress_at + scheduled.budget_s {
                    expired.push((*to, at));
                    continue;
                }
                if now >= scheduled.transfer.loss_check_at {
                    let lost = scheduled.transfer.detect_losses(now);
                    peer.on_abandon(lost);
                    peer.lost(lost, now);
                    self.ready.insert(*to);
                } else if now >= scheduled.probe_at {
                    peer.timed_out(0, now);
                    scheduled.transfer.probe(now, out);
                    scheduled.probe_at = now + peer.interval_after(scheduled.retries);
                    scheduled.retries += 1;
                    self.probes += 1;
                }
                due = due.min(scheduled.due());
            }
        }
        for (to, at) in expired.into_iter().rev() {
            let scheduled = self.remove(to, at);
            if scheduled.is_awaited {
                self.ended.push((scheduled.transfer.message.head.request, None));
            } else {
                self.abandoned += 1;
            }
        }
        self.deadline = None;
        self.wake_at(due);
        std::mem::take(&mut self.ended)
    }

    fn begin_new(&mut self, now: f64) {
        for message in std::mem::take(&mut self.new) {
            if self.find(message.to, message.head.kind, &message.head).is_some() {
                continue;
            }
            if self.has_room(&message) {
                self.begin(message, now);
            } else {
                self.abandoned += 1;
            }
        }
    }

    fn wake_at(&mut self, due: f64) {
        if due < self.deadline.unwrap_or(f64::INFINITY) {
            self.deadline = Some(due);
            self.is_deadline_new = true;
        }
    }

    fn find(&self, to: SocketAddr, kind: u8, about: &Head) -> Option<usize> {
        self.destinations.get(&to)?.find(kind, about)
    }

    fn destination(&mut self, to: SocketAddr) -> &mut Destination {
        if self.destinations.len() >= DESTINATIONS_MAX && !self.destinations.contains_key(&to) {
            self.destinations.retain(|_, destination| !destination.transfers.is_empty());
        }
        self.destinations.entry(to).or_insert_with(|| {
            let mut peer = Peer::new(self.settings.link);
            peer.set_address(to);
            let heard_at = f64::NEG_INFINITY;
            Destination { peer, transfers: VecDeque::new(), heard_at, reply_bytes: 0 }
        })
    }

    /// Returns the size of a reply, and 0 for any other message.
    fn reply_size(&self, message: &FragmentedMessage) -> usize {
        if self.settings.reply_kinds.contains(&message.head.kind) { message.body.len() } else { 0 }
    }

    /// Rule `held-answers-bounded`. An address may always have one reply.
    fn has_room(&self, message: &FragmentedMessage) -> bool {
        let (size, limit) = (message.body.len(), self.settings.bytes_max);
        let to_address = self.destinations.get(&message.to).map_or(0, |it| it.reply_bytes);
        let fits_replies = self.reply_bytes + size <= limit / 2
            && (to_address == 0 || to_address + size <= limit / 8);
        self.bytes + size <= limit && (fits_replies || self.reply_size(message) == 0)
    }

    /// Schedules a one-way message, and returns its position among the peer's transfers.
    fn begin(&mut self, mut message: FragmentedMessage, now: f64) -> usize {
        self.attempt = self.attempt.wrapping_add(1);
        message.head.flags = FLAG_TRANSFER | u16::from(self.attempt);
        let (reply_size, budget_s) = (self.reply_size(&message), self.settings.s_max);
        self.bytes += message.body.len();
        self.reply_bytes += reply_size;
        self.ready.insert(message.to);
        self.wake_at(now + budget_s);
        let small_buffer = self.receive_buffers.small_size(message.to);
        let destination = self.destination(message.to);
        destination.peer.small_buffer = small_buffer;
        destination.reply_bytes += reply_size;
        destination.transfers.push_back(Scheduled {
            transfer: Transfer::new(message),
            is_awaited: false,
            budget_s,
            started_at: now,
            progress_at: now,
            probe_at: f64::INFINITY,
            retries: 0,
        });
        destination.transfers.len() - 1
    }

    fn remove(&mut self, to: SocketAddr, at: usize) -> Scheduled {
        let scheduled = self.destination(to).transfers.remove(at).expect("a known position");
        let reply_size = self.reply_size(&scheduled.transfer.message);
        self.bytes -= scheduled.transfer.message.body.len();
        self.reply_bytes -= reply_size;
        let destination = self.destination(to);
        destination.reply_bytes -= reply_size;
        destination.peer.on_abandon(scheduled.transfer.in_flight);
        if destination.transfers.is_empty() {
            assert!(destination.peer.is_idle() && destination.reply_bytes == 0);
        } else {
            self.ready.insert(to);
        }
        scheduled
    }
}
