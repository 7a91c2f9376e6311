//! Address validation, which prevents traffic amplification. The fast path sends long replies only
//! to addresses that have recently proved that they receive our datagrams. Other requests go to
//! Python, which asks for a proof first (`corfu/link/address_validation.py`).

use std::collections::HashMap;
use std::net::SocketAddr;

use crate::link::frame::HEADER_BYTES;

/// Maximum size of a reply to an unproven address. This is Python's `UNVALIDATED_BYTES_MAX` minus
/// the size of a probe, because further replies may follow, and a probe with them.
const ANSWER_BYTES_MAX: usize = 2 * HEADER_BYTES - 5;

/// Maximum number of addresses. At the limit the expired ones are dropped, or all if none is.
const PROVEN_MAX: usize = 16_384;

/// The proven addresses, each with the time at which its proof expires.
#[derive(Debug, Default)]
pub struct ProvenAddresses(HashMap<SocketAddr, f64>);

impl ProvenAddresses {
    /// Records a proof that is valid until `until`.
    pub fn put(&mut self, address: SocketAddr, until: f64, now: f64) {
        if self.0.len() >= PROVEN_MAX && !self.0.contains_key(&address) {
            self.0.retain(|_, until| now < *until);
            if self.0.len() >= PROVEN_MAX {
                self.0.clear();
            }
        }
        self.0.insert(address, until);
    }

    /// Returns true if a reply that consists of bodies of these lengths may be sent to `to`.
    pub fn allows(&self, to: SocketAddr, bodies: impl Iterator<Item = usize>, now: f64) -> bool {
        let size: usize = bodies.map(|body| HEADER_BYTES + body).sum();
        size <= ANSWER_BYTES_MAX || self.has(to, now)
    }

    /// Returns true if the address has an unexpired proof.
    pub fn has(&self, address: SocketAddr, now: f64) -> bool {
        self.0.get(&address).is_some_and(|until| now < *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    #[test]
    fn long_replies_require_an_unexpired_proof() {
        let mut proven = ProvenAddresses::default();
        proven.put(peer(1), 60.0, 0.0);
        let allows = |port, body, now| proven.allows(peer(port), [body].into_iter(), now);
        assert!(allows(1, 60_000, 59.9) && !allows(1, 60_000, 60.0) && !allows(2, 60_000, 0.0));
        let longest = ANSWER_BYTES_MAX - HEADER_BYTES;
        assert!(allows(2, longest, 0.0) && !allows(2, longest + 1, 0.0));
        assert!(!proven.allows(peer(2), [0, 0].into_iter(), 0.0));
    }

    #[test]
    fn table_is_bounded() {
        let mut proven = ProvenAddresses::default();
        for port in 1..=PROVEN_MAX as u16 {
            proven.put(peer(port), if port == 7 { 9.0 } else { 1.0 }, 0.0);
        }
        proven.put(peer(60_000), 9.0, 2.0);
        assert_eq!(proven.0.len(), 2);
        assert!(proven.allows(peer(7), [60_000].into_iter(), 2.0));
    }
}
