//! The digests that an `Entries` message lists for its entries. They make the digests of most of
//! its fragments redundant: rule `verified-once`.

use std::hash::Hasher;
use std::mem::take;

use twox_hash::XxHash3_64;

use crate::link::frame::Fields;

/// Size of the fixed fields of an `Entries` message: end, trim mark and count.
pub const HEAD_BYTES: usize = 20;

/// Size of one row of an `Entries` message: offset, state, id, digest and length.
pub const ROW_BYTES: usize = 37;

/// Returns true if the start of a body has a digest for every byte that follows.
pub fn cover_rest(start: &[u8]) -> bool {
    // The bytes of an open offset have no digest.
    rows(start).is_some_and(|(mut rows, _)| rows.all(|(digest, length)| digest != 0 || length == 0))
}

/// Verifies the entries of a body as it grows, while the new bytes are in the CPU's cache.
#[derive(Default)]
pub struct EntryVerifier {
    /// The number of entries that have matched their digests, and their total length.
    matched: usize,
    matched_bytes: usize,
    /// The state after the first `hashed_bytes` of the next entry.
    hasher: XxHash3_64,
    hashed_bytes: usize,
}

impl EntryVerifier {
    /// Takes a start of the body that extends the previous one. Returns true if its rows are
    /// followed by exactly the entries that they describe.
    pub fn advance(&mut self, start: &[u8]) -> bool {
        let Some((rows, entries)) = rows(start) else { return false };
        for (digest, length) in rows.skip(self.matched) {
            let rest = &entries[self.matched_bytes..];
            let arrived = &rest[..length.min(rest.len())];
            if arrived.len() < length {
                self.hasher.write(&arrived[self.hashed_bytes..]);
                self.hashed_bytes = arrived.len();
                return false;
            }
            if length > 0 && self.finish(arrived) != digest {
                return false;
            }
            self.matched += 1;
            self.matched_bytes += length;
        }
        self.matched_bytes == entries.len()
    }

    fn finish(&mut self, entry: &[u8]) -> u64 {
        if self.hashed_bytes == 0 {
            return XxHash3_64::oneshot(entry);
        }
        self.hasher.write(&entry[take(&mut self.hashed_bytes)..]);
        take(&mut self.hasher).finish()
    }
}

/// Returns the digest and length of each row, and the bytes after the rows.
fn rows(body: &[u8]) -> Option<(impl Iterator<Item = (u64, usize)>, &[u8])> {
    let (head, rest) = body.split_at_checked(HEAD_BYTES)?;
    let count = u32::from_be_bytes(*head.last_chunk()?) as usize;
    let (rows, entries) = rest.split_at_checked(count.checked_mul(ROW_BYTES)?)?;
    let rows = rows.chunks_exact(ROW_BYTES).map(|row| {
        let mut fields = Fields(&row[ROW_BYTES - size_of::<u64>() - size_of::<u32>()..]);
        (fields.u64(), fields.u32() as usize)
    });
    Some((rows, entries))
}
