//! Sends each message as a frame, a burst or a transfer. Mirrors `corfu/link/outbox.py`.

use std::collections::{HashSet, VecDeque};
use std::net::SocketAddr;

use crate::link::control::{FRAGMENT_ACK, FragmentAck, control_head};
use crate::link::datagrams::{DatagramQueue, Datagrams, FragmentedMessage};
use crate::link::frame::{HEADER_BYTES, Head, Request};
use crate::link::gather::{GatherBuffer, Piece};
use crate::link::path_sizes::PathSizes;
use crate::link::proven::ProvenAddresses;
use crate::link::reply_routes::ReplyRoutes;
use crate::link::transfers::Transfers;

/// Maximum size of a message that is sent as one unacknowledged burst of fragments. Larger ones are
/// sent as transfers.
pub const BURST_BYTES_MAX: usize = 64 << 10;

/// Maximum bytes of recent multi-fragment bursts to retain. Lost fragments are retransmitted when
/// the receiver reports them, which avoids waiting for the whole message to be resent.
const RETAINED_BYTES_MAX: usize = 4 << 20;

/// The size from which a part of a reply is sent and received on its own.
pub const LARGE_PART_BYTES: usize = BURST_BYTES_MAX / 2;

/// Identifies a message by its destination, kind, request id, epoch and offset.
type MessageKey = (SocketAddr, u8, Request, u64, u64);

fn key_of(FragmentedMessage { to, head, .. }: &FragmentedMessage) -> MessageKey {
    (*to, head.kind, head.request, head.epoch, head.offset)
}

/// A sent burst. In total, as many fragments may be retransmitted as it has.
#[derive(Debug)]
struct RetainedBurst {
    message: FragmentedMessage,
    retransmits_left: usize,
}

/// The outgoing messages. Those to one peer stay in order, except that transfers may be overtaken.
#[derive(Debug)]
pub struct Outbox {
    /// The cluster id to put in every frame.
    pub cluster: [u8; 8],
    /// The datagrams that are ready to be sent.
    pub queue: DatagramQueue,
    /// The messages whose fragments are acknowledged.
    pub transfers: Transfers,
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
    retained: VecDeque<RetainedBurst>,
    retained_keys: HashSet<MessageKey>,
    retained_bytes: usize,
    /// The parts of replies that have no frames yet, in order.
    replies: VecDeque<(SocketAddr, Head, GatherBuffer)>,
}

impl Outbox {
    /// Creates an empty outbox.
    pub fn new(cluster: [u8; 8], datagram_bytes_max: usize) -> Self {
        assert!(datagram_bytes_max > HEADER_BYTES);
        Self {
            cluster,
            queue: DatagramQueue::default(),
            transfers: Transfers::default(),
            datagrams: 0,
            bytes: 0,
            proven: ProvenAddresses::default(),
            reply_routes: ReplyRoutes::default(),
            sizes: PathSizes::new(datagram_bytes_max),
            retained: VecDeque::new(),
            retained_keys: HashSet::new(),
            retained_bytes: 0,
            replies: VecDeque::new(),
        }
    }

    /// Sets the size of datagrams to a peer, or with None restores the configured size.
    pub fn set_path_size(&mut self, to: SocketAddr, size: Option<usize>, now: f64) {
        assert!(size.is_none_or(|size| size > HEADER_BYTES));
        match size {
            Some(size) => self.sizes.limits.insert(to, size),
            None => self.sizes.limits.remove(&to),
        };
        // The fragment numbers of these bursts refer to the previous size.
        self.retained.retain(|burst| burst.message.to != to);
        self.retained_keys.retain(|(own, ..)| *own != to);
        self.retained_bytes = self.retained.iter().map(|burst| burst.message.body.len()).sum();
        self.transfers.limit_size(to, self.sizes.limit(to), now);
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
        let head = Head {
            total: total as u32,
            cluster: self.cluster,
            flags: 0,
            fragment: 0,
            fragments: 1,
            ..*head
        };
        let limit = self.sizes.limit(to);
        if self.transfers.needs_flow_control(to, head.kind, total) {
            return self.transfers.put(self.fragment(to, &head, pieces));
        }
        if HEADER_BYTES + total <= limit {
            return self.queue.put(to, limit, &head, parts);
        }
        let mut message = self.fragment(to, &head, pieces);
        // Rule `repeated-burst-is-transfer`.
        if total > BURST_BYTES_MAX || !self.retained_keys.insert(key_of(&message)) {
            return self.transfers.put(message);
        }
        message.datagram_size = HEADER_BYTES + self.sizes.burst_fragment_bytes(to, total);
        let fragments = message.head.fragments.into();
        self.queue.put_fragments(&message, 0..fragments);
        self.retained_bytes += total;
        self.retained.push_back(RetainedBurst { message, retransmits_left: fragments });
        while self.retained_bytes > RETAINED_BYTES_MAX
            && let Some(oldest) = self.retained.pop_front()
        {
            self.retained_keys.remove(&key_of(&oldest.message));
            self.retained_bytes -= oldest.message.body.len();
        }
    }

    /// Like `send_pieces`, for a part of a reply. Large parts wait for `resume_replies`, so that
    /// the frames of each are sent while they are in the CPU's cache.
    pub fn send_part(&mut self, to: SocketAddr, head: &Head, pieces: &[Piece<'_>]) {
        let size: usize = pieces.iter().map(|piece| piece.len()).sum();
        if self.replies.is_empty() && size < LARGE_PART_BYTES {
            self.send_pieces(to, head, pieces);
        } else {
            self.replies.push_back((to, *head, pieces.iter().copied().collect()));
        }
    }

    /// Queues the waiting parts of replies, up to the first large one.
    pub fn resume_replies(&mut self) {
        while let Some((to, head, body)) = self.replies.pop_front() {
            self.send_pieces(to, &head, &body.pieces().collect::<Vec<_>>());
            if body.len() >= LARGE_PART_BYTES {
                return;
            }
        }
    }

    /// Returns true if parts of replies or fragments of transfers may be ready to be queued.
    pub fn has_more(&self) -> bool {
        !self.replies.is_empty() || self.transfers.is_ready()
    }

    /// Divides a message into at least two fragments for the path to a peer.
    pub fn fragment<'a>(
        &self,
        to: SocketAddr,
        head: &Head,
        pieces: impl Iterator<Item = Piece<'a>>,
    ) -> FragmentedMessage {
        let head = Head { cluster: self.cluster, ..*head };
        let (body, limit): (GatherBuffer, _) = (pieces.collect(), self.sizes.limit(to));
        let fits = HEADER_BYTES + body.len() <= limit;
        let size = if fits { HEADER_BYTES + body.len().div_ceil(2) } else { limit };
        FragmentedMessage::new(to, &head, body, size)
    }

    /// Queues an ack of the message with the flags, request id, epoch and offset of `about`.
    pub fn send_ack(&mut self, to: SocketAddr, about: &Head, ack: &FragmentAck) {
        let payload = ack.encode();
        let head = Head { cluster: self.cluster, ..control_head(FRAGMENT_ACK, about, &payload) };
        self.queue.put(to, self.sizes.limit(to), &head, &[&payload[..]]);
    }

    /// Retransmits the missing fragments of the burst with the request id, epoch and offset of
    /// `about`. Returns the bytes queued, or None if the burst is not retained.
    pub fn send_missing(
        &mut self,
        to: SocketAddr,
        about: &Head,
        ack: &FragmentAck,
    ) -> Option<usize> {
        let mut newest_first = self.retained.iter_mut().rev();
        let RetainedBurst { message, retransmits_left } = newest_first
            .find(|burst| burst.message.to == to && burst.message.matches(ack.kind, about))?;
        let missing = ack.missing().filter(|number| *number < message.head.fragments.into());
        let mut size = 0;
        for number in missing.take(*retransmits_left) {
            self.queue.put_fragments(message, number..number + 1);
            self.queue.retransmits += 1;
            *retransmits_left -= 1;
            size += message.frame_size(number);
        }
        Some(size)
    }

    /// Removes and returns the queued datagrams.
    pub fn take(&mut self) -> Vec<Datagrams> {
        for datagrams in &self.queue.queued {
            self.datagrams += datagrams.count as u64;
            self.bytes += datagrams.data.len() as u64;
            self.sizes.record(datagrams);
        }
        std::mem::take(&mut self.queue.queued)
    }

    /// Returns true if more than one burst may be ready to be sent.
    pub fn is_large(&self) -> bool {
        let sizes = self.queue.queued.iter().map(|datagrams| datagrams.data.len());
        self.has_more() || sizes.sum::<usize>() > BURST_BYTES_MAX
    }

    /// Returns true if no datagram is queued.
    pub fn is_empty(&self) -> bool {
        self.queue.queued.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::link::frame;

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
        let datagrams: Vec<_> = outbox.take().iter().flat_map(Datagrams::split).collect();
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
        let first: Vec<_> = outbox.take().iter().flat_map(Datagrams::split).collect();
        let gaps = FragmentAck::partial(1, &[false, true, false, true, false], 0);
        assert_eq!(outbox.send_missing(peer(2), &head, &gaps), None);
        assert_eq!(outbox.send_missing(peer(1), &Head { offset: 6, ..head }, &gaps), None);
        let sizes = [2 * HEADER_BYTES + 13, HEADER_BYTES + 10, 0];
        for size in sizes {
            assert_eq!(outbox.send_missing(peer(1), &head, &gaps), Some(size));
        }
        assert_eq!(outbox.queue.retransmits, 3);
        let retransmits: Vec<_> = outbox.take().iter().flat_map(Datagrams::split).collect();
        assert_eq!(retransmits, [&first[0], &first[2], &first[0]].map(Clone::clone));
    }

    #[test]
    fn shared_pieces_make_the_same_datagrams_as_copied_ones() {
        let long = bytes::Bytes::from((0..50_001).map(|n| (n % 251) as u8).collect::<Vec<_>>());
        let gaps = FragmentAck::partial(0, &[false, true, false], 0);
        for datagram_bytes_max in [1200, 9000, 20_000, 65_000] {
            let sent = |long: Piece<'_>| {
                let mut outbox = Outbox::new([1; 8], datagram_bytes_max);
                outbox.send_pieces(peer(1), &Head::default(), &[b"ab"[..].into(), long]);
                outbox.send_missing(peer(1), &Head::default(), &gaps);
                outbox.send(peer(1), &Head::default(), &[b"next"]);
                outbox.take().iter().flat_map(Datagrams::split).collect::<Vec<_>>()
            };
            assert_eq!(sent((&long).into()), sent(long[..].into()));
        }
    }

    #[test]
    fn newest_bursts_are_kept() {
        let mut outbox = Outbox::new([1; 8], 1200);
        let gaps = FragmentAck::partial(0, &[false], 0);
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
            let payload = |each: Vec<u8>| frame::take(&each).unwrap().0.payload.to_vec();
            outbox.take().iter().flat_map(Datagrams::split).map(payload).collect::<Vec<_>>()
        };
        for body in [&b"abcdefghijkl"[..], b"abcdefghijklm"] {
            for cut in 0..=body.len() {
                let parts = [&body[..cut], &[], &body[cut..]];
                assert_eq!(sent(&parts), body.chunks(4).collect::<Vec<_>>());
            }
        }
    }
}
