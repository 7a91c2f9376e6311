//! Control frames of the link: fragment acknowledgements and probes. Mirrors
//! `corfu/link/control.py`.

use crate::link::frame::{Fields, Head};

/// Frame kind of `FragmentAck`.
pub const FRAGMENT_ACK: u8 = 240;

/// Frame kind of a probe, which asks for a `FragmentAck`.
pub const FRAGMENT_PROBE: u8 = 241;

/// Frame flag: the receiver acknowledges the fragments. The low byte is the attempt number.
pub const FLAG_TRANSFER: u16 = 0x8000;

const FIELDS_BYTES: usize = 12;

/// Maximum number of fragments that one ack covers. This keeps the ack short enough to be sent to
/// an unproven address.
const COVERED_MAX: usize = 8 * 140;

/// Whether frames of this kind carry no message.
pub const fn is_link_kind(kind: u8) -> bool {
    matches!(kind, 240..=242)
}

/// Returns true if the flags mark a transfer and contain no unknown bits.
pub const fn is_transfer(flags: u16) -> bool {
    flags & 0xFF00 == FLAG_TRANSFER
}

/// How much of a message the receiver has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckState {
    /// No fragment.
    Unknown,
    /// Some fragments, but not all.
    Partial,
    /// All fragments.
    Complete,
}

/// A receiver's report of the fragments that have arrived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FragmentAck {
    /// The message kind.
    pub kind: u8,
    /// How much has arrived.
    pub state: AckState,
    /// The serial of the answered probe, or 0.
    pub serial: u32,
    /// The fragment whose arrival caused the ack, unless a probe did.
    pub trigger: u16,
    /// All fragments below this one have arrived.
    base: u16,
    /// The number of fragments from `base` on that `bits` reports.
    covered: u16,
    bits: Vec<u8>,
}

impl FragmentAck {
    /// Returns the ack of a message of which nothing has arrived.
    pub fn unknown(kind: u8) -> Self {
        Self { state: AckState::Unknown, ..Self::partial(kind, &[], 0) }
    }

    /// Returns the ack of a whole message.
    pub fn complete(kind: u8) -> Self {
        Self { state: AckState::Complete, base: u16::MAX, ..Self::partial(kind, &[], u16::MAX) }
    }

    /// Returns an ack that reports as much of `received` as it can cover.
    pub fn partial(kind: u8, received: &[bool], trigger: u16) -> Self {
        let base = received.iter().position(|here| !here).unwrap_or(received.len());
        let covered = &received[base..received.len().min(base + COVERED_MAX)];
        let mut bits = vec![0; covered.len().div_ceil(8)];
        for (bit, _) in covered.iter().enumerate().filter(|(_, here)| **here) {
            bits[bit / 8] |= 1 << (bit % 8);
        }
        let (base, covered) = (base as u16, covered.len() as u16);
        Self { kind, state: AckState::Partial, serial: 0, trigger, base, covered, bits }
    }

    /// Decodes a payload, or returns None if it is malformed.
    pub fn decode(payload: &[u8]) -> Option<Self> {
        let (fields, bits) = payload.split_at_checked(FIELDS_BYTES)?;
        let mut fields = Fields(fields);
        let kind = fields.u8();
        let states = [AckState::Unknown, AckState::Partial, AckState::Complete];
        let state = *states.get(usize::from(fields.u8()))?;
        let (serial, base, covered) = (fields.u32(), fields.u16(), fields.u16());
        let trigger = fields.u16();
        let has_stray_bits = covered % 8 > 0 && bits.last()? >> (covered % 8) > 0;
        let is_whole = bits.len() == usize::from(covered).div_ceil(8) && !has_stray_bits;
        is_whole.then(|| Self { kind, state, serial, trigger, base, covered, bits: bits.to_vec() })
    }

    /// Encodes the payload.
    pub fn encode(&self) -> Vec<u8> {
        let mut payload = Vec::with_capacity(FIELDS_BYTES + self.bits.len());
        payload.extend_from_slice(&[self.kind, self.state as u8]);
        payload.extend_from_slice(&self.serial.to_be_bytes());
        for field in [self.base, self.covered, self.trigger] {
            payload.extend_from_slice(&field.to_be_bytes());
        }
        payload.extend_from_slice(&self.bits);
        payload
    }

    /// Returns whether a fragment has arrived, or None if the ack does not report it.
    pub fn has_arrived(&self, number: usize) -> Option<bool> {
        if self.state != AckState::Partial {
            return Some(self.state == AckState::Complete);
        }
        let Some(bit) = number.checked_sub(self.base.into()) else { return Some(true) };
        (bit < self.covered.into()).then(|| self.bits[bit / 8] >> (bit % 8) & 1 == 1)
    }

    /// Returns the fragments that the bitmap reports as missing, ascending.
    pub fn missing(&self) -> impl Iterator<Item = usize> {
        let covered = (usize::from(self.base)..).take(self.covered.into());
        covered.filter(|number| self.has_arrived(*number) == Some(false))
    }
}

/// Encodes the payload of a probe about a message of a kind.
pub fn encode_probe(kind: u8, serial: u32) -> Vec<u8> {
    [&[kind][..], &serial.to_be_bytes()].concat()
}

/// Returns the message kind and the serial of a probe, or None if it is malformed.
pub fn decode_probe(payload: &[u8]) -> Option<(u8, u32)> {
    let (kind, serial) = payload.split_first()?;
    let serial = u32::from_be_bytes(serial.try_into().ok()?);
    (serial > 0).then_some((*kind, serial))
}

/// Returns the header of a control frame, which repeats the fields that identify its message.
pub fn control_head(kind: u8, about: &Head, payload: &[u8]) -> Head {
    Head { kind, fragment: 0, fragments: 1, total: payload.len() as u32, ..*about }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_fragments_round_trip() {
        let received = [true, false, true, true, false, false, true, true, true, true, false, true];
        let payload = FragmentAck::partial(14, &received, 11).encode();
        assert_eq!(payload.len(), FIELDS_BYTES + 2);
        let ack = FragmentAck::decode(&payload).unwrap();
        assert_eq!((ack.kind, ack.missing().collect()), (14, vec![1, 4, 5, 10]));
        assert_eq!([0, 1, 12].map(|at| ack.has_arrived(at)), [Some(true), Some(false), None]);
        assert_eq!(FragmentAck::decode(&payload[..13]), None);
        assert_eq!(FragmentAck::decode(&payload[..3]), None);
    }
}
