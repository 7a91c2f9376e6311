//! The receive path: decrypts datagrams, splits them into frames, reassembles fragments and
//! dispatches messages to a fast-path handler.
//!
//! Messages are processed in arrival order. A message that the handler declines is returned to the
//! caller, and processing pauses until the caller asks for the next one.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::ops::Range;

use bytes::{Bytes, BytesMut};

use crate::link::cipher::DatagramCipher;
use crate::link::control::{
    AckState, FRAGMENT_ACK, FRAGMENT_PROBE, FragmentAck, decode_probe, is_link_kind, is_transfer,
};
use crate::link::data_messages::FILL;
use crate::link::datagrams::Datagrams;
use crate::link::frame::{self, Frame, Head, Request};
use crate::link::handler::{FastPathHandler, Message};
use crate::link::outbox::Outbox;
use crate::link::reassembly::Reassembler;
use crate::shared::Shared;

/// Maximum number of items in `Endpoint::reply_progress`.
const REPLY_SENDERS_MAX: usize = 4096;

/// Maximum number of receive buffers kept for reuse.
const SPARE_MAX: usize = 64;

/// Size of a receive buffer. It fits any datagram, or several that the kernel has coalesced.
pub const BUFFER_BYTES: usize = 65_536;

/// A handler may keep the receive buffer of a body of at least this size, instead of a copy.
const KEPT_BYTES_MIN: usize = BUFFER_BYTES / 8 * 7;

/// The socket is no longer checked after this many messages or buffers of fragments, so that timers
/// are not starved. A reply of 1 MiB has about 18.
pub const PARTS_MAX: usize = 20;

/// A streak of requests ends after this long without one.
pub const STREAK_GAP_S_MAX: f64 = 0.2;

/// The requests that the handler has accepted in a row. Control messages do not interrupt them.
#[derive(Default)]
struct Streak {
    length: u32,
    last_at: f64,
}

impl Streak {
    fn length_at(&self, now: f64) -> u32 {
        if now - self.last_at < STREAK_GAP_S_MAX { self.length } else { 0 }
    }
}

/// A received buffer, and the frames in it that have not been processed.
struct Received {
    data: Bytes,
    remaining: Range<usize>,
    sender: SocketAddr,
}

/// Frames that the fast path did not handle and that Python must process.
#[derive(Debug, PartialEq, Eq)]
pub struct Unhandled {
    /// One or more frames as received, or the remainder of a datagram from an invalid frame on. For
    /// a reassembled message, only its body.
    data: Bytes,
    /// The header of the last frame, if this is one complete and verified message.
    pub head: Option<Head>,
    /// The sender's address.
    pub sender: SocketAddr,
    /// True for an `Entries` message whose entries are known to match their digests.
    pub has_verified_entries: bool,
}

impl Unhandled {
    fn new(data: Bytes, head: Option<Head>, sender: SocketAddr) -> Self {
        Self { data, head, sender, has_verified_entries: false }
    }

    /// Returns the header and body if this is one complete message.
    pub fn message(&self) -> Option<(Head, Bytes)> {
        let start = |head: Head| if head.fragments > 1 { 0 } else { frame::HEADER_BYTES };
        self.head.map(|head| (head, self.data.slice(start(head)..)))
    }

    /// Returns the frames. A reassembled body is encoded as a single frame.
    pub fn frames(&self) -> Cow<'_, [u8]> {
        match self.head.filter(|head| head.fragments > 1) {
            Some(head) => single_frame(&head, &self.data).into(),
            None => Cow::from(&self.data[..]),
        }
    }
}

/// Traffic counters of the fast path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// All datagrams received.
    pub datagrams: u64,
    /// Bytes of those datagrams.
    pub bytes: u64,
    /// Frames consumed without Python.
    pub frames: u64,
    /// Messages that the handler has handled.
    pub messages: u64,
}

/// The fast path of one socket: its received datagrams and its outgoing messages.
pub struct Endpoint {
    /// The cluster id. While it is None, all frames go to Python.
    pub cluster: Option<[u8; 8]>,
    /// Messages waiting to be sent.
    pub outbox: Outbox,
    /// Traffic counters.
    pub counters: Counters,
    /// Partly received messages.
    pub reassembler: Reassembler,
    /// Decrypts all received datagrams; None if this process has no key.
    pub cipher: Option<Shared<DatagramCipher>>,
    /// Set by a large buffer whose last fragment leaves a message incomplete. The caller clears it.
    pub expects_fragments: bool,
    /// The request and time of the latest fragment of a reply, by sender and by whether it belongs
    /// to a transfer. The caller clears it.
    pub reply_progress: BTreeMap<(SocketAddr, bool), (Request, f64)>,
    /// What a data-path thread has left to Python. It precedes all that `next` returns.
    pub declined: VecDeque<Unhandled>,
    streak: Streak,
    inbox: VecDeque<(BytesMut, SocketAddr)>,
    current: Option<Received>,
    /// The ranges of decrypted frames that remain in the `current` buffer.
    decrypted: VecDeque<Range<usize>>,
    spare: Vec<BytesMut>,
}

impl Endpoint {
    /// Creates an endpoint with empty queues.
    pub fn new(
        cluster: Option<[u8; 8]>,
        datagram_bytes_max: usize,
        reassembler: Reassembler,
    ) -> Self {
        Self {
            cluster,
            outbox: Outbox::new(cluster.unwrap_or_default(), datagram_bytes_max),
            counters: Counters::default(),
            reassembler,
            cipher: None,
            expects_fragments: false,
            reply_progress: BTreeMap::new(),
            declined: VecDeque::new(),
            streak: Streak::default(),
            inbox: VecDeque::new(),
            current: None,
            decrypted: VecDeque::new(),
            spare: Vec::new(),
        }
    }

    /// Queues a copy of a received datagram for `next`.
    pub fn receive(&mut self, datagram: &[u8], sender: SocketAddr) {
        let mut data = self.buffer();
        data.extend_from_slice(&datagram[..datagram.len().min(BUFFER_BYTES)]);
        self.receive_buffer(data, sender);
    }

    /// Returns an empty buffer to receive into, with a capacity of `BUFFER_BYTES`.
    pub fn buffer(&mut self) -> BytesMut {
        self.spare.pop().unwrap_or_else(|| BytesMut::with_capacity(BUFFER_BYTES))
    }

    /// Queues a buffer that holds a received datagram.
    pub fn receive_buffer(&mut self, data: BytesMut, sender: SocketAddr) {
        self.counters.datagrams += 1;
        self.counters.bytes += data.len() as u64;
        self.inbox.push_back((data, sender));
    }

    /// Returns a receive buffer to the pool.
    pub fn recycle(&mut self, mut data: BytesMut) {
        if self.spare.len() < SPARE_MAX && data.capacity() == BUFFER_BYTES {
            data.clear();
            self.spare.push(data);
        }
    }

    /// Discards all queued datagrams.
    pub fn clear(&mut self) {
        self.declined.clear();
        self.inbox.clear();
        self.current = None;
        self.decrypted.clear();
    }

    /// Returns true if the socket's receive buffer is small, so that it limits the senders.
    pub fn has_small_buffer(&self) -> bool {
        self.outbox.transfers.receive_buffers.is_own_small()
    }

    /// Returns the bytes of the received buffers that `next` has not begun.
    pub fn queued_bytes(&self) -> usize {
        self.inbox.iter().map(|(data, _)| data.len()).sum()
    }

    /// Returns true if received datagrams remain for `next`.
    pub fn has_input(&self) -> bool {
        let has_frames = self.current.as_ref().is_some_and(|it| !it.remaining.is_empty());
        has_frames || !self.decrypted.is_empty() || !self.inbox.is_empty()
    }

    /// Returns the number of requests that the handler has just accepted in a row.
    pub fn streak(&self, now: f64) -> u32 {
        self.streak.length_at(now)
    }

    /// Records that a request needed Python after all.
    pub fn end_streak(&mut self) {
        self.streak.length = 0;
    }

    /// Returns true if Python has messages to handle, or a timer to set.
    pub fn has_events(&self) -> bool {
        !self.declined.is_empty()
            || self.has_cipher_events()
            || self.outbox.transfers.has_new_deadline()
    }

    /// Returns true if the cipher has events for the handshaker.
    pub fn has_cipher_events(&self) -> bool {
        self.cipher
            .as_ref()
            .is_some_and(|cipher| cipher.with(|cipher| !cipher.reports.events.is_empty()))
    }

    /// Dispatches queued messages to `handler` until one needs Python, and returns that one.
    /// Returns None when the queue is empty.
    pub fn next(
        &mut self,
        mut handler: Option<&mut dyn FastPathHandler>,
        now: f64,
    ) -> Option<Unhandled> {
        self.reassembler.expire(now);
        loop {
            let Some(received) = self.current.as_mut().filter(|it| !it.remaining.is_empty()) else {
                self.advance(now)?;
                continue;
            };
            let (data, sender) = (&received.data, received.sender);
            let remaining = &data[received.remaining.clone()];
            let frame = match frame::take(remaining) {
                Ok((frame, _)) if self.cluster == Some(frame.head.cluster) => frame,
                // A client may get a long reply before it knows the cluster id.
                Ok((frame, _)) if self.cluster.is_some() && is_early_ack(&frame.head) => frame,
                // Python diagnoses and counts the invalid frame.
                _ => {
                    received.remaining = 0..0;
                    return Some(Unhandled::new(data.slice_ref(remaining), None, sender));
                }
            };
            received.remaining.start += frame.bytes.len();
            if let Some((about, ack)) = self.reassembler.superseded(&frame.head, sender) {
                self.outbox.send_ack(sender, &about, &ack);
            }
            let Head { kind, flags, fragments, .. } = frame.head;
            if is_link_kind(kind) || flags != 0 && !(is_transfer(flags) && fragments > 1) {
                let (reassembler, out) = (&self.reassembler, &mut self.outbox);
                if handle_control(&mut handler, reassembler, &frame, sender, now, out).is_some() {
                    self.counters.frames += 1;
                    continue;
                }
                return Some(Unhandled::new(data.slice_ref(frame.bytes), None, sender));
            }
            if frame.head.fragments > 1 {
                self.counters.frames += 1;
                let body = self.reassembler.add(&frame, sender, now);
                let ends_buffer = received.remaining.is_empty() && self.decrypted.is_empty();
                if (ends_buffer || body.is_some())
                    && self.outbox.transfers.settings.reply_kinds.contains(&kind)
                    && self.reply_progress.len() < REPLY_SENDERS_MAX
                {
                    self.reply_progress.insert((sender, flags != 0), (frame.head.request, now));
                }
                self.expects_fragments = body.is_none() && data.len() >= BUFFER_BYTES / 2;
                if let Some(body) = body.map(Bytes::from) {
                    let (head, owner) = (&frame.head, Some(&body));
                    let message = Message { head, body: &body, sender, owner };
                    let (cipher, out) = (self.cipher.as_ref(), &mut self.outbox);
                    if !dispatch(&mut handler, cipher, &mut self.streak, &message, now, out) {
                        let head = Some(frame.head);
                        let has_verified_entries = self.reassembler.has_verified_entries;
                        return Some(Unhandled { data: body, head, sender, has_verified_entries });
                    }
                    self.counters.messages += 1;
                } else if let Some(ack) = self.reassembler.gaps(&frame.head) {
                    self.outbox.send_ack(sender, &frame.head, &ack);
                } else if received.remaining.is_empty() {
                    let frames = self.decrypted.iter().map(|range| &data[range.clone()]);
                    let count = self.reassembler.add_successors(&frame, sender, frames);
                    self.decrypted.drain(..count);
                    self.counters.frames += count as u64;
                } else {
                    let frames = data[received.remaining.clone()].chunks(frame.bytes.len());
                    let count = self.reassembler.add_successors(&frame, sender, frames);
                    received.remaining.start += count * frame.bytes.len();
                    self.counters.frames += count as u64;
                }
                continue;
            }
            let owner = (frame.payload.len() >= KEPT_BYTES_MIN).then_some(data);
            let message = Message { head: &frame.head, body: frame.payload, sender, owner };
            let (cipher, out) = (self.cipher.as_ref(), &mut self.outbox);
            if !dispatch(&mut handler, cipher, &mut self.streak, &message, now, out) {
                return Some(Unhandled::new(data.slice_ref(frame.bytes), Some(frame.head), sender));
            }
            self.counters.frames += 1;
            self.counters.messages += 1;
        }
    }

    /// Removes and returns the outgoing datagrams, including the acks that are due.
    pub fn take(&mut self, now: f64) -> Vec<Datagrams> {
        self.reassembler.take_acks(|to, about, ack| self.outbox.send_ack(to, about, ack));
        self.outbox.resume_replies();
        self.outbox.transfers.send(now, &mut self.outbox.queue);
        self.outbox.take()
    }

    /// Like `take`, but encrypts the datagrams if this process has a key.
    pub fn take_encrypted(&mut self, now: f64) -> Vec<Datagrams> {
        let datagrams = if self.has_more_to_send() { self.take(now) } else { self.outbox.take() };
        match self.cipher.as_ref().filter(|_| !datagrams.is_empty()) {
            Some(cipher) => cipher.with(|cipher| cipher.encrypt(datagrams, now)),
            None => datagrams,
        }
    }

    /// Returns true if `take` has acks, parts of replies or fragments of transfers to add to the outbox.
    pub fn has_more_to_send(&self) -> bool {
        self.reassembler.has_acks() || self.outbox.has_more()
    }

    /// Moves on to the next decrypted frames, or to the next buffer. Returns None if there is none.
    fn advance(&mut self, now: f64) -> Option<()> {
        if let Some(current) = &mut self.current
            && let Some(frames) = self.decrypted.pop_front()
        {
            current.remaining = frames;
            return Some(());
        }
        // This fails if a handler has kept the buffer.
        if let Some(Ok(done)) = self.current.take().map(|done| done.data.try_into_mut()) {
            self.recycle(done);
        }
        let (mut data, sender) = self.inbox.pop_front()?;
        let mut remaining = 0..data.len();
        if let Some(cipher) = &self.cipher {
            cipher.with(|cipher| cipher.decrypt(&mut data, sender, now, &mut self.decrypted));
            remaining = 0..0;
        }
        self.current = Some(Received { data: data.freeze(), remaining, sender });
        Some(())
    }
}

fn is_early_ack(head: &Head) -> bool {
    head.cluster == [0; 8] && head.kind == FRAGMENT_ACK && is_transfer(head.flags)
}

/// Handles an ack or a probe. Returns None if it concerns Python's link, or is malformed.
fn handle_control(
    handler: &mut Option<&mut dyn FastPathHandler>,
    reassembler: &Reassembler,
    Frame { head, payload, .. }: &Frame<'_>,
    sender: SocketAddr,
    now: f64,
    out: &mut Outbox,
) -> Option<()> {
    match head.kind {
        FRAGMENT_PROBE if is_transfer(head.flags) => {
            let (kind, serial) = decode_probe(payload)?;
            let ack = reassembler.answer_probe(&Head { kind, ..*head }, sender, serial);
            out.send_ack(sender, head, &ack);
        }
        FRAGMENT_ACK if is_transfer(head.flags) => {
            let ack = FragmentAck::decode(payload)?;
            let duration_s = out.transfers.on_ack(sender, head, &ack, now);
            if let (Some(handler), Some(duration_s)) = (handler, duration_s) {
                handler.transferred(&head.request, duration_s, now);
            }
        }
        FRAGMENT_ACK if head.flags == 0 => {
            let ack = FragmentAck::decode(payload)
                .filter(|ack| ack.state == AckState::Partial && ack.serial == 0)?;
            let size = out.send_missing(sender, head, &ack)?;
            if let Some(handler) = handler.as_mut().filter(|_| size > 0) {
                handler.lost(&head.request, size, now);
            }
        }
        _ => return None,
    }
    Some(())
}

fn dispatch(
    handler: &mut Option<&mut dyn FastPathHandler>,
    cipher: Option<&Shared<DatagramCipher>>,
    streak: &mut Streak,
    message: &Message<'_>,
    now: f64,
    out: &mut Outbox,
) -> bool {
    let Some(handler) = handler else { return false };
    // A `Fill` under a reader key has restricted effects, which Python enforces.
    let cipher = cipher.filter(|_| message.head.kind == FILL);
    let is_restricted = cipher.is_some_and(|it| it.with(|it| it.is_from_reader(message.head)));
    let is_accepted = !is_restricted && handler.handle(message, now, out);
    if is_accepted {
        *streak = Streak { length: streak.length_at(now).saturating_add(1), last_at: now };
    } else if handler.has_kind(message.head.kind) {
        streak.length = 0;
    }
    is_accepted
}

fn single_frame(head: &Head, body: &[u8]) -> Vec<u8> {
    frame::encode(&Head { flags: 0, fragment: 0, fragments: 1, ..*head }, &[body])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::link::frame::{HEADER_BYTES, take};
    use crate::link::sessions::derive;

    const CLUSTER: [u8; 8] = [4; 8];

    /// Echoes messages of kind 1 and declines all others.
    struct Echo;

    impl FastPathHandler for Echo {
        fn handle(&mut self, message: &Message<'_>, _now: f64, out: &mut Outbox) -> bool {
            if message.head.kind == 1 {
                out.send(message.sender, message.head, &[message.body]);
            }
            message.head.kind == 1
        }
    }

    fn peer() -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 7))
    }

    fn endpoint() -> Endpoint {
        Endpoint::new(Some(CLUSTER), 1000, Reassembler::new(10_000, 1.0))
    }

    fn sent(kinds: &[u8], datagram_bytes_max: usize, body: &[u8]) -> Vec<Vec<u8>> {
        let mut outbox = Outbox::new(CLUSTER, datagram_bytes_max);
        for kind in kinds {
            outbox.send(peer(), &Head { kind: *kind, ..Head::default() }, &[body]);
        }
        outbox.take().into_iter().flat_map(|each| each.split()).collect()
    }

    fn answered(endpoint: &mut Endpoint) -> usize {
        endpoint.outbox.take().iter().map(|each| each.data.len() / (HEADER_BYTES + 3)).sum()
    }

    #[test]
    fn handler_sees_messages_in_order_and_declined_ones_are_returned_whole() {
        let mut endpoint = endpoint();
        for datagram in sent(&[1, 2, 1, 1], 1000, b"abc") {
            endpoint.receive(&datagram, peer());
        }
        let rest = endpoint.next(Some(&mut Echo), 0.0).unwrap();
        assert_eq!(take(&rest.data).unwrap().0.head.kind, 2);
        assert_eq!(answered(&mut endpoint), 1);
        assert_eq!(endpoint.next(Some(&mut Echo), 0.0), None);
        assert_eq!(answered(&mut endpoint), 2);
        assert_eq!((endpoint.counters.datagrams, endpoint.counters.messages), (1, 3));
    }

    #[test]
    fn coalesced_encrypted_datagrams_reach_the_handler_once_except_a_readers_fill() {
        struct All;
        impl FastPathHandler for All {
            fn handle(&mut self, _: &Message<'_>, _: f64, _: &mut Outbox) -> bool {
                true
            }
        }
        let new_cipher =
            || DatagramCipher::new([1; 256], [false; 256], Box::new(|drawn| drawn.fill(3)));
        let (mut reader, mut server, mut head) = (new_cipher(), new_cipher(), Head::default());
        let [a, b, c, d, ..] = derive(&[9; 32], b"corfu key id", [&CLUSTER, &[]]);
        let name = [a, b, c, d, 1, 0, 0, 0, 7];
        server.set_server_keys(CLUSTER, &[[9; 32]], Vec::new(), true);
        reader.set_client_key(name, derive(&[9; 32], b"corfu key", [&CLUSTER, &name[4..]]));
        reader.set_route(peer(), name, server.cookie_for(peer(), 0.0), 0.0);
        head.request.client[..9].copy_from_slice(&name);
        let mut outbox = Outbox::new(CLUSTER, HEADER_BYTES + 3);
        for kind in [1, FILL, 1] {
            outbox.send(peer(), &Head { kind, ..head }, &[b"abc"]);
        }
        let encrypted = reader.encrypt(outbox.take(), 0.0);
        let joined: Vec<_> = encrypted.iter().flat_map(|each| each.to_vec()).collect();
        let mut endpoint = Endpoint { cipher: Some(Shared::new(server)), ..endpoint() };
        for datagram in [&joined, &joined, &sent(&[1], 1000, b"abc")[0]] {
            endpoint.receive(datagram, peer());
        }
        assert_eq!(endpoint.next(Some(&mut All), 0.0).unwrap().head.unwrap().kind, FILL);
        assert_eq!(endpoint.next(Some(&mut All), 0.0), None);
        assert_eq!(endpoint.counters.messages, 2);
        assert!(endpoint.has_cipher_events());
    }

    #[test]
    fn receive_buffer_is_reused_unless_a_handler_keeps_it() {
        struct BodyCollector(Vec<Bytes>);
        impl FastPathHandler for BodyCollector {
            fn handle(&mut self, message: &Message<'_>, _: f64, _: &mut Outbox) -> bool {
                self.0.push(message.keep(message.body));
                true
            }
        }
        let (mut endpoint, mut collector) = (endpoint(), BodyCollector(Vec::new()));
        let bodies = [vec![1; KEPT_BYTES_MIN - 1], vec![2; KEPT_BYTES_MIN], vec![3; 5]];
        for (body, spares) in bodies.iter().zip([1, 0, 1]) {
            endpoint.receive(&sent(&[1], 65_000, body)[0], peer());
            assert_eq!(endpoint.next(Some(&mut collector), 0.0), None);
            assert_eq!(endpoint.spare.len(), spares);
        }
        assert_eq!(collector.0, bodies);
    }

    #[test]
    fn nothing_is_lost_without_a_handler() {
        let mut endpoint = endpoint();
        let datagrams = sent(&[1, 2], 1000, b"abc");
        endpoint.receive(&datagrams[0], peer());
        let found: Vec<_> = std::iter::from_fn(|| endpoint.next(None, 0.0)).collect();
        let bytes: Vec<_> = found.into_iter().flat_map(|rest| rest.data).collect();
        assert_eq!(bytes, datagrams[0]);
    }

    #[test]
    fn joined_fragments_are_one_message() {
        let body = [9; 100];
        for (kind, remaining) in [(1, None), (2, Some(body.to_vec()))] {
            let mut endpoint = endpoint();
            for datagram in sent(&[kind], HEADER_BYTES + 30, &body) {
                endpoint.receive(&datagram, peer());
            }
            let rest = endpoint.next(Some(&mut Echo), 0.0);
            assert_eq!(
                rest.map(|rest| take(&rest.frames()).unwrap().0.payload.to_vec()),
                remaining
            );
        }
    }

    #[test]
    fn more_fragments_are_expected_only_within_a_burst_of_large_datagrams() {
        for (size, expected) in [(32_768, [true, true, false]), (1200, [false; 3])] {
            let mut endpoint = Endpoint::new(Some(CLUSTER), size, Reassembler::new(1 << 20, 1.0));
            for (datagram, expected) in sent(&[1], size, &vec![9; 2 * size]).iter().zip(expected) {
                endpoint.receive(datagram, peer());
                assert_eq!(endpoint.next(Some(&mut Echo), 0.0), None);
                assert_eq!(endpoint.expects_fragments, expected);
            }
        }
    }

    #[test]
    fn fragment_that_is_lost_is_sent_again() {
        let (body, mut sender, mut receiver) = ([9; 100], endpoint(), endpoint());
        sender.outbox = Outbox::new(CLUSTER, HEADER_BYTES + 30);
        sender.outbox.send(peer(), &Head { kind: 1, ..Head::default() }, &[&body]);
        for (number, datagram) in sender.outbox.take().iter().flat_map(Datagrams::split).enumerate()
        {
            if number != 2 {
                receiver.receive(&datagram, peer());
            }
        }
        assert_eq!(receiver.next(Some(&mut Echo), 0.0), None);
        for datagram in receiver.outbox.take() {
            sender.receive(&datagram.to_vec(), peer());
        }
        assert_eq!(sender.next(None, 0.0), None);
        for datagram in sender.outbox.take() {
            receiver.receive(&datagram.to_vec(), peer());
        }
        assert_eq!(receiver.next(Some(&mut Echo), 0.0), None);
        assert_eq!(receiver.counters.messages, 1);
    }

    #[test]
    fn damaged_and_foreign_frames_go_to_python_with_the_rest_of_the_datagram() {
        let datagram = sent(&[1, 1], 1000, b"abc").remove(0);
        let mut damaged = datagram.clone();
        damaged[HEADER_BYTES] ^= 1;
        let mut foreign = endpoint();
        foreign.cluster = Some([5; 8]);
        for (mut endpoint, sent) in [(endpoint(), damaged), (foreign, datagram)] {
            endpoint.receive(&sent, peer());
            assert_eq!(
                endpoint.next(Some(&mut Echo), 0.0).map(|rest| rest.data),
                Some(sent.into())
            );
            assert_eq!(endpoint.next(Some(&mut Echo), 0.0), None);
        }
    }
}
