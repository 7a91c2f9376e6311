//! The recent Reads that the fast path has left to Python's scheduler because of overload.
//!
//! Their retransmissions must go there too, or both would serve them: rule `delayed-read-waits`.

use twox_hash::XxHash3_64;

use crate::link::frame::Request;

/// Twice the length of the scheduler's queue.
const PLACES: usize = 16_384;

/// A table of hashed request ids, in which a new one replaces any other at its place.
#[derive(Debug, Default)]
pub struct DeferredReads {
    /// It is allocated at the first overload.
    hashes: Vec<u64>,
}

impl DeferredReads {
    /// Adds a request.
    pub fn insert(&mut self, request: &Request) {
        let hash = hash_of(request);
        self.hashes.resize(PLACES, 0);
        self.hashes[hash as usize % PLACES] = hash;
    }

    /// Returns true if a request was added, and has not been replaced.
    pub fn contains(&self, request: &Request) -> bool {
        let hash = hash_of(request);
        self.hashes.get(hash as usize % PLACES) == Some(&hash)
    }
}

fn hash_of(request: &Request) -> u64 {
    XxHash3_64::oneshot(&request.client).wrapping_add(request.sequence)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_latest_requests_of_a_client() {
        let request = |sequence| Request { client: [7; 16], sequence };
        let mut deferred = DeferredReads::default();
        assert!(!deferred.contains(&request(0)));
        (0..=PLACES as u64).for_each(|sequence| deferred.insert(&request(sequence)));
        assert!((1..=PLACES as u64).all(|sequence| deferred.contains(&request(sequence))));
        assert!(!deferred.contains(&request(0)));
        assert!(!deferred.contains(&Request { client: [8; 16], sequence: 1 }));
    }
}
