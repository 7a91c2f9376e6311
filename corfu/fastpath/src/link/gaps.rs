//! Gap reports: the `FragmentAck` with which a receiver lists the lost fragments of a burst.
//! Mirrors the burst handling in `corfu/link/reassembly.py`.

use crate::link::frame::Head;

/// Message kind of `FragmentAck`.
pub const FRAGMENT_ACK: u8 = 240;

/// Ack status: some fragments have arrived, but not all.
const PARTIAL: u8 = 1;

const FIELDS_BYTES: usize = 12;

/// Maximum number of fragments that one ack covers. This keeps the ack short enough to be sent to
/// an unproven address.
const COVERED_MAX: usize = 8 * 140;

/// The missing fragments of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gaps {
    /// The message kind.
    pub kind: u8,
    /// The indices of the missing fragments, ascending.
    pub missing: Vec<u16>,
}

/// Returns the header and payload of an ack that lists the received fragments of the message
/// `about`. `trigger` is the fragment whose arrival caused the ack.
pub fn encode(about: &Head, received: &[bool], trigger: u16) -> (Head, Vec<u8>) {
    let base = received.iter().position(|here| !here).unwrap_or(received.len());
    let covered = &received[base..received.len().min(base + COVERED_MAX)];
    let mut payload = vec![about.kind, PARTIAL, 0, 0, 0, 0];
    for field in [base as u16, covered.len() as u16, trigger] {
        payload.extend_from_slice(&field.to_be_bytes());
    }
    payload.resize(FIELDS_BYTES + covered.len().div_ceil(8), 0);
    for (bit, _) in covered.iter().enumerate().filter(|(_, here)| **here) {
        payload[FIELDS_BYTES + bit / 8] |= 1 << (bit % 8);
    }
    (Head { kind: FRAGMENT_ACK, flags: 0, ..*about }, payload)
}

/// Decodes a gap report. Returns None for any other ack, which Python handles.
pub fn read(payload: &[u8]) -> Option<Gaps> {
    let (fields, bits) = payload.split_at_checked(FIELDS_BYTES)?;
    let field = |at: usize| u16::from_be_bytes([fields[at], fields[at + 1]]);
    let (base, covered) = (field(6), field(8));
    if fields[1..6] != [PARTIAL, 0, 0, 0, 0] || bits.len() != usize::from(covered).div_ceil(8) {
        return None;
    }
    let lacks = |bit: &u16| bits[usize::from(bit / 8)] >> (bit % 8) & 1 == 0;
    let missing = (0..covered).filter(lacks).filter_map(|bit| base.checked_add(bit)).collect();
    Some(Gaps { kind: fields[0], missing })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_fragments_round_trip() {
        let received = [true, false, true, true, false, false, true, true, true, true, false, true];
        let (head, payload) = encode(&Head { kind: 14, ..Head::default() }, &received, 11);
        assert_eq!((head.kind, payload.len()), (FRAGMENT_ACK, FIELDS_BYTES + 2));
        assert_eq!(read(&payload), Some(Gaps { kind: 14, missing: vec![1, 4, 5, 10] }));
        assert_eq!(read(&payload[..13]), None);
        assert_eq!(read(&payload[..3]), None);
        let mut answer = payload;
        answer[5] = 1;
        assert_eq!(read(&answer), None);
    }
}
