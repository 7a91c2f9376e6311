//! The sender's state of one transfer: which fragments are queued, in flight and acknowledged.
//! Mirrors `BodyTransfer` in `corfu/link/transfer.py`.

use crate::link::control::{FRAGMENT_PROBE, FragmentAck, control_head, encode_probe};
use crate::link::datagrams::{DatagramQueue, FragmentedMessage, segments_max};
use crate::link::outbox::BURST_BYTES_MAX;
use crate::link::peer::Peer;

/// The minimum extra time before an overtaken fragment counts as lost.
const REORDER_S_MIN: f64 = 0.001;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Queued,
    InFlight,
    /// Sent before a probe whose answer did not cover it. A later ack reports it.
    Unreported,
    Acked,
}

#[derive(Clone, Copy, Debug, Default)]
struct Fragment {
    state: State,
    is_resent: bool,
    /// The position of its latest transmission among those of the transfer; 0 if it is unsent.
    send_number: u32,
    sent_at: f64,
}

/// A message whose fragments the receiver acknowledges.
#[derive(Debug)]
pub struct Transfer {
    /// The message.
    pub message: FragmentedMessage,
    /// Bytes sent and not acknowledged.
    pub in_flight: usize,
    /// The time at which the next overtaken fragment counts as lost.
    pub loss_check_at: f64,
    fragments: Vec<Fragment>,
    /// The lowest queued fragment, or their number if none is queued.
    next: usize,
    /// No fragment from this one on has been sent.
    sent_end: usize,
    send_count: u32,
    /// The send number of the latest acknowledged transmission, and its round-trip time.
    latest_acked: (u32, f64),
    probed_at: Vec<f64>,
    /// The latest probe has no answer yet. No fragment is sent until then.
    is_probing: bool,
}

impl Transfer {
    /// Queues all fragments of a message.
    pub fn new(message: FragmentedMessage) -> Self {
        Self {
            fragments: vec![Fragment::default(); message.head.fragments.into()],
            message,
            in_flight: 0,
            loss_check_at: f64::INFINITY,
            next: 0,
            sent_end: 0,
            send_count: 0,
            latest_acked: (0, f64::INFINITY),
            probed_at: Vec::new(),
            is_probing: false,
        }
    }

    /// Returns the length of the next frame to send, or None if there is none.
    pub fn next_size(&self) -> Option<usize> {
        let has_next = !self.is_probing && self.next < self.fragments.len();
        has_next.then(|| self.message.frame_size(self.next))
    }

    /// Returns the most fragments that the next `send` takes. A message that would fit in a burst
    /// is taken whole, because the socket can usually join its fragments in one buffer.
    pub fn next_count(&self) -> usize {
        let left = self.fragments.len() - self.next;
        let is_short = self.message.body.len() <= BURST_BYTES_MAX;
        if is_short { left } else { left.min(segments_max(self.message.datagram_size)) }
    }

    /// Sends consecutive queued fragments, up to one buffer of them, while the window has room. It
    /// must have room for one. Returns true if any of them is sent for the first time.
    pub fn send(&mut self, peer: &mut Peer, now: f64, out: &mut DatagramQueue) -> bool {
        let (first, count) = (self.next, self.next_count());
        for fragment in &mut self.fragments[first..first + count] {
            let size = self.message.frame_size(self.next);
            if fragment.state != State::Queued || !peer.fits(size) {
                break;
            }
            peer.on_send(size);
            self.in_flight += size;
            self.send_count += 1;
            self.next += 1;
            let (is_resent, send_number) = (fragment.send_number > 0, self.send_count);
            *fragment = Fragment { state: State::InFlight, is_resent, send_number, sent_at: now };
            out.retransmits += u64::from(is_resent);
        }
        assert!(self.next > first);
        out.put_fragments(&self.message, first..self.next);
        let has_new = self.next > self.sent_end;
        self.sent_end = self.sent_end.max(self.next);
        self.find_next(self.next);
        has_new
    }

    /// Asks the receiver which fragments have arrived.
    pub fn probe(&mut self, now: f64, out: &mut DatagramQueue) {
        self.probed_at.push(now);
        self.is_probing = true;
        let message = &self.message;
        let payload = encode_probe(message.head.kind, self.probed_at.len() as u32);
        let head = control_head(FRAGMENT_PROBE, &message.head, &payload);
        out.put(message.to, message.datagram_size, &head, &[&payload[..]]);
    }

    /// Returns the round-trip sample of an ack, or None if it is ambiguous (Karn's algorithm).
    pub fn round_trip(&self, ack: &FragmentAck, now: f64) -> Option<f64> {
        if ack.serial > 0 {
            return self.probed_at.get(ack.serial as usize - 1).map(|at| now - at);
        }
        // The ack of a whole message names no fragment, and may be its only ack.
        let is_lossless = self.send_count as usize == self.fragments.len();
        let last = self.fragments.last().filter(|_| is_lossless);
        let trigger = self.fragments.get(usize::from(ack.trigger)).or(last)?;
        (trigger.state == State::InFlight && !trigger.is_resent).then_some(now - trigger.sent_at)
    }

    /// Applies an ack. Returns the bytes in flight that it acknowledges, and those that are lost.
    ///
    /// Any ack proves which fragments arrived. Only the answer to the latest probe proves which are
    /// missing. It also overrides older acks, because the receiver may have evicted its fragments.
    pub fn acknowledge(&mut self, ack: &FragmentAck, now: f64) -> (usize, usize) {
        let before = self.in_flight;
        for (number, fragment) in self.fragments[..self.sent_end].iter_mut().enumerate() {
            if fragment.state == State::Acked || ack.has_arrived(number) != Some(true) {
                continue;
            }
            if fragment.state == State::InFlight {
                self.in_flight -= self.message.frame_size(number);
                let elapsed = now - fragment.sent_at;
                let is_late_original = fragment.is_resent && elapsed < self.latest_acked.1 / 2.0;
                if fragment.send_number > self.latest_acked.0 && !is_late_original {
                    self.latest_acked = (fragment.send_number, elapsed);
                }
            }
            fragment.state = State::Acked;
        }
        self.find_next(self.next);
        let acked = before - self.in_flight;
        if self.is_probing && ack.serial as usize == self.probed_at.len() {
            (acked, self.requeue_missing(ack))
        } else {
            (acked, self.detect_losses(now))
        }
    }

    /// Requeues the fragments that later ones have overtaken, and returns their bytes: rule
    /// `overtaken-is-lost`.
    pub fn detect_losses(&mut self, now: f64) -> usize {
        if now < self.loss_check_at && self.loss_check_at.is_finite() {
            return 0;
        }
        let (latest, round_trip_s) = self.latest_acked;
        let delay_s = round_trip_s + REORDER_S_MIN.max(round_trip_s / 4.0);
        let before = self.in_flight;
        self.loss_check_at = f64::INFINITY;
        for (number, fragment) in self.fragments[..self.sent_end].iter_mut().enumerate() {
            if fragment.state != State::InFlight || fragment.send_number >= latest {
                continue;
            }
            if fragment.sent_at + delay_s <= now {
                fragment.state = State::Queued;
                self.in_flight -= self.message.frame_size(number);
                self.next = self.next.min(number);
            } else {
                self.loss_check_at = self.loss_check_at.min(fragment.sent_at + delay_s);
            }
        }
        before - self.in_flight
    }

    /// Applies the answer to the latest probe, after which nothing is in flight.
    fn requeue_missing(&mut self, ack: &FragmentAck) -> usize {
        self.is_probing = false;
        self.loss_check_at = f64::INFINITY;
        for (number, fragment) in self.fragments.iter_mut().enumerate() {
            if ack.has_arrived(number) == Some(false) {
                fragment.state = State::Queued;
            } else if fragment.state == State::InFlight {
                fragment.state = State::Unreported;
            }
        }
        self.find_next(0);
        std::mem::take(&mut self.in_flight)
    }

    fn find_next(&mut self, from: usize) {
        let skipped = self.fragments[from..].iter().take_while(|each| each.state != State::Queued);
        self.next = from + skipped.count();
    }
}
