//! Outgoing datagrams, and the packing of frames and fragments into them.

use std::net::SocketAddr;
use std::ops::Range;

use crate::link::frame::{self, HEADER_BYTES, Head};
use crate::link::gather::{GatherBuffer, Piece, SHARED_BYTES_MIN};
use crate::link::sessions::{CIPHER_OVERHEAD_BYTES, Envelope};
use crate::prefetch;

/// The segment count that every kernel with UDP_SEGMENT accepts (UDP_MAX_SEGMENTS before Linux
/// 6.9).
pub const GSO_DATAGRAMS_MAX: usize = 64;

/// The most bytes that the kernel is asked to split into datagrams.
pub const GSO_BYTES_MAX: usize = 65_000;

/// Number of queued buffers to search for a datagram to the same peer that has room.
const LOOK_BACK: usize = 64;

/// One outgoing UDP datagram, or several that each have one equally long fragment of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Datagrams {
    /// The destination.
    pub to: SocketAddr,
    /// The bytes of all datagrams.
    pub data: GatherBuffer,
    /// The number of datagrams.
    pub count: usize,
}

impl Datagrams {
    /// Creates one datagram.
    pub fn new(to: SocketAddr, data: impl Into<GatherBuffer>) -> Self {
        Self { to, data: data.into(), count: 1 }
    }

    /// Returns the size of each datagram.
    pub fn size(&self) -> usize {
        self.data.len() / self.count
    }

    /// Encrypts each datagram with `encrypt`, which works in place and returns its header and tag.
    ///
    /// The result is contiguous. That copy costs less than three elements of a vectored write for
    /// each datagram.
    pub fn encrypt(&mut self, mut encrypt: impl FnMut(&mut [u8]) -> Envelope) {
        let size = self.size();
        let mut all = Vec::with_capacity(self.count * (size + CIPHER_OVERHEAD_BYTES));
        for frames in self.data.make_contiguous().chunks_mut(size) {
            let (head, tag) = encrypt(frames);
            all.extend_from_slice(&head);
            all.extend_from_slice(frames);
            all.extend_from_slice(&tag);
        }
        self.data = all.into();
    }

    /// Returns all datagrams as one string, as a receiver with UDP_GRO gets them.
    pub fn to_vec(&self) -> Vec<u8> {
        self.data.clone().into_vec()
    }

    /// Returns a copy of each datagram.
    pub fn split(&self) -> Vec<Vec<u8>> {
        match self.count {
            1 => vec![self.to_vec()],
            _ => self.to_vec().chunks(self.size()).map(<[u8]>::to_vec).collect(),
        }
    }
}

/// Returns how many datagrams of a size the kernel accepts in one buffer, even if encrypted.
pub fn segments_max(size: usize) -> usize {
    (GSO_BYTES_MAX / (size + CIPHER_OVERHEAD_BYTES)).clamp(1, GSO_DATAGRAMS_MAX)
}

/// A message that is longer than a datagram.
#[derive(Debug)]
pub struct FragmentedMessage {
    /// The destination.
    pub to: SocketAddr,
    /// The header of its first fragment.
    pub head: Head,
    /// The length of each frame except the last.
    pub datagram_size: usize,
    /// The body.
    pub body: GatherBuffer,
}

impl FragmentedMessage {
    /// Divides a body into fragments, and sets their number and its length in the header.
    pub fn new(to: SocketAddr, head: &Head, body: GatherBuffer, datagram_size: usize) -> Self {
        assert!(!body.is_empty());
        let fragments = body.len().div_ceil(datagram_size - HEADER_BYTES) as u16;
        let head = Head { fragment: 0, fragments, total: body.len() as u32, ..*head };
        Self { to, head, datagram_size, body }
    }

    /// Returns true if this message has the kind, and the request id, epoch and offset of `about`.
    pub fn matches(&self, kind: u8, about: &Head) -> bool {
        let own = &self.head;
        (own.offset, own.request, own.epoch, own.kind)
            == (about.offset, about.request, about.epoch, kind)
    }

    /// Returns the length of a fragment's frame.
    pub fn frame_size(&self, number: usize) -> usize {
        let remaining = self.body.len() - number * (self.datagram_size - HEADER_BYTES);
        self.datagram_size.min(HEADER_BYTES + remaining)
    }
}

/// The datagrams that wait to be sent. The frames to each peer stay in order.
#[derive(Debug, Default)]
pub struct DatagramQueue {
    /// The datagrams.
    pub queued: Vec<Datagrams>,
    /// Total frames queued.
    pub frames: u64,
    /// How many of those frames were retransmissions.
    pub retransmits: u64,
}

impl DatagramQueue {
    /// Queues a frame. It joins the peer's last datagram if that stays within `limit` bytes.
    pub fn put<'a>(
        &mut self,
        to: SocketAddr,
        limit: usize,
        head: &Head,
        parts: &[impl Into<Piece<'a>> + Copy],
    ) {
        self.frames += 1;
        let length: usize = parts.iter().map(|part| (*part).into().len()).sum();
        match self.queued.iter_mut().rev().take(LOOK_BACK).find(|each| each.to == to) {
            Some(last) if last.count == 1 && last.data.len() + HEADER_BYTES + length <= limit => {
                frame::put(&mut last.data, head, parts);
            }
            _ => {
                let mut data = GatherBuffer::default();
                frame::put(&mut data, head, parts);
                self.queued.push(Datagrams::new(to, data));
            }
        }
    }

    /// Queues consecutive fragments of a message, in as few buffers as the kernel accepts.
    pub fn put_fragments(&mut self, message: &FragmentedMessage, numbers: Range<usize>) {
        let (to, size) = (message.to, message.datagram_size);
        let chunk = size - HEADER_BYTES;
        let head = |number| Head { fragment: number as u16, ..message.head };
        let mut reader = PieceReader::new(message.body.pieces());
        reader.read(numbers.start * chunk);
        let full_end = numbers.end.min(message.body.len() / chunk);
        for first in (numbers.start..full_end).step_by(segments_max(size)) {
            let count = segments_max(size).min(full_end - first);
            let copied_size = if chunk < SHARED_BYTES_MIN { size } else { HEADER_BYTES };
            let mut data = GatherBuffer::from(Vec::with_capacity(count * copied_size));
            for number in first..first + count {
                let payload = reader.read(chunk);
                // A cached entry is rarely in the CPU's cache.
                payload.last().inspect(|piece| prefetch::after(piece));
                frame::put(&mut data, &head(number), payload);
            }
            self.frames += count as u64;
            self.queued.push(Datagrams { count, ..Datagrams::new(to, data) });
        }
        if full_end < numbers.end {
            self.put(to, size, &head(full_end), reader.read(message.body.len() % chunk));
        }
    }
}

/// Reads consecutive ranges of a string that consists of pieces.
struct PieceReader<'a, I> {
    pieces: I,
    current: Piece<'a>,
    range: Vec<Piece<'a>>,
}

impl<'a, I: Iterator<Item = Piece<'a>>> PieceReader<'a, I> {
    fn new(pieces: I) -> Self {
        Self { pieces, current: Piece::default(), range: Vec::new() }
    }

    /// Returns the pieces of the next `length` bytes, which must exist.
    fn read(&mut self, mut length: usize) -> &[Piece<'a>] {
        self.range.clear();
        loop {
            if let Some((front, rest)) = self.current.split_at(length) {
                self.range.push(front);
                self.current = rest;
                return &self.range;
            }
            self.range.push(self.current);
            length -= self.current.len();
            self.current = self.pieces.next().expect("the range is within the string");
        }
    }
}
