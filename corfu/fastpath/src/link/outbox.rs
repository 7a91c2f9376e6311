//! Packs outgoing messages into datagrams. Mirrors `corfu/link/outbox.py`.

use std::collections::VecDeque;
use std::net::SocketAddr;

use crate::link::data_messages::BURST_BYTES_MAX;
use crate::link::frame::{self, HEADER_BYTES, Head};
use crate::link::gaps::Gaps;
use crate::link::gather::{GatherBuffer, Piece};
use crate::link::path_sizes::PathSizes;
use crate::link::proven::ProvenAddresses;
use crate::link::reply_routes::ReplyRoutes;
use crate::link::sessions::Envelope;

/// Number of queued datagrams to search for one to the same peer that has room.
const LOOK_BACK: usize = 64;

/// Maximum bytes of recent multi-fragment bursts to retain. Lost fragments are retransmitted when
/// the receiver reports them, which avoids waiting for the whole message to be resent.
const RETAINED_BYTES_MAX: usize = 4 << 20;

/// A sent burst. In total, as many fragments may be retransmitted as it has.
#[derive(Debug)]
struct RetainedBurst {
    to: SocketAddr,
    head: Head,
    body: GatherBuffer,
    retransmits_left: u16,
}

/// An outgoing UDP datagram.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Datagram {
    /// The destination.
    pub to: SocketAddr,
    /// One or more frames.
    pub data: GatherBuffer,
    /// The cipher header and tag, once the frames are encrypted.
    pub envelope: Option<Envelope>,
}

impl Datagram {
    /// Creates an unencrypted datagram.
    pub fn new(to: SocketAddr, data: impl Into<GatherBuffer>) -> Self {
        Self { to, data: data.into(), envelope: None }
    }

    /// Returns the non-empty parts of the datagram in wire order.
    pub fn parts(&self) -> impl Iterator<Item = Piece<'_>> {
        let head = self.envelope.iter().map(|(head, _)| head[..].into());
        let tag = self.envelope.iter().map(|(_, tag)| tag[..].into());
        head.chain(self.data.pieces()).chain(tag)
    }

    /// Returns the size on the wire.
    pub fn size(&self) -> usize {
        self.data.len() + self.envelope.as_ref().map_or(0, |(head, tag)| head.len() + tag.len())
    }

    /// Returns the datagram as a contiguous string.
    pub fn to_vec(&self) -> Vec<u8> {
        let mut all = Vec::with_capacity(self.size());
        self.parts().for_each(|part| all.extend_from_slice(&part));
        all
    }
}

/// The queue of outgoing datagrams. It preserves the order of messages to each peer.
#[derive(Debug)]
pub struct Outbox {
    /// The cluster id to put in every frame.
    pub cluster: [u8; 8],
    /// Total frames queued.
    pub frames: u64,
    /// How many of those frames were retransmissions.
    pub retransmits: u64,
    /// Total datagrams taken from the queue.
    pub datagrams: u64,
    /// Bytes of those datagrams.
    pub bytes: u64,
    /// The addresses that may receive long replies.
    pub proven: ProvenAddresses,
    /// The addresses of clients behind NAT.
    pub reply_routes: ReplyRoutes,
    /// The datagram size for each peer.
    pub sizes: PathSizes,
    queued: Vec<Datagram>,
    retained: VecDeque<RetainedBurst>,
    retained_bytes: usize,
}

impl Outbox {
    /// Creates an empty outbox.
    pub fn new(cluster: [u8; 8], datagram_bytes_max: usize) -> Self {
        assert!(datagram_bytes_max > HEADER_BYTES);
        Self {
            cluster,
            frames: 0,
            retransmits: 0,
            datagrams: 0,
            bytes: 0,
            proven: ProvenAddresses::default(),
            reply_routes: ReplyRoutes::default(),
            sizes: PathSizes::new(datagram_bytes_max),
            queued: Vec::new(),
            retained: VecDeque::new(),
            retained_bytes: 0,
        }
    }

    /// Reduces the size of datagrams to a peer, or with None restores the configured size.
    pub fn set_path_size(&mut self, to: SocketAddr, size: Option<usize>) {
        assert!(size.is_none_or(|size| size > HEADER_BYTES));
        match size {
            Some(size) => self.sizes.reduced.insert(to, size),
            None => self.sizes.reduced.remove(&to),
        };
        // The fragment numbers of these bursts refer to the previous size.
        self.retained.retain(|burst| burst.to != to);
        self.retained_bytes = self.retained.iter().map(|burst| burst.body.len()).sum();
    }

    /// Queues a message, fragmented if it exceeds one datagram. Only the kind, request id, epoch
    /// and offset of `head` are used.
    pub fn send(&mut self, to: SocketAddr, head: &Head, parts: &[&[u8]]) {
        self.send_pieces(to, head, parts);
    }

    /// Like `send`. Long pieces that have an owner are not copied.
    pub fn send_pieces<'a>(
        &mut self,
        to: SocketAddr,
        head: &Head,
        parts: &[impl Into<Piece<'a>> + Copy],
    ) {
        let to = self.reply_routes.destination(to, head);
        let pieces = parts.iter().map(|part| (*part).into());
        let total: usize = pieces.clone().map(|piece| piece.len()).sum();
        let mut head = Head {
            total: total as u32,
            cluster: self.cluster,
            flags: 0,
            fragment: 0,
            fragments: 1,
            ..*head
        };
        let limit = self.sizes.limit(to);
        if HEADER_BYTES + total <= limit {
            self.put(to, &head, parts, total);
            return;
        }
        head.fragments = total.div_ceil(limit - HEADER_BYTES) as u16;
        self.put_fragments(to, head, pieces.clone(), |_| true);
        // On loopback only a full socket buffer causes loss, and a long burst is then resent as a
        // transfer. Retaining it would only delay the reuse of its memory.
        if total > BURST_BYTES_MAX && to.ip().is_loopback() {
            return;
        }
        let mut body = GatherBuffer::default();
        pieces.for_each(|piece| body.push(piece));
        self.retained_bytes += total;
        self.retained.push_back(RetainedBurst { to, head, body, retransmits_left: head.fragments });
        while self.retained_bytes > RETAINED_BYTES_MAX {
            self.retained_bytes -= self.retained.pop_front().map_or(0, |oldest| oldest.body.len());
        }
    }

    /// Retransmits the missing fragments of the burst with the request id, epoch and offset of
    /// `about`. Returns the bytes queued, or None if the burst is not retained.
    pub fn send_missing(&mut self, to: SocketAddr, about: &Head, gaps: &Gaps) -> Option<usize> {
        let matches = |retained: &RetainedBurst| {
            let Head { kind, request, epoch, offset, .. } = retained.head;
            let named = (gaps.kind, about.request, about.epoch, about.offset);
            retained.to == to && (kind, request, epoch, offset) == named
        };
        let at = self.retained.iter().rposition(matches)?;
        let (head, retransmits_left) = (self.retained[at].head, self.retained[at].retransmits_left);
        let body = std::mem::take(&mut self.retained[at].body);
        let missing = gaps.missing.iter().filter(|number| **number < head.fragments);
        let missing: Vec<u16> = missing.take(retransmits_left.into()).copied().collect();
        let is_missing = |number| missing.binary_search(&number).is_ok();
        let size = self.put_fragments(to, head, body.pieces(), is_missing);
        self.retained[at].retransmits_left -= missing.len() as u16;
        self.retransmits += missing.len() as u64;
        self.retained[at].body = body;
        Some(size)
    }

    /// Removes and returns the queued datagrams.
    pub fn take(&mut self) -> Vec<Datagram> {
        self.datagrams += self.queued.len() as u64;
        self.bytes += self.size() as u64;
        for datagram in &self.queued {
            self.sizes.record(datagram.to, &datagram.data);
        }
        std::mem::take(&mut self.queued)
    }

    /// Returns the number of queued bytes.
    pub fn size(&self) -> usize {
        self.queued.iter().map(|datagram| datagram.data.len()).sum()
    }

    /// Returns true if nothing is queued.
    pub fn is_empty(&self) -> bool {
        self.queued.is_empty()
    }

    /// Queues the fragments of a body that `is_wanted` selects. Returns the size of their frames.
    fn put_fragments<'a>(
        &mut self,
        to: SocketAddr,
        head: Head,
        body: impl Iterator<Item = Piece<'a>>,
        is_wanted: impl Fn(u16) -> bool,
    ) -> usize {
        let chunk = self.sizes.limit(to) - HEADER_BYTES;
        let (mut fragment, mut size) = (0, 0);
        let mut put = |slices: &[Piece<'a>], length| {
            if is_wanted(fragment) {
                self.put(to, &Head { fragment, ..head }, slices, length);
                size += HEADER_BYTES + length;
            }
            fragment += 1;
        };
        let (mut slices, mut length) = (Vec::new(), 0);
        for mut piece in body {
            while let Some((slice, rest)) = piece.split_at(chunk - length) {
                slices.push(slice);
                put(&slices, chunk);
                slices.clear();
                (piece, length) = (rest, 0);
            }
            slices.push(piece);
            length += piece.len();
        }
        if length > 0 {
            put(&slices, length);
        }
        size
    }

    fn put<'a>(
        &mut self,
        to: SocketAddr,
        head: &Head,
        parts: &[impl Into<Piece<'a>> + Copy],
        length: usize,
    ) {
        self.frames += 1;
        let last = self.queued.iter_mut().rev().take(LOOK_BACK).find(|datagram| datagram.to == to);
        match last {
            Some(last) if last.data.len() + HEADER_BYTES + length <= self.sizes.limit(to) => {
                frame::put(&mut last.data, head, parts);
            }
            _ => {
                let mut data = GatherBuffer::default();
                frame::put(&mut data, head, parts);
                self.queued.push(Datagram::new(to, data));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    #[test]
    fn short_messages_to_one_peer_share_a_datagram_in_order() {
        let mut outbox = Outbox::new([1; 8], 400);
        for (port, text) in [(1, "a"), (2, "b"), (1, "c")] {
            outbox.send(peer(port), &Head::default(), &[text.as_bytes()]);
        }
        let datagrams = outbox.take();
        assert_eq!(datagrams.iter().map(|each| each.to.port()).collect::<Vec<_>>(), [1, 2]);
        let datagram = datagrams[0].to_vec();
        let (first, rest) = frame::take(&datagram).unwrap();
        let (second, _) = frame::take(rest).unwrap();
        assert_eq!((first.payload, second.payload), (&b"a"[..], &b"c"[..]));
        assert!(outbox.is_empty());
    }

    #[test]
    fn long_message_is_split_into_fragments_of_equal_length() {
        let mut outbox = Outbox::new([1; 8], HEADER_BYTES + 10);
        outbox.send(peer(1), &Head::default(), &[&[5; 12], &[6; 11]]);
        let datagrams: Vec<_> = outbox.take().iter().map(Datagram::to_vec).collect();
        let frames: Vec<_> = datagrams.iter().map(|each| frame::take(each).unwrap().0).collect();
        let lengths: Vec<_> = frames.iter().map(|each| each.payload.len()).collect();
        assert_eq!(lengths, [10, 10, 3]);
        let places: Vec<_> = frames
            .iter()
            .map(|each| (each.head.fragment, each.head.fragments, each.head.total))
            .collect();
        assert_eq!(places, [(0, 3, 23), (1, 3, 23), (2, 3, 23)]);
    }

    #[test]
    fn missing_fragments_are_retransmitted_up_to_a_limit() {
        let mut outbox = Outbox::new([1; 8], HEADER_BYTES + 10);
        let head = Head { kind: 1, offset: 5, ..Head::default() };
        outbox.send(peer(1), &head, &[&[5; 23]]);
        let first = outbox.take();
        let gaps = Gaps { kind: 1, missing: vec![0, 2, 7] };
        assert_eq!(outbox.send_missing(peer(2), &head, &gaps), None);
        assert_eq!(outbox.send_missing(peer(1), &Head { offset: 6, ..head }, &gaps), None);
        let sizes = [2 * HEADER_BYTES + 13, HEADER_BYTES + 10, 0];
        for size in sizes {
            assert_eq!(outbox.send_missing(peer(1), &head, &gaps), Some(size));
        }
        assert_eq!(outbox.retransmits, 3);
        let retransmits = outbox.take();
        assert_eq!(retransmits, [&first[0], &first[2], &first[0]].map(Clone::clone));
    }

    #[test]
    fn shared_pieces_make_the_same_datagrams_as_copied_ones() {
        let long = bytes::Bytes::from((0..50_001).map(|n| (n % 251) as u8).collect::<Vec<_>>());
        let gaps = Gaps { kind: 0, missing: vec![0, 2] };
        for datagram_bytes_max in [1200, 9000, 20_000, 65_000] {
            let sent = |long: Piece<'_>| {
                let mut outbox = Outbox::new([1; 8], datagram_bytes_max);
                outbox.send_pieces(peer(1), &Head::default(), &[b"ab"[..].into(), long]);
                outbox.send_missing(peer(1), &Head::default(), &gaps);
                outbox.send(peer(1), &Head::default(), &[b"next"]);
                outbox.take().iter().map(Datagram::to_vec).collect::<Vec<_>>()
            };
            assert_eq!(sent((&long).into()), sent(long[..].into()));
        }
    }

    #[test]
    fn newest_bursts_are_kept() {
        let mut outbox = Outbox::new([1; 8], 1200);
        let gaps = Gaps { kind: 0, missing: vec![0] };
        for offset in 0..70 {
            outbox.send(peer(1), &Head { offset, ..Head::default() }, &[&[0; 64 << 10]]);
        }
        let found =
            |offset| outbox.send_missing(peer(1), &Head { offset, ..Head::default() }, &gaps);
        assert_eq!([5, 6, 69].map(found).map(|size| size.is_some()), [false, true, true]);
    }

    #[test]
    fn fragments_are_the_same_wherever_the_parts_end() {
        let sent = |parts: &[&[u8]]| {
            let mut outbox = Outbox::new([0; 8], HEADER_BYTES + 4);
            outbox.send(SocketAddr::from(([127, 0, 0, 1], 1)), &Head::default(), parts);
            let payload = |each: &Datagram| frame::take(&each.to_vec()).unwrap().0.payload.to_vec();
            outbox.take().iter().map(payload).collect::<Vec<_>>()
        };
        for body in [&b"abcdefghijkl"[..], b"abcdefghijklm"] {
            for cut in 0..=body.len() {
                let parts = [&body[..cut], &[], &body[cut..]];
                assert_eq!(sent(&parts), body.chunks(4).collect::<Vec<_>>());
            }
        }
    }
}
