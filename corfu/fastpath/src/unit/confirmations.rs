//! What a unit will say once a commit is done. The twin of `storage_units/memory.py`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::link::frame::Request;

/// That an entry is durable at a unit and at all above it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Confirmation {
    /// Who is told.
    pub to: SocketAddr,
    /// The epoch that stored it.
    pub epoch: u64,
    /// Where it lies.
    pub offset: u64,
    /// Which entry.
    pub entry_id: [u8; 16],
    /// Of the client that is told, by the tail unit; none: the next unit is told.
    pub request: Option<Request>,
}

/// What waits to be confirmation, by the commit that it waits for.
#[derive(Debug, Default)]
pub struct Confirmations {
    waiting: BTreeMap<i64, Vec<Confirmation>>,
}

impl Confirmations {
    /// Owes something until more commits than `commit` are done.
    pub fn put(&mut self, commit: i64, confirmation: Confirmation) {
        self.waiting.entry(commit).or_default().push(confirmation);
    }

    /// Takes out what waits for commits that are done, in their order.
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
