//! Frames: a fixed header, a digest and a payload. Mirrors `corfu/codec.py`.

use std::hash::Hasher;
use std::ops::Range;

use twox_hash::XxHash3_64;

use crate::link::gather::{GatherBuffer, Piece};

/// The first two bytes of every frame.
pub const MAGIC: u16 = 0xC0F0;
const VERSION: u8 = 2;

/// Size of a header without its digest.
const HEAD_BYTES: usize = 68;

/// The place of `Head::fragment` in a header.
const FRAGMENT_FIELD: Range<usize> = 6..8;

/// Size of a header, including its digest.
pub const HEADER_BYTES: usize = HEAD_BYTES + 8;

/// Maximum size of a message body.
pub const BODY_BYTES_MAX: u32 = (1 << 20) + (64 << 10);

/// A request id.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Request {
    /// The incarnation of the requesting process.
    pub client: [u8; 16],
    /// The request's sequence number within that incarnation.
    pub sequence: u64,
}

/// The fields of a frame header, except the payload length.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Head {
    /// The message kind.
    pub kind: u8,
    /// Transfer flags; 0 outside transfers.
    pub flags: u16,
    /// The index of this fragment.
    pub fragment: u16,
    /// The number of fragments in the message.
    pub fragments: u16,
    /// The length of the whole body.
    pub total: u32,
    /// The cluster id; zeros if the sender does not know it yet.
    pub cluster: [u8; 8],
    /// The request id.
    pub request: Request,
    /// The epoch; 0 if the message has none.
    pub epoch: u64,
    /// The offset; 0 if the message has none.
    pub offset: u64,
}

/// A verified frame, borrowed from its datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// The decoded header.
    pub head: Head,
    /// The message body, or a fragment of it.
    pub payload: &'a [u8],
    /// The whole frame as received.
    pub bytes: &'a [u8],
}

/// The reason for dropping the rest of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The datagram ends within a header.
    Short,
    /// The frame belongs to another protocol or version.
    Foreign,
    /// The lengths or fragment numbers are inconsistent.
    Malformed,
    /// The digest does not match.
    Digest,
}

impl Fault {
    /// Returns the name of the drop counter for this fault.
    pub fn name(self) -> &'static str {
        match self {
            Fault::Short => "short",
            Fault::Foreign => "foreign",
            Fault::Malformed => "malformed",
            Fault::Digest => "digest",
        }
    }
}

/// Decodes the first frame of a non-empty datagram. Returns it and the remaining bytes.
pub fn take(datagram: &[u8]) -> Result<(Frame<'_>, &[u8]), Fault> {
    let mut head = Fields(datagram.get(..HEADER_BYTES).ok_or(Fault::Short)?);
    let (magic, version, kind) = (head.u16(), head.u8(), head.u8());
    let (flags, fragment, fragments, reserved) = (head.u16(), head.u16(), head.u16(), head.u16());
    if magic != MAGIC || version != VERSION || reserved != 0 {
        return Err(Fault::Foreign);
    }
    let (length, total) = (head.u32(), head.u32());
    let end = HEADER_BYTES + length as usize;
    let split = fragment < fragments && total <= BODY_BYTES_MAX && length <= total;
    if end > datagram.len() || !split || (fragments == 1 && length != total) {
        return Err(Fault::Malformed);
    }
    let payload = &datagram[HEADER_BYTES..end];
    let found = Head {
        kind,
        flags,
        fragment,
        fragments,
        total,
        cluster: head.array(),
        request: Request { client: head.array(), sequence: head.u64() },
        epoch: head.u64(),
        offset: head.u64(),
    };
    if !is_intact(&datagram[..end]) {
        return Err(Fault::Digest);
    }
    Ok((Frame { head: found, payload, bytes: &datagram[..end] }, &datagram[end..]))
}

/// Appends a frame whose payload consists of `parts`.
pub fn put<'a>(buffer: &mut GatherBuffer, head: &Head, parts: &[impl Into<Piece<'a>> + Copy]) {
    let parts = parts.iter().map(|part| (*part).into());
    let length: usize = parts.clone().map(|part| part.len()).sum();
    let shared: usize = parts.clone().filter(|part| part.is_shared()).map(|part| part.len()).sum();
    let out = buffer.copied();
    let start = out.len();
    out.reserve(HEADER_BYTES + length - shared);
    out.extend_from_slice(&header(head, length));
    parts.clone().for_each(|part| buffer.push(part));
    let (header, payload) = buffer.copied()[start..].split_at_mut(HEADER_BYTES);
    let (fields, last) = header.split_at_mut(HEAD_BYTES);
    let digest = if shared == 0 { digest(fields, payload) } else { digest_of_parts(fields, parts) };
    last.copy_from_slice(&digest.to_be_bytes());
}

/// Returns the header of a frame with a payload of `length` bytes, and zeros for its digest.
#[inline]
fn header(head: &Head, length: usize) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    let mut fields = FieldWriter(&mut header);
    fields.put(MAGIC.to_be_bytes());
    fields.put([VERSION, head.kind]);
    for field in [head.flags, head.fragment, head.fragments, 0] {
        fields.put(field.to_be_bytes());
    }
    fields.put((length as u32).to_be_bytes());
    fields.put(head.total.to_be_bytes());
    fields.put(head.cluster);
    fields.put(head.request.client);
    for field in [head.request.sequence, head.epoch, head.offset] {
        fields.put(field.to_be_bytes());
    }
    header
}

/// Returns true if `bytes` is exactly one frame that has the header of `first`, except for its
/// fragment `number` and its digest.
#[inline]
pub fn is_fragment_like(first: &Frame<'_>, number: u16, bytes: &[u8]) -> bool {
    let (before, after) = (..FRAGMENT_FIELD.start, FRAGMENT_FIELD.end..HEAD_BYTES);
    bytes.len() == first.bytes.len()
        && bytes[FRAGMENT_FIELD] == number.to_be_bytes()
        && bytes[before] == first.bytes[before]
        && bytes[after.clone()] == first.bytes[after]
}

/// Returns true if the bytes of one frame match its digest.
pub fn is_intact(bytes: &[u8]) -> bool {
    digest(&bytes[..HEAD_BYTES], &bytes[HEADER_BYTES..]) == Fields(&bytes[HEAD_BYTES..]).u64()
}

/// Returns a frame as a contiguous string.
pub fn encode(head: &Head, parts: &[&[u8]]) -> Vec<u8> {
    let mut buffer = GatherBuffer::default();
    put(&mut buffer, head, parts);
    buffer.into_vec()
}

/// Hashes the payload with the header's hash as the seed, which covers both without a copy.
fn digest(head: &[u8], payload: &[u8]) -> u64 {
    XxHash3_64::oneshot_with_seed(XxHash3_64::oneshot(head), payload)
}

/// Like `digest`, for a payload that is not contiguous.
fn digest_of_parts<'a>(head: &[u8], parts: impl Iterator<Item = Piece<'a>>) -> u64 {
    let mut hasher = XxHash3_64::with_seed(XxHash3_64::oneshot(head));
    parts.for_each(|part| hasher.write(&part));
    hasher.finish()
}

/// A cursor that reads big-endian fields. It panics past the end, so check the length first.
pub struct Fields<'a>(pub &'a [u8]);

impl Fields<'_> {
    /// Reads `N` bytes.
    pub fn array<const N: usize>(&mut self) -> [u8; N] {
        let (found, rest) = self.0.split_first_chunk::<N>().expect("a length that was checked");
        self.0 = rest;
        *found
    }

    /// Reads one byte.
    pub fn u8(&mut self) -> u8 {
        self.array::<1>()[0]
    }

    /// Reads a 16-bit integer.
    pub fn u16(&mut self) -> u16 {
        u16::from_be_bytes(self.array())
    }

    /// Reads a 32-bit integer.
    pub fn u32(&mut self) -> u32 {
        u32::from_be_bytes(self.array())
    }

    /// Reads a 64-bit integer.
    pub fn u64(&mut self) -> u64 {
        u64::from_be_bytes(self.array())
    }
}

/// A cursor that writes consecutive fields.
pub struct FieldWriter<'a>(pub &'a mut [u8]);

impl FieldWriter<'_> {
    /// Writes `N` bytes.
    pub fn put<const N: usize>(&mut self, field: [u8; N]) {
        let (place, rest) = std::mem::take(&mut self.0).split_at_mut(N);
        place.copy_from_slice(&field);
        self.0 = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> Head {
        let request = Request { client: [7; 16], sequence: 9 };
        Head {
            kind: 1,
            fragments: 1,
            total: 5,
            cluster: [3; 8],
            request,
            epoch: 2,
            offset: 4,
            ..Head::default()
        }
    }

    #[test]
    fn frame_is_read_as_it_was_written() {
        let empty = encode(&Head { total: 0, ..example() }, &[]);
        let datagram = [encode(&example(), &[b"ab", b"cde"]), empty].concat();
        let (first, rest) = take(&datagram).unwrap();
        assert_eq!((first.head, first.payload), (example(), &b"abcde"[..]));
        let (second, rest) = take(rest).unwrap();
        assert_eq!((second.payload.len(), rest.len()), (0, 0));
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_found() {
        let mut datagram = encode(&example(), &[b"abcde"]);
        for bit in 0..datagram.len() * 8 {
            datagram[bit / 8] ^= 1 << (bit % 8);
            assert!(take(&datagram).is_err(), "bit {bit}");
            datagram[bit / 8] ^= 1 << (bit % 8);
        }
        for end in 0..datagram.len() {
            assert!(take(&datagram[..end]).is_err(), "cut to {end}");
        }
    }
}
