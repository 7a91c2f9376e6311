//! Reads that a tail unit holds until there is something to answer. The twin of
//! `storage_units/memory.py`.

use std::net::SocketAddr;

use crate::link::data_messages::Read;
use crate::link::frame::Request;

/// One of them, who asked, and until when it waits.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ParkedRead {
    /// The question.
    pub read: Read,
    /// Who asked.
    pub sender: SocketAddr,
    /// When its time is over.
    pub until: f64,
    /// A part of its answer has left, and it is held for what comes next.
    pub answered: bool,
}

/// What becomes of one that values have come for.
pub enum Woken {
    /// It waits on.
    Waits,
    /// It got its answer.
    Answered,
    /// It got a part of it, and waits for the next.
    Continues(ParkedRead),
}

impl ParkedRead {
    fn waits_for(&self, start: u64, end: u64) -> bool {
        self.read.offset < end && start < self.read.end
    }
}

/// The book of them, in the order in which they came.
#[derive(Debug, Default)]
pub struct ParkedReads {
    /// Before this nobody's time is over. Perhaps it is of one that was answered meanwhile: to look
    /// once for nothing costs less than another timer after each answer.
    pub deadline: Option<f64>,
    reads: Vec<ParkedRead>,
}

impl ParkedReads {
    /// Returns how many there are.
    pub fn len(&self) -> usize {
        self.reads.len()
    }

    /// Tells whether there is none.
    pub fn is_empty(&self) -> bool {
        self.reads.is_empty()
    }

    /// Holds one that is not here.
    pub fn put(&mut self, parked: ParkedRead) {
        self.reads.push(parked);
        self.deadline = earlier(self.deadline, parked.until);
    }

    /// Forgets one, if it is here: it was answered, or has come again.
    pub fn drop(&mut self, request: &Request) {
        self.reads.retain(|parked| parked.read.request != *request);
    }

    /// Returns one, if it is here.
    pub fn get(&self, request: &Request) -> Option<ParkedRead> {
        self.reads.iter().find(|parked| parked.read.request == *request).copied()
    }

    /// Returns those that wait for offsets in `[start, end)`.
    pub fn overlapping(&self, start: u64, end: u64) -> impl Iterator<Item = &ParkedRead> {
        self.reads.iter().filter(move |parked| parked.waits_for(start, end))
    }

    /// Hands over those that wait for offsets in `[start, end)`, and lets go those with an answer.
    pub fn wake(&mut self, start: u64, end: u64, mut answer: impl FnMut(&ParkedRead) -> Woken) {
        let mut rest = Vec::new();
        self.reads.retain(|parked| {
            let woken = if parked.waits_for(start, end) { answer(parked) } else { Woken::Waits };
            if let Woken::Continues(next) = woken {
                rest.push(next);
                return false;
            }
            matches!(woken, Woken::Waits)
        });
        rest.into_iter().for_each(|parked| self.put(parked));
    }

    /// Takes out those whose time is over.
    pub fn take_due(&mut self, now: f64) -> Vec<ParkedRead> {
        if self.deadline.is_none_or(|deadline| now < deadline) {
            return Vec::new();
        }
        let (due, left) = self.reads.iter().partition(|parked| parked.until <= now);
        self.reads = left;
        self.deadline = self.reads.iter().map(|parked| parked.until).fold(None, earlier);
        due
    }

    /// Takes out all.
    pub fn take_all(&mut self) -> Vec<ParkedRead> {
        self.deadline = None;
        std::mem::take(&mut self.reads)
    }
}

fn earlier(deadline: Option<f64>, until: f64) -> Option<f64> {
    Some(deadline.map_or(until, |deadline| deadline.min(until)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parked(sequence: u64, (offset, end): (u64, u64), until: f64) -> ParkedRead {
        let request = Request { client: [1; 16], sequence };
        let read = Read { request, epoch: 1, offset, end, bytes_max: 1, wait_ms: 1 };
        let sender = "10.0.9.1:5000".parse().unwrap();
        ParkedRead { read, sender, until, answered: false }
    }

    fn table() -> ParkedReads {
        let mut table = ParkedReads::default();
        for one in [parked(1, (0, 5), 2.0), parked(2, (5, 9), 1.0), parked(3, (2, 9), 3.0)] {
            table.put(one);
        }
        table
    }

    #[test]
    fn reads_that_overlap_new_values_are_woken() {
        let mut table = table();
        let mut seen = Vec::new();
        table.wake(4, 5, |parked| {
            seen.push(parked.read.request.sequence);
            if parked.until == 3.0 { Woken::Answered } else { Woken::Waits }
        });
        assert_eq!((seen, table.len()), (vec![1, 3], 2));
        assert_eq!(table.overlapping(0, 9).count(), 2);
    }

    #[test]
    fn partly_answered_reads_move_to_the_back() {
        let mut table = table();
        table.wake(4, 5, |parked| Woken::Continues(ParkedRead { answered: true, ..*parked }));
        let order = |table: &ParkedReads| -> Vec<_> {
            table
                .reads
                .iter()
                .map(|parked| (parked.read.request.sequence, parked.answered))
                .collect()
        };
        assert_eq!(order(&table), [(2, false), (1, true), (3, true)]);
    }

    #[test]
    fn expired_reads_are_removed() {
        let mut table = table();
        table.drop(&parked(2, (0, 0), 0.0).read.request);
        assert_eq!((table.take_due(0.9), table.deadline), (vec![], Some(1.0)));
        assert_eq!((table.take_due(1.0), table.deadline), (vec![], Some(2.0)));
        assert_eq!(table.take_due(2.5), [parked(1, (0, 5), 2.0)]);
        assert_eq!((table.take_all().len(), table.deadline, table.is_empty()), (1, None, true));
    }
}
