//! A load generator that only requests tokens. `corfu bench tokens` uses it to measure a leader.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::link::frame::Request;
use crate::link::handler::{FastPathHandler, Message};
use crate::link::outbox::Outbox;
use crate::link::token_messages::{GetToken, Grant};

/// A request in flight.
#[derive(Clone, Copy, Debug)]
struct PendingRequest {
    begun_ns: u64,
    sent_ns: u64,
}

/// Keeps a fixed number of token requests in flight: each grant triggers the next request.
pub struct TokenRequester<C> {
    /// The leader and epoch to request tokens from; None while paused.
    pub leader_epoch: Option<(SocketAddr, u64)>,
    /// The streams that each request names, if any.
    pub streams: Option<Vec<u32>>,
    /// The latency of each request answered since this was last emptied.
    pub latencies_ns: Vec<u64>,
    /// The number of retransmitted requests.
    pub retransmits: u64,
    session: [u8; 16],
    sequence: u64,
    in_flight_max: usize,
    repeat_ns: u64,
    clock: C,
    pending: BTreeMap<u64, PendingRequest>,
}

impl<C: Fn() -> u64> TokenRequester<C> {
    /// Creates a requester that keeps `in_flight_max` requests in flight and retransmits each after
    /// `repeat_ns`. `clock` returns nanoseconds, because the endpoint's time is too coarse for a
    /// benchmark.
    pub fn new(session: [u8; 16], in_flight_max: usize, repeat_ns: u64, clock: C) -> Self {
        Self {
            leader_epoch: None,
            streams: None,
            latencies_ns: Vec::new(),
            retransmits: 0,
            session,
            sequence: 0,
            in_flight_max,
            repeat_ns,
            clock,
            pending: BTreeMap::new(),
        }
    }

    /// Returns the number of requests in flight.
    pub fn in_flight(&self) -> usize {
        self.pending.len()
    }

    /// Drops the requests older than `budget_ns`, and returns their number.
    pub fn expire(&mut self, budget_ns: u64) -> usize {
        let (now_ns, before) = ((self.clock)(), self.pending.len());
        self.pending.retain(|_, pending| now_ns - pending.begun_ns <= budget_ns);
        before - self.pending.len()
    }

    /// Drops one request. Returns false if it was not in flight.
    pub fn cancel(&mut self, sequence: u64) -> bool {
        self.pending.remove(&sequence).is_some()
    }

    fn ask(&mut self, now_ns: u64, out: &mut Outbox) {
        let Some(leader_epoch) = self.leader_epoch else { return };
        self.sequence += 1;
        self.pending.insert(self.sequence, PendingRequest { begun_ns: now_ns, sent_ns: now_ns });
        self.send(leader_epoch, self.sequence, out);
    }

    fn send(&self, (leader, epoch): (SocketAddr, u64), sequence: u64, out: &mut Outbox) {
        let request = Request { client: self.session, sequence };
        let oldest = self.pending.first_key_value().map_or(sequence, |(&first, _)| first);
        GetToken { request, epoch, count: 1, oldest, ..GetToken::default() }.send(
            None,
            self.streams.as_deref(),
            leader,
            out,
        );
    }
}

impl<C: Fn() -> u64> FastPathHandler for TokenRequester<C> {
    /// Records a grant and sends the next request.
    fn handle(&mut self, message: &Message<'_>, _now: f64, out: &mut Outbox) -> bool {
        let Some(grant) = Grant::read(message.head, message.body) else {
            return false;
        };
        // Ignore duplicate grants, and grants for dropped requests.
        if grant.request.client == self.session
            && let Some(pending) = self.pending.remove(&grant.request.sequence)
        {
            let now_ns = (self.clock)();
            self.latencies_ns.push(now_ns - pending.begun_ns);
            self.ask(now_ns, out);
        }
        true
    }

    /// Retransmits overdue requests, and sends new ones until `in_flight_max` are in flight.
    fn release(&mut self, _now: f64, out: &mut Outbox) {
        let Some(leader_epoch) = self.leader_epoch else { return };
        let now_ns = (self.clock)();
        let is_late = |pending: &PendingRequest| now_ns - pending.sent_ns > self.repeat_ns;
        let late: Vec<u64> = self
            .pending
            .iter()
            .filter(|(_, pending)| is_late(pending))
            .map(|(&each, _)| each)
            .collect();
        for sequence in late {
            self.retransmits += 1;
            self.send(leader_epoch, sequence, out);
            self.pending.entry(sequence).and_modify(|pending| pending.sent_ns = now_ns);
        }
        while self.pending.len() < self.in_flight_max {
            self.ask(now_ns, out);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::link::frame;

    fn leader() -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 9))
    }

    /// Returns the sent requests as (sequence number, oldest request in flight).
    fn pending(out: &mut Outbox) -> Vec<(u64, u64)> {
        let mut found = Vec::new();
        for datagram in out.take() {
            let data = datagram.to_vec();
            let mut rest = &data[..];
            while !rest.is_empty() {
                let (frame, after) = frame::take(rest).unwrap();
                let pending = GetToken::read(&frame.head, frame.payload).unwrap().0;
                assert_eq!((datagram.to, pending.epoch, pending.count), (leader(), 3, 1));
                found.push((pending.request.sequence, pending.oldest));
                rest = after;
            }
        }
        found
    }

    fn answer<C: Fn() -> u64>(requester: &mut TokenRequester<C>, sequence: u64, out: &mut Outbox) {
        let request = Request { client: [7; 16], sequence };
        let mut sent = Outbox::new([0; 8], 1200);
        Grant { request, epoch: 3, ..Grant::default() }.send(leader(), &mut sent);
        let data = sent.take().remove(0).to_vec();
        let frame = frame::take(&data).unwrap().0;
        let message = Message::new(&frame.head, frame.payload, leader());
        assert!(requester.handle(&message, 0.0, out));
    }

    #[test]
    fn each_grant_makes_the_next_request_and_lost_ones_are_repeated() {
        let (now, mut out) = (Cell::new(0), Outbox::new([0; 8], 1200));
        let mut requester = TokenRequester::new([7; 16], 2, 100, || now.get());
        requester.release(0.0, &mut out);
        assert_eq!(pending(&mut out), [], "it has no leader yet");
        requester.leader_epoch = Some((leader(), 3));
        requester.release(0.0, &mut out);
        assert_eq!(pending(&mut out), [(1, 1), (2, 1)]);
        now.set(50);
        answer(&mut requester, 1, &mut out);
        answer(&mut requester, 1, &mut out);
        assert_eq!(pending(&mut out), [(3, 2)], "a second answer makes no second request");
        now.set(120);
        requester.release(0.0, &mut out);
        assert_eq!((pending(&mut out), requester.retransmits), (vec![(2, 2)], 1));
        answer(&mut requester, 2, &mut out);
        assert_eq!(requester.latencies_ns, [50, 120]);
    }

    #[test]
    fn expired_and_cancelled_requests_are_forgotten() {
        let (now, mut out) = (Cell::new(0), Outbox::new([0; 8], 1200));
        let mut requester = TokenRequester::new([7; 16], 3, 100, || now.get());
        requester.leader_epoch = Some((leader(), 3));
        requester.release(0.0, &mut out);
        assert!(requester.cancel(2) && !requester.cancel(2));
        requester.leader_epoch = None;
        now.set(9);
        assert_eq!((requester.expire(9), requester.expire(8), requester.in_flight()), (0, 2, 0));
        answer(&mut requester, 1, &mut out);
        assert!(requester.latencies_ns.is_empty() && out.take().len() == 1);
    }
}
