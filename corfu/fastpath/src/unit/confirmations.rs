//! Confirmations that a unit must send once a commit is done. The Python fallback is in
//! `storage_units/storage/confirmations.py`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::link::frame::Request;

/// A pending message that an entry is durable at this unit and at all upstream units.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Confirmation {
    /// The recipient.
    pub to: SocketAddr,
    /// The epoch in which the entry was stored.
    pub epoch: u64,
    /// The entry's offset.
    pub offset: u64,
    /// The entry id.
    pub entry_id: [u8; 16],
    /// The client's request id if the recipient is the client; None if it is the next unit.
    pub request: Option<Request>,
}

/// Pending confirmations, grouped by the commit that they wait for.
#[derive(Debug, Default)]
pub struct Confirmations {
    waiting: BTreeMap<i64, Vec<Confirmation>>,
}

impl Confirmations {
    /// Defers a confirmation until more than `commit` commits are done.
    pub fn put(&mut self, commit: i64, confirmation: Confirmation) {
        self.waiting.entry(commit).or_default().push(confirmation);
    }

    /// Removes and returns the confirmations whose commits are done, in commit order.
    pub fn take(&mut self, done: i64) -> Vec<Confirmation> {
        let mut found = Vec::new();
        while let Some(first) = self.waiting.first_entry() {
            if *first.key() >= done {
                break;
            }
            found.append(&mut first.remove());
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confirmations_are_released_once_their_commit_is_done() {
        let mut confirmations = Confirmations::default();
        let to = SocketAddr::from(([10, 0, 0, 1], 5));
        let confirmation =
            |offset| Confirmation { to, epoch: 1, offset, entry_id: [1; 16], request: None };
        for (commit, offset) in [(2, 5), (1, 9), (2, 4), (-1, 7)] {
            confirmations.put(commit, confirmation(offset));
        }
        assert_eq!(confirmations.take(0), [confirmation(7)]);
        assert_eq!(confirmations.take(1), []);
        assert_eq!(confirmations.take(3), [confirmation(9), confirmation(5), confirmation(4)]);
        assert_eq!(confirmations.take(9), []);
    }
}
