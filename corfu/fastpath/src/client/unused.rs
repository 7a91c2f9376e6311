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

/// The Fills in flight. Each is for the offsets of a range that belong to the chain of its start.
#[derive(Debug, Default)]
pub struct UnusedOffsets {
    /// The ranges that Python must fill, because their Fill was refused or has timed out.
    pub handed_over: Vec<Range<u64>>,
    sent: u64,
    /// The range and the timeout of each Fill, by sequence number.
    in_flight: BTreeMap<u64, (Range<u64>, f64)>,
}

impl UnusedOffsets {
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
