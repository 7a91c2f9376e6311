//! Partial entries, which have only the records that a reader has chosen. The Python fallback and
//! the byte layouts are in `corfu/formats/partial.py` and `corfu/formats/reducer.py`.

pub mod choice;
pub mod expanded;
pub mod reducer;

use crate::compression::{CODEC_NONE, decompress};
use crate::link::frame::Fields;

/// The first byte of a partial entry. No format version of stored entries has this number.
pub const MARKER: u8 = 0xFE;

/// The first byte of several partial entries that are compressed together.
pub const BLOCK_MARKER: u8 = 0xFD;

/// The partial entry without records.
pub const NO_RECORDS: &[u8] = &[MARKER, CODEC_NONE, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// Encodes an uncompressed partial entry. Each record comes with its original index.
fn encode(timestamp_us: u64, headers: &[u8], records: &[(u32, &[u8])]) -> Vec<u8> {
    let size: usize = records.iter().map(|(_, data)| 8 + data.len()).sum();
    let mut out = Vec::with_capacity(NO_RECORDS.len() + headers.len() + size);
    out.extend([MARKER, CODEC_NONE]);
    out.extend(timestamp_us.to_be_bytes());
    out.extend((records.len() as u32).to_be_bytes());
    out.extend((headers.len() as u32).to_be_bytes());
    out.extend_from_slice(headers);
    let mut next = 0;
    for (index, _) in records {
        out.extend((index - next).to_be_bytes());
        next = index + 1;
    }
    records.iter().for_each(|(_, data)| out.extend((data.len() as u32).to_be_bytes()));
    records.iter().for_each(|(_, data)| out.extend_from_slice(data));
    out
}

/// The fields of a partial entry.
pub struct Decoded<'a> {
    /// The uncompressed bytes after the codec.
    pub body: &'a [u8],
    /// The entry's timestamp.
    pub timestamp_us: u64,
    /// The labels of the records.
    pub headers: &'a [u8],
    /// The original index of each record.
    pub indexes: Vec<u32>,
    /// The start of each record in `body`, and the end of the last.
    pub places: Vec<u32>,
}

/// Passes a partial entry's fields to `take`. Returns None if it is malformed or needs a dictionary.
pub fn decode<T>(entry: &[u8], take: impl FnOnce(Decoded<'_>) -> T) -> Option<T> {
    let [MARKER, codec, packed @ ..] = entry else { return None };
    let body = &*decompress(*codec, packed, None)?;
    let mut rest = body;
    let mut head = Fields(rest.split_off(..16)?);
    let (timestamp_us, count) = (head.u64(), head.u32() as usize);
    let headers = rest.split_off(..head.u32() as usize)?;
    let (gaps, lengths) = (rest.split_off(..4 * count)?, rest.split_off(..4 * count)?);
    let (mut next, mut end) = (0_u32, (body.len() - rest.len()) as u32);
    let (mut indexes, mut places) = (Vec::with_capacity(count), Vec::with_capacity(count + 1));
    places.push(end);
    for (gap, length) in gaps.as_chunks().0.iter().zip(lengths.as_chunks().0) {
        next = next.checked_add(u32::from_be_bytes(*gap))?.checked_add(1)?;
        end = end.checked_add(u32::from_be_bytes(*length))?;
        indexes.push(next - 1);
        places.push(end);
    }
    let is_valid = end as usize == body.len() && (count > 0 || headers.is_empty());
    is_valid.then(|| take(Decoded { body, timestamp_us, headers, indexes, places }))
}
