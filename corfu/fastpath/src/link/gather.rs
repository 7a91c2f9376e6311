//! A buffer for vectored writes, which refers to long byte strings instead of copying them.

use std::ops::Deref;

use bytes::Bytes;

/// Shorter strings are copied, which costs less than another element of a vectored write.
pub const SHARED_BYTES_MIN: usize = 8 << 10;

/// Borrowed bytes, and the reference-counted buffer that contains them if there is one.
#[derive(Clone, Copy, Debug, Default)]
pub struct Piece<'a> {
    bytes: &'a [u8],
    owner: Option<&'a Bytes>,
}

impl<'a> Piece<'a> {
    /// Creates a piece. `bytes` must lie within `owner`.
    pub fn new(bytes: &'a [u8], owner: Option<&'a Bytes>) -> Self {
        Self { bytes, owner }
    }

    /// Divides the piece at a position, or returns None if it is shorter.
    pub fn split_at(self, position: usize) -> Option<(Self, Self)> {
        let (front, back) = self.bytes.split_at_checked(position)?;
        Some((Self { bytes: front, ..self }, Self { bytes: back, ..self }))
    }

    /// Returns the bytes as an owned value. They are copied only if they have no owner.
    pub fn to_bytes(self) -> Bytes {
        match self.owner {
            Some(owner) => owner.slice_ref(self.bytes),
            None => Bytes::copy_from_slice(self.bytes),
        }
    }

    /// Returns true if a `GatherBuffer` refers to this piece instead of copying it.
    pub fn is_shared(self) -> bool {
        self.owner.is_some() && self.bytes.len() >= SHARED_BYTES_MIN
    }
}

impl Deref for Piece<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.bytes
    }
}

impl<'a> From<&'a [u8]> for Piece<'a> {
    fn from(bytes: &'a [u8]) -> Self {
        Self::new(bytes, None)
    }
}

impl<'a> From<&'a Bytes> for Piece<'a> {
    fn from(owner: &'a Bytes) -> Self {
        Self::new(owner, Some(owner))
    }
}

/// A byte string that consists of copied bytes and shared ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GatherBuffer {
    copied: Vec<u8>,
    /// Each shared string, with the number of copied bytes that precede it.
    shared: Vec<(usize, Bytes)>,
    shared_bytes: usize,
}

impl GatherBuffer {
    /// Returns the length in bytes.
    pub fn len(&self) -> usize {
        self.copied.len() + self.shared_bytes
    }

    /// Returns true if the length is 0.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Appends a piece.
    pub fn push<'a>(&mut self, piece: impl Into<Piece<'a>>) {
        let piece = piece.into();
        if piece.is_shared() {
            self.shared_bytes += piece.len();
            self.shared.push((self.copied.len(), piece.to_bytes()));
        } else {
            self.copied.extend_from_slice(&piece);
        }
    }

    /// Returns the copied bytes, without the shared ones between them. They may be changed or
    /// extended, but not shortened.
    pub fn copied(&mut self) -> &mut Vec<u8> {
        &mut self.copied
    }

    /// Returns the non-empty pieces in order.
    pub fn pieces(&self) -> impl Iterator<Item = Piece<'_>> {
        let mut start = 0;
        let last = self.shared.last().map_or(0, |(position, _)| *position);
        self.shared
            .iter()
            .flat_map(move |(position, shared)| {
                let before = &self.copied[std::mem::replace(&mut start, *position)..*position];
                [before.into(), shared.into()]
            })
            .chain([self.copied[last..].into()])
            .filter(|piece: &Piece<'_>| !piece.is_empty())
    }

    /// Copies the shared bytes, if there are any, and returns the whole string.
    pub fn make_contiguous(&mut self) -> &mut Vec<u8> {
        if !self.shared.is_empty() {
            let mut all = Vec::with_capacity(self.len());
            self.pieces().for_each(|piece| all.extend_from_slice(&piece));
            *self = all.into();
        }
        &mut self.copied
    }

    /// Converts this to a contiguous string.
    pub fn into_vec(mut self) -> Vec<u8> {
        std::mem::take(self.make_contiguous())
    }
}

impl From<Vec<u8>> for GatherBuffer {
    fn from(copied: Vec<u8>) -> Self {
        Self { copied, ..Self::default() }
    }
}

impl<'a> FromIterator<Piece<'a>> for GatherBuffer {
    fn from_iter<I: IntoIterator<Item = Piece<'a>>>(pieces: I) -> Self {
        let mut buffer = Self::default();
        pieces.into_iter().for_each(|piece| buffer.push(piece));
        buffer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_owned_pieces_are_shared_and_all_others_are_copied() {
        let owner = Bytes::from((0..3 * SHARED_BYTES_MIN).map(|n| n as u8).collect::<Vec<_>>());
        let (short, long) = Piece::from(&owner).split_at(5).unwrap();
        let pieces = [long, long, b"ab"[..].into(), short, long, owner[..].into()];
        let mut buffer = GatherBuffer::default();
        pieces.into_iter().for_each(|piece| buffer.push(piece));
        let found: Vec<_> = buffer.pieces().map(|piece| piece.as_ptr() == long.as_ptr()).collect();
        assert_eq!(found, [true, true, false, true, false]);
        let expected = pieces.map(|piece| piece.to_vec()).concat();
        assert_eq!(buffer.len(), expected.len());
        assert_eq!(buffer.into_vec(), expected);
    }
}
