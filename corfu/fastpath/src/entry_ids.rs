//! The predecessor that an entry id names. Mirrors `corfu/formats/entry_ids.py`.

const DISTANCE: std::ops::Range<usize> = 8..10;
const MARKER: std::ops::Range<usize> = 10..12;
const HAS_PREDECESSOR: [u8; 2] = [0x80, 0];

/// Makes an id name the predecessor that is `distance` offsets below its entry.
pub fn name_predecessor(id: &mut [u8; 16], distance: u16) {
    id[DISTANCE].copy_from_slice(&distance.to_be_bytes());
    id[MARKER].copy_from_slice(&HAS_PREDECESSOR);
}

/// Returns the distance to the predecessor that an id names, or 0 if it names none.
pub fn predecessor_distance(id: &[u8; 16]) -> u64 {
    let distance = u16::from_be_bytes([id[DISTANCE.start], id[DISTANCE.start + 1]]);
    if id[MARKER] == HAS_PREDECESSOR { distance.into() } else { 0 }
}

/// Returns the offset of the predecessor of the entry at `offset`, or None if it names none.
pub fn predecessor_of(id: &[u8; 16], offset: u64) -> Option<u64> {
    offset.checked_sub(predecessor_distance(id)).filter(|predecessor| *predecessor < offset)
}
