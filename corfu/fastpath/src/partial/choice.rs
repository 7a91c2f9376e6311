//! The records that a reader wants: `RecordChoice` in `corfu/formats/partial.py`.

use crate::labels::SLOTS;
use crate::link::frame::Fields;

const HAS_SLOTS: u8 = 1;
/// The slots are computed from the record keys.
pub const BY_KEY: u8 = 2;
/// The reader can decompress zstd.
pub const ACCEPTS_ZSTD: u8 = 4;
/// Only the offsets that have ranges are wanted.
pub const ONLY_RANGES: u8 = 8;
/// The ranges count stored records, which are wanted without their labels.
pub const STORED_RECORDS: u8 = 16;

const CHOICE_RANGES_MAX: usize = 1024;

/// An encoded range: its offset, first index and end index.
type Range = [u8; 16];

/// A view of an encoded choice.
#[derive(Clone, Copy, Debug)]
pub struct RecordChoice<'a> {
    flags: u8,
    slots: &'a [u8],
    ranges: &'a [Range],
}

impl<'a> RecordChoice<'a> {
    /// Returns None if the length or the flags are invalid. This takes constant time.
    pub fn decode(encoded: &'a [u8]) -> Option<Self> {
        let (&flags, rest) = encoded.split_first()?;
        let slots_bytes = if flags & HAS_SLOTS == 0 { 0 } else { usize::from(SLOTS) / 8 };
        let (slots, rest) = rest.split_at_checked(slots_bytes)?;
        let (ranges, []) = rest.as_chunks() else { return None };
        let is_valid = flags < 2 * STORED_RECORDS && ranges.len() <= CHOICE_RANGES_MAX;
        is_valid.then_some(Self { flags, slots, ranges })
    }

    /// Returns true if each range begins at or after the end of the previous one, and is not empty.
    pub fn is_ordered(&self) -> bool {
        let precedes = |a: &Range, b: &Range| (&a[..8], &a[12..]) <= (&b[..8], &b[8..12]);
        self.ranges.iter().all(|range| range[8..12] < range[12..])
            && self.ranges.is_sorted_by(precedes)
    }

    /// Returns true if a flag is set.
    pub fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// Returns the choice with only the ranges of one offset, or None if it wants the whole entry.
    pub fn at(&self, offset: u64) -> Option<Self> {
        let first = self.ranges.partition_point(|range| Fields(range).u64() < offset);
        let count = self.ranges[first..].partition_point(|range| Fields(range).u64() == offset);
        let ranges = &self.ranges[first..][..count];
        (count > 0 || self.has(HAS_SLOTS)).then_some(Self { ranges, ..*self })
    }

    /// Returns true if a result of `at` wants all records of the reader's streams.
    pub fn has_everything(&self) -> bool {
        self.ranges.is_empty() && self.slots == [u8::MAX; SLOTS as usize / 8]
    }

    /// Returns true if the records of a hash slot are wanted.
    pub fn has_slot(&self, slot: u16) -> bool {
        self.slots.get(usize::from(slot / 8)).is_none_or(|bits| bits >> (slot % 8) & 1 == 1)
    }

    /// Returns true if a result of `at` wants the record with this index.
    pub fn has_index(&self, index: u32) -> bool {
        let begun = self.ranges.partition_point(|range| Fields(&range[8..]).u32() <= index);
        self.ranges.is_empty()
            || self.ranges[..begun].last().is_some_and(|range| index < Fields(&range[12..]).u32())
    }
}
