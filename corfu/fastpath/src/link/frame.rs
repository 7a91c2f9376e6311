//! Frames: a fixed header, a digest and a payload. The twin of `corfu/codec.py`.

use twox_hash::XxHash3_64;

/// What every frame begins with.
pub const MAGIC: u16 = 0xC0F0;
const VERSION: u8 = 2;

/// Bytes of a header without its digest.
const HEAD_BYTES: usize = 68;

/// Bytes of a header, digest included.
pub const HEADER_BYTES: usize = HEAD_BYTES + 8;

/// The largest body of any message.
pub const BODY_BYTES_MAX: u32 = (1 << 20) + (64 << 10);

/// Names one request: who asked, and its how-manieth.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Request {
    /// The incarnation of who asked.
    pub client: [u8; 16],
    /// Counts its requests.
    pub sequence: u64,
}

/// What a header says, but for the length of the payload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Head {
    /// The message's kind.
    pub kind: u8,
    /// Flags of a transfer; 0 for all else.
    pub flags: u16,
    /// Which fragment of the body this is.
    pub fragment: u16,
    /// How many there are.
    pub fragments: u16,
    /// The length of the whole body.
    pub total: u32,
    /// The cluster's id; zeros if the sender has yet to learn it.
    pub cluster: [u8; 8],
    /// The request's id.
    pub request: Request,
    /// The epoch; 0 if the message has none.
    pub epoch: u64,
    /// The offset; 0 if the message has none.
    pub offset: u64,
}

/// A frame that was checked, in the datagram that it came in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// Its header.
    pub head: Head,
    /// The body, or a fragment of it.
    pub payload: &'a [u8],
    /// All of it, as it came.
    pub bytes: &'a [u8],
}

/// Why the rest of a datagram is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// It ends within a header.
    Short,
    /// It is none of ours, or of another version.
    Foreign,
    /// Its lengths or its fragment contradict each other.
    Malformed,
    /// Its digest is wrong.
    Digest,
}

impl Fault {
    /// The name under which it is counted.
    pub fn name(self) -> &'static str {
        match self {
            Fault::Short => "short",
            Fault::Foreign => "foreign",
            Fault::Malformed => "malformed",
            Fault::Digest => "digest",
        }
    }
}

/// Takes the first frame off a datagram that is not empty; returns it and what follows.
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
    if digest(&datagram[..HEAD_BYTES], payload) != head.u64() {
        return Err(Fault::Digest);
    }
    Ok((Frame { head: found, payload, bytes: &datagram[..end] }, &datagram[end..]))
}

/// Appends a frame whose payload consists of `parts`.
pub fn put(out: &mut Vec<u8>, head: &Head, parts: &[&[u8]]) {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let start = out.len();
    out.reserve(HEADER_BYTES + length);
    out.extend_from_slice(&MAGIC.to_be_bytes());
    out.extend_from_slice(&[VERSION, head.kind]);
    for field in [head.flags, head.fragment, head.fragments, 0] {
        out.extend_from_slice(&field.to_be_bytes());
    }
    out.extend_from_slice(&(length as u32).to_be_bytes());
    out.extend_from_slice(&head.total.to_be_bytes());
    out.extend_from_slice(&head.cluster);
    out.extend_from_slice(&head.request.client);
    for field in [head.request.sequence, head.epoch, head.offset, 0] {
        out.extend_from_slice(&field.to_be_bytes());
    }
    for part in parts {
        out.extend_from_slice(part);
    }
    let (header, payload) = out[start..].split_at_mut(HEADER_BYTES);
    let (fields, last) = header.split_at_mut(HEAD_BYTES);
    last.copy_from_slice(&digest(fields, payload).to_be_bytes());
}

/// Seeding with the header's digest binds both without copying the payload once more.
fn digest(head: &[u8], payload: &[u8]) -> u64 {
    XxHash3_64::oneshot_with_seed(XxHash3_64::oneshot(head), payload)
}

/// Reads big-endian fields one after the other. Panics beyond the end: check the length first.
pub struct Fields<'a>(pub &'a [u8]);

impl Fields<'_> {
    /// Returns the next bytes.
    pub fn array<const N: usize>(&mut self) -> [u8; N] {
        let (found, rest) = self.0.split_first_chunk::<N>().expect("a length that was checked");
        self.0 = rest;
        *found
    }

    /// Returns the next byte.
    pub fn u8(&mut self) -> u8 {
        self.array::<1>()[0]
    }

    /// Returns the next 2 bytes.
    pub fn u16(&mut self) -> u16 {
        u16::from_be_bytes(self.array())
    }

    /// Returns the next 4 bytes.
    pub fn u32(&mut self) -> u32 {
        u32::from_be_bytes(self.array())
    }

    /// Returns the next 8 bytes.
    pub fn u64(&mut self) -> u64 {
        u64::from_be_bytes(self.array())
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
        let mut datagram = Vec::new();
        put(&mut datagram, &example(), &[b"ab", b"cde"]);
        put(&mut datagram, &Head { total: 0, ..example() }, &[]);
        let (first, rest) = take(&datagram).unwrap();
        assert_eq!((first.head, first.payload), (example(), &b"abcde"[..]));
        let (second, rest) = take(rest).unwrap();
        assert_eq!((second.payload.len(), rest.len()), (0, 0));
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_found() {
        let mut datagram = Vec::new();
        put(&mut datagram, &example(), &[b"abcde"]);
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
