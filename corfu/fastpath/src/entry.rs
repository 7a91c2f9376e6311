//! Locates the records of an entry. Mirrors `decode_entry` in `corfu/formats/entry.py`, which defines the
//! entry format.

use crate::link::frame::Fields;

/// Maximum size of an entry.
pub const ENTRY_BYTES_MAX: usize = 1 << 20;

/// Size of the fixed fields before the headers.
pub const HEAD_BYTES: usize = 20;
const LENGTH_BYTES: usize = 4;
const CODEC_HEAD_ONLY: u8 = 0xff;

/// Returns an entry's timestamp and its record boundaries: the start of each record, then the end
/// of the last. Returns None unless the bytes are exactly one uncompressed entry of this version.
pub fn records(entry: &[u8]) -> Option<(u64, Vec<u32>)> {
    let (head, rest) = entry.split_at_checked(HEAD_BYTES)?;
    let mut head = Fields(head);
    let (version, codec, reserved, headers) = (head.u8(), head.u8(), head.u16(), head.u16());
    let (reserved_too, count, timestamp_us) = (head.u16(), head.u32() as usize, head.u64());
    let supported = (version, codec, reserved, reserved_too) == (1, 0, 0, 0);
    if !supported || count == 0 || entry.len() > ENTRY_BYTES_MAX {
        return None;
    }
    let (_, rest) = rest.split_at_checked(headers.into())?;
    // Check the count against the available bytes before allocating for it.
    let (lengths, _) = rest.split_at_checked(count * LENGTH_BYTES)?;
    let mut at = HEAD_BYTES + usize::from(headers) + lengths.len();
    let mut places = Vec::with_capacity(count + 1);
    places.push(at as u32);
    for length in lengths.chunks_exact(LENGTH_BYTES) {
        at += Fields(length).u32() as usize;
        if at > entry.len() {
            return None;
        }
        places.push(at as u32);
    }
    (at == entry.len()).then_some((timestamp_us, places))
}

/// Returns the timestamp, the record count and the uncompressed size of an entry whose records a
/// unit has stripped. Returns None unless the bytes are a plausible result of `head_of`.
pub fn stripped(entry: &[u8]) -> Option<(u64, usize, usize)> {
    let (head, rest) = entry.split_at_checked(HEAD_BYTES)?;
    let mut head = Fields(head);
    let (version, codec, _, headers) = (head.u8(), head.u8(), head.u16(), head.u16());
    let (_, count, timestamp_us) = (head.u16(), head.u32() as usize, head.u64());
    let size = u32::from_be_bytes(rest.get(headers.into()..)?.try_into().ok()?) as usize;
    let is_plausible = count > 0 && (count * LENGTH_BYTES..ENTRY_BYTES_MAX).contains(&size);
    let fields = (timestamp_us, count, HEAD_BYTES + usize::from(headers) + size);
    ((version, codec) == (1, CODEC_HEAD_ONLY) && is_plausible).then_some(fields)
}

/// Returns the headers of a valid entry.
pub fn headers(entry: &[u8]) -> &[u8] {
    &entry[HEAD_BYTES..][..Fields(&entry[4..]).u16().into()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_are_found_and_every_byte_is_accounted_for() {
        let head = [1, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 9];
        let mut entry = [&head[..], b"hh", &[0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2], b"abc"].concat();
        assert_eq!(records(&entry), Some((9, vec![34, 35, 35, 37])));
        for end in 0..entry.len() {
            assert_eq!(records(&entry[..end]), None);
        }
        entry.push(0);
        assert_eq!(records(&entry), None);
    }
}
