//! Fills of the offsets that a client does not use, because they belong to other chains than its
//! entries (rule `one-chain-at-a-time`).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;

use crate::link::data_messages::{FILL, FILLED};
use crate::link::frame::{Head, Request};
use crate::link::outbox::Outbox;

/// The first sequence number of these requests. All others of a client start at 1.
const FIRST_REQUEST: u64 = 1 << 62;

/// While more grants are expected, unused offsets wait for one round trip to the leader to share
/// their Fills, but at most this long.
pub const GATHER_S_MAX: f64 = 0.025;

/// The most offsets of one chain that wait. Units fill longer ranges in Python.
const GATHERED_MAX: u64 = 128;

/// Consecutive grants, of which the client uses only the chain of the offset `used`.
#[derive(Clone, Debug)]
pub struct Granted {
    /// The offsets.
    pub range: Range<u64>,
    /// The first used offset.
    pub used: u64,
    /// The number of chains.
    pub chains: u64,
    /// Until when further grants may join.
    pub until: f64,
}

impl Granted {
    /// Returns a range for each unused chain, from its first offset.
    pub fn unused(self) -> impl Iterator<Item = Range<u64>> {
        let starts = self.range.start..self.range.start + self.chains;
        starts.filter(move |start| *start != self.used).map(move |start| start..self.range.end)
    }

    /// Returns when its Fills must be sent.
    pub fn due(&self) -> f64 {
        let is_long = (self.range.end - self.range.start) / self.chains >= GATHERED_MAX;
        if is_long { f64::NEG_INFINITY } else { self.until }
    }
}

/// The Fills in flight. Each is for the offsets of a range that belong to the chain of its start.
#[derive(Debug, Default)]
pub struct UnusedOffsets {
    /// The ranges that Python must fill, because their Fill was refused or has timed out.
    pub handed_over: Vec<Range<u64>>,
    /// The grants of the current epoch whose Fills have not been sent.
    pub gathered: Option<Granted>,
    sent: u64,
    /// The range and the timeout of each Fill, by sequence number.
    in_flight: BTreeMap<u64, (Range<u64>, f64)>,
}

impl UnusedOffsets {
    /// Returns true if no offset remains to be filled.
    pub fn is_empty(&self) -> bool {
        self.handed_over.is_empty() && self.gathered.is_none() && self.in_flight.is_empty()
    }

    /// Adds a grant. Returns the earlier ones if it does not continue them.
    pub fn gather(&mut self, next: Granted) -> Option<Granted> {
        if let Some(own) = &mut self.gathered
            && own.range.end == next.range.start
            && (next.used - own.used).is_multiple_of(own.chains)
        {
            own.range.end = next.range.end;
            return None;
        }
        self.gathered.replace(next)
    }

    /// Leaves the gathered offsets to Python.
    pub fn hand_over_gathered(&mut self) {
        self.handed_over.extend(self.gathered.take().into_iter().flat_map(Granted::unused));
    }

    /// Sends a Fill to the head of a chain.
    pub fn fill(
        &mut self,
        (client, epoch): ([u8; 16], u64),
        head_unit: SocketAddr,
        range: Range<u64>,
        due: f64,
        out: &mut Outbox,
    ) {
        let request = Request { client, sequence: FIRST_REQUEST + self.sent };
        self.sent += 1;
        let head = Head { kind: FILL, request, epoch, offset: range.start, ..Head::default() };
        let only_if_written = [0];
        out.send(head_unit, &head, &[&range.end.to_be_bytes(), &only_if_written]);
        self.in_flight.insert(request.sequence, (range, due));
    }

    /// Processes a message for this client. Returns false if it answers no Fill in flight.
    pub fn on_reply(&mut self, head: &Head) -> bool {
        let Some((range, _)) = self.in_flight.remove(&head.request.sequence) else { return false };
        if head.kind != FILLED {
            self.handed_over.push(range);
        }
        true
    }

    /// Hands over the Fills that have timed out, and returns when the next one does.
    pub fn tick(&mut self, now: f64) -> f64 {
        let mut next = f64::INFINITY;
        self.in_flight.retain(|_, (range, due)| {
            if *due <= now {
                self.handed_over.push(range.clone());
            } else {
                next = next.min(*due);
            }
            *due > now
        });
        next
    }
}
