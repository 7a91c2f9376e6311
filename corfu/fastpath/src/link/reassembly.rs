//! Reassembles the fragments of bursts and transfers, with bounded memory and time, and produces
//! their acks. Mirrors `corfu/link/reassembly.py`.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::net::SocketAddr;

use crate::link::control::FragmentAck;
use crate::link::data_messages::ENTRIES;
use crate::link::entry_digests::{self, EntryVerifier};
use crate::link::frame::{self, Frame, HEADER_BYTES, Head, Request};
use crate::prefetch;

/// A transfer's ack is due after this many fragments or bytes, whichever comes first.
const ACK_FRAGMENTS: usize = 8;
const ACK_BYTES: usize = 16 << 10;

/// Number of completed transfers to remember, so that late fragments cause no second delivery.
const COMPLETED_MAX: usize = 1024;

/// Overhead charged for each incomplete body against the memory limit.
const PARTIAL_BYTES_MIN: usize = 512;

/// Number of recently completed bursts to remember. If a burst was sent twice, some of its
/// fragments arrive after it is complete.
const JOINED_MAX: usize = 16;

/// Identifies the message that a fragment belongs to: rule `fragments-unmixed`.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Key {
    sender: SocketAddr,
    kind: u8,
    flags: u16,
    request: Request,
    epoch: u64,
    offset: u64,
}

impl Key {
    fn new(head: &Head, sender: SocketAddr) -> Self {
        let Head { kind, flags, request, epoch, offset, .. } = *head;
        Self { sender, kind, flags, request, epoch, offset }
    }

    fn head(&self) -> Head {
        let Self { kind, flags, request, epoch, offset, .. } = *self;
        Head { kind, flags, request, epoch, offset, ..Head::default() }
    }
}

/// A partly received message body.
struct Partial {
    // Extends only to the highest fragment, so fragments that arrive in order are written once.
    body: Vec<u8>,
    total: usize,
    received: Vec<bool>,
    missing: u16,
    chunk: usize,
    last: usize,
    highest: usize,
    // The most recent fragment was not a duplicate.
    fresh: bool,
    // Gaps were reported to the sender, so later fragments are expected out of order.
    gaps_reported: bool,
    // Fragments were reordered before any report, so the missing ones may still be in flight.
    reordered: bool,
    // A burst has gaps that were not reported yet.
    has_unreported_gaps: bool,
    // The fragments of a transfer since its last ack was due.
    unacked: usize,
    // Set if some bytes are covered only by the digests of the entries in the body.
    verifier: Option<Box<EntryVerifier>>,
    touched_at: f64,
    tick: u64,
}

impl Partial {
    fn new(head: &Head) -> Self {
        let count = head.fragments;
        Self {
            body: Vec::with_capacity(head.total as usize),
            total: head.total as usize,
            received: vec![false; count.into()],
            missing: count,
            chunk: 0,
            last: 0,
            highest: 0,
            fresh: false,
            gaps_reported: false,
            reordered: false,
            has_unreported_gaps: false,
            unacked: 0,
            verifier: None,
            touched_at: 0.0,
            tick: 0,
        }
    }

    fn cost(&self) -> usize {
        self.total + self.received.len() + PARTIAL_BYTES_MIN
    }

    /// Returns true if the sender has begun to repeat the body with another datagram size.
    fn is_replaced_by(&self, head: &Head) -> bool {
        head.fragment == 0
            && head.flags == 0
            && head.total as usize == self.total
            && usize::from(head.fragments) != self.received.len()
    }

    /// Counts a stored fragment of a transfer, and returns true if an ack is due.
    fn count_unacked(&mut self, number: usize) -> bool {
        self.unacked += 1;
        // After the last fragment, or one that fills a gap, no other may arrive to cause an ack.
        let expects_more = number == self.highest && number + 1 < self.received.len();
        if expects_more && self.unacked < ACK_FRAGMENTS && self.unacked * self.chunk < ACK_BYTES {
            return false;
        }
        self.unacked = 0;
        true
    }

    /// Returns true if a fragment and all before it have arrived, and none after it.
    fn ends_with(&self, frame: &Frame<'_>) -> bool {
        let Head { fragment, fragments, total, .. } = frame.head;
        (self.total, self.received.len(), self.chunk)
            == (total as usize, fragments.into(), frame.payload.len())
            && (self.highest, self.missing) == (fragment.into(), fragments - fragment - 1)
    }

    /// Stores the fragment after the highest one. It must not be the last.
    fn append(&mut self, payload: &[u8]) {
        assert!(payload.len() == self.chunk && self.missing > 1);
        self.body.extend_from_slice(payload);
        prefetch::after(&self.body[self.body.len() - self.chunk..]);
        self.highest += 1;
        self.received[self.highest] = true;
        self.missing -= 1;
        self.unacked += 1;
    }

    /// Stores a fragment. Returns false if it is inconsistent with the others.
    fn take(&mut self, frame: &Frame<'_>) -> bool {
        let (length, total) = (frame.payload.len(), self.total);
        let (index, last) = (usize::from(frame.head.fragment), self.received.len() - 1);
        if frame.head.total as usize != total || frame.head.fragments as usize != last + 1 {
            return false;
        }
        // All fragments have the same length except the last, which holds the remainder.
        let chunk = if index < last { length } else { self.chunk };
        let rest = if index < last { self.last } else { length };
        if length == 0 || (index < last && self.chunk != 0 && self.chunk != length) {
            return false;
        }
        if self.last != 0 && self.last != rest {
            return false;
        }
        if chunk != 0 {
            let end = last * chunk;
            if end >= total || total - end > chunk || (rest != 0 && total - end != rest) {
                return false;
            }
        }
        (self.chunk, self.last) = (chunk, rest);
        self.fresh = !self.received[index];
        if self.fresh {
            let start = if index < last { index * length } else { total - length };
            if start < self.body.len() {
                self.body[start..start + length].copy_from_slice(frame.payload);
            } else {
                self.body.resize(start, 0);
                self.body.extend_from_slice(frame.payload);
            }
            self.received[index] = true;
            self.reordered |= index < self.highest && !self.gaps_reported;
            self.highest = self.highest.max(index);
            self.missing -= 1;
        }
        true
    }
}

/// The partly received messages of all senders.
#[derive(Default)]
pub struct Reassembler {
    /// Number of fragments dropped because they were inconsistent with others.
    pub inconsistent: u64,
    /// Number of bodies evicted by the memory or time limit.
    pub evicted: u64,
    /// True if the entries in the body that `add` has returned last match their digests.
    pub has_verified_entries: bool,
    // An entry has failed its digest. Verifying every fragment then limits what is sent again.
    has_seen_corruption: bool,
    bytes_max: usize,
    s_max: f64,
    bytes: usize,
    ticks: u64,
    // The message of the latest fragment. It is in none of the maps, so that the next fragment
    // usually needs no lookup.
    current: Option<(Key, Partial)>,
    partials: HashMap<Key, Partial>,
    // Ordered by the arrival of the latest fragment. The first is the next to be evicted.
    by_age: BTreeMap<u64, Key>,
    // The burst of each sender's latest fragment, if it has gaps that were not reported yet.
    newest: HashMap<SocketAddr, Key>,
    joined: VecDeque<Key>,
    completed: HashSet<Key>,
    completed_order: VecDeque<Key>,
    // The transfers whose ack is due, each with the fragment that caused it.
    acks_due: Vec<(Key, u16)>,
}

impl Reassembler {
    /// Creates a reassembler that holds up to `bytes_max` bytes, and keeps each body for `s_max`
    /// seconds after its latest fragment.
    pub fn new(bytes_max: usize, s_max: f64) -> Self {
        Self { bytes_max, s_max, ..Self::default() }
    }

    /// Returns the memory charged for incomplete bodies.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a fragment. Returns the body if it is now complete.
    pub fn add(&mut self, frame: &Frame<'_>, sender: SocketAddr, now: f64) -> Option<Vec<u8>> {
        let (head, key) = (&frame.head, Key::new(&frame.head, sender));
        let is_transfer = head.flags != 0;
        let continues = |(own, it): &(Key, Partial)| *own == key && !it.is_replaced_by(head);
        if !self.current.as_ref().is_some_and(continues) {
            if is_transfer && self.completed.contains(&key) {
                self.schedule_ack(key, head.fragment);
                return None;
            }
            self.make_current(key, head);
        }
        let (_, partial) = self.current.as_mut()?;
        if !partial.take(frame) {
            self.inconsistent += 1;
            // Discard a body that is still empty. Otherwise the earlier fragments win.
            if usize::from(partial.missing) == partial.received.len() {
                self.take_current();
            }
            return None;
        }
        partial.touched_at = now;
        let is_complete = partial.missing == 0;
        if is_transfer && partial.count_unacked(head.fragment.into()) {
            self.schedule_ack(key, head.fragment);
        }
        if !is_complete {
            return None;
        }
        let Partial { body, verifier, .. } = self.take_current()?;
        self.has_verified_entries = verifier.is_some();
        if verifier.is_some_and(|mut verifier| !verifier.advance(&body)) {
            self.inconsistent += 1;
            self.has_seen_corruption = true;
            return None;
        }
        self.remember_completed(key);
        Some(body)
    }

    /// Adds the leading `frames` that continue the fragment `first`, which was just added, without
    /// decoding them. Returns their number. The last such frame is left to `add`, which sends acks.
    pub fn add_successors<'a>(
        &mut self,
        first: &Frame<'_>,
        sender: SocketAddr,
        frames: impl Iterator<Item = &'a [u8]>,
    ) -> usize {
        let current =
            self.current.as_mut().filter(|(key, _)| *key == Key::new(&first.head, sender));
        let Some((_, partial)) = current.filter(|(_, it)| it.ends_with(first)) else {
            return 0;
        };
        let is_covered = first.head.kind == ENTRIES
            && !self.has_seen_corruption
            && entry_digests::cover_rest(&partial.body);
        let mut successors = (first.head.fragment + 1..first.head.fragments)
            .zip(frames)
            .take_while(|(number, bytes)| frame::is_fragment_like(first, *number, bytes))
            .peekable();
        while let Some((_, bytes)) = successors.next()
            && successors.peek().is_some()
            && (is_covered || frame::is_intact(bytes))
        {
            partial.append(&bytes[HEADER_BYTES..]);
        }
        let count = partial.highest - usize::from(first.head.fragment);
        if is_covered && count > 0 {
            partial.verifier.get_or_insert_default().advance(&partial.body);
        }
        count
    }

    /// Returns a gap report for the burst of the fragment that was just added, if no further
    /// fragment is expected to fill its gaps.
    pub fn gaps(&mut self, head: &Head) -> Option<FragmentAck> {
        let current = self.current.as_mut().filter(|_| head.flags == 0);
        let (_, partial) = current.filter(|(_, partial)| !partial.reordered)?;
        let rest = partial.received.get(usize::from(head.fragment)..)?;
        // A duplicate means that the whole burst is being retransmitted, so more will follow.
        let follows = !partial.fresh && rest.len() > 1;
        partial.has_unreported_gaps = follows || rest.contains(&false);
        if partial.has_unreported_gaps {
            return None;
        }
        partial.gaps_reported = true;
        Some(FragmentAck::partial(head.kind, &partial.received, head.fragment))
    }

    /// Returns a gap report for the sender's previous burst if `head` belongs to another message.
    ///
    /// That message was sent later, so the fragments that are still missing are most likely lost.
    pub fn superseded(&mut self, head: &Head, sender: SocketAddr) -> Option<(Head, FragmentAck)> {
        if self.current.as_ref().is_some_and(|(key, _)| *key == Key::new(head, sender)) {
            return None;
        }
        self.store_current();
        if self.newest.is_empty() {
            return None;
        }
        let key = *self.newest.get(&sender).filter(|key| **key != Key::new(head, sender))?;
        self.newest.remove(&sender);
        let partial = self.partials.get_mut(&key).filter(|partial| !partial.reordered)?;
        partial.gaps_reported = true;
        // The whole burst was sent, so every absent fragment is missing, up to the last.
        Some((key.head(), FragmentAck::partial(key.kind, &partial.received, 0)))
    }

    /// Returns true if an ack is due.
    pub fn has_acks(&self) -> bool {
        !self.acks_due.is_empty()
    }

    /// Calls `send` with each ack that is due. Fragments that arrived together share one.
    pub fn take_acks(&mut self, mut send: impl FnMut(SocketAddr, &Head, &FragmentAck)) {
        for (key, trigger) in &self.acks_due {
            send(key.sender, &key.head(), &self.ack(key, Some(*trigger)));
        }
        self.acks_due.clear();
    }

    /// Returns the answer to a probe about the transfer of a message.
    pub fn answer_probe(&self, about: &Head, sender: SocketAddr, serial: u32) -> FragmentAck {
        let mut ack = self.ack(&Key::new(about, sender), None);
        ack.serial = serial;
        ack
    }

    /// Evicts the bodies that have received no fragment for too long.
    pub fn expire(&mut self, now: f64) {
        if self.current.as_ref().is_some_and(|(_, it)| now - it.touched_at > self.s_max) {
            self.store_current();
        }
        while let Some((_, key)) = self.by_age.first_key_value() {
            if now - self.partials[key].touched_at <= self.s_max {
                break;
            }
            self.evict_first();
        }
    }

    /// Only the answer to a probe, which has no trigger, reports fragments beyond the highest one.
    fn ack(&self, key: &Key, trigger: Option<u16>) -> FragmentAck {
        let current = self.current.as_ref().filter(|(own, _)| own == key).map(|(_, it)| it);
        match (current.or_else(|| self.partials.get(key)), trigger) {
            (Some(it), Some(at)) => FragmentAck::partial(key.kind, &it.received[..=it.highest], at),
            (Some(it), None) => FragmentAck::partial(key.kind, &it.received, 0),
            (None, _) if self.completed.contains(key) => FragmentAck::complete(key.kind),
            (None, _) => FragmentAck::unknown(key.kind),
        }
    }

    fn schedule_ack(&mut self, key: Key, trigger: u16) {
        self.acks_due.pop_if(|(last, _)| *last == key);
        self.acks_due.push((key, trigger));
    }

    fn remember_completed(&mut self, key: Key) {
        if key.flags == 0 {
            self.joined.truncate(JOINED_MAX - 1);
            return self.joined.push_front(key);
        }
        self.completed.insert(key);
        self.completed_order.push_back(key);
        if self.completed_order.len() > COMPLETED_MAX
            && let Some(oldest) = self.completed_order.pop_front()
        {
            self.completed.remove(&oldest);
        }
    }

    fn make_current(&mut self, key: Key, head: &Head) {
        self.store_current();
        let partial = match self.remove(&key) {
            Some(partial) if partial.is_replaced_by(head) => Partial::new(head),
            Some(partial) => partial,
            // Do not report gaps for late fragments of a completed burst. A retransmission of the
            // whole burst starts with fragment 0.
            None => Partial {
                reordered: head.fragment > 0 && self.joined.contains(&key),
                ..Partial::new(head)
            },
        };
        self.bytes += partial.cost();
        self.current = Some((key, partial));
        while self.bytes > self.bytes_max && self.evict_first() {}
    }

    fn take_current(&mut self) -> Option<Partial> {
        let (_, partial) = self.current.take()?;
        self.bytes -= partial.cost();
        Some(partial)
    }

    /// Moves the current message into the maps.
    fn store_current(&mut self) {
        let Some((key, mut partial)) = self.current.take() else { return };
        if std::mem::take(&mut partial.has_unreported_gaps) {
            self.newest.insert(key.sender, key);
        }
        self.ticks += 1;
        partial.tick = self.ticks;
        self.by_age.insert(partial.tick, key);
        self.partials.insert(key, partial);
    }

    fn evict_first(&mut self) -> bool {
        let Some((_, key)) = self.by_age.first_key_value().map(|(tick, key)| (*tick, *key)) else {
            return false;
        };
        self.evicted += 1;
        self.remove(&key).is_some()
    }

    fn remove(&mut self, key: &Key) -> Option<Partial> {
        let partial = self.partials.remove(key)?;
        if self.newest.get(&key.sender) == Some(key) {
            self.newest.remove(&key.sender);
        }
        self.by_age.remove(&partial.tick);
        self.bytes -= partial.cost();
        Some(partial)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::link::frame::take;
    use crate::link::outbox::Outbox;

    fn peer(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    fn fragments(body: &[u8], sequence: u64) -> Vec<Vec<u8>> {
        let mut outbox = Outbox::new([1; 8], HEADER_BYTES + 10);
        let request = Request { client: [1; 16], sequence };
        outbox.send(peer(1), &Head { request, ..Head::default() }, &[body]);
        outbox.take().into_iter().flat_map(|each| each.split()).collect()
    }

    fn add(reassembler: &mut Reassembler, datagram: &[u8], now: f64) -> Option<Vec<u8>> {
        reassembler.add(&take(datagram).unwrap().0, peer(2), now)
    }

    #[test]
    fn fragments_in_any_order_and_twice_make_the_body_once() {
        let body: Vec<u8> = (0..33).collect();
        let datagrams = fragments(&body, 1);
        for order in [[0, 1, 2, 3], [3, 2, 1, 0], [2, 0, 3, 1]] {
            let mut reassembler = Reassembler::new(10_000, 1.0);
            for index in &order[..3] {
                assert_eq!(add(&mut reassembler, &datagrams[*index], 0.0), None);
                assert_eq!(add(&mut reassembler, &datagrams[*index], 0.0), None);
            }
            assert_eq!(add(&mut reassembler, &datagrams[order[3]], 0.0), Some(body.clone()));
            assert_eq!(
                (reassembler.bytes(), reassembler.by_age.len(), reassembler.partials.len()),
                (0, 0, 0)
            );
        }
    }

    #[test]
    fn fragment_that_contradicts_the_others_changes_nothing() {
        let (body, longer) = ([1; 25], [2; 31]);
        let mut reassembler = Reassembler::new(10_000, 1.0);
        assert_eq!(add(&mut reassembler, &fragments(&body, 1)[0], 0.0), None);
        assert_eq!(add(&mut reassembler, &fragments(&longer, 1)[1], 0.0), None);
        assert_eq!(reassembler.inconsistent, 1);
        assert_eq!(add(&mut reassembler, &fragments(&body, 1)[1], 0.0), None);
        assert_eq!(add(&mut reassembler, &fragments(&body, 1)[2], 0.0), Some(body.to_vec()));
    }

    #[test]
    fn gaps_are_reported_after_the_last_fragment_or_the_next_message() {
        let mut reassembler = Reassembler::new(10_000, 1.0);
        let datagrams = fragments(&[7; 45], 1);
        let frames: Vec<_> = datagrams.iter().map(|datagram| take(datagram).unwrap().0).collect();
        let other = Head { kind: 9, ..Head::default() };
        let mut acks = Vec::new();
        for index in [0, 2, 4] {
            assert_eq!(add(&mut reassembler, &datagrams[index], 0.0), None);
            acks.extend(reassembler.gaps(&frames[index].head));
        }
        let missing = |ack: &FragmentAck| ack.missing().collect::<Vec<_>>();
        assert_eq!(acks.iter().map(missing).collect::<Vec<_>>(), [[1, 3]]);
        assert_eq!(reassembler.superseded(&other, peer(2)), None);
        // The last of the retransmitted fragments is lost.
        assert_eq!(add(&mut reassembler, &datagrams[1], 0.0), None);
        assert_eq!(reassembler.gaps(&frames[1].head), None);
        assert_eq!(reassembler.superseded(&frames[1].head, peer(2)), None);
        assert_eq!(reassembler.superseded(&other, peer(3)), None);
        let acks = reassembler.superseded(&other, peer(2)).unwrap();
        assert_eq!((missing(&acks.1), acks.0.request.sequence), (vec![3], 1));
        assert_eq!(reassembler.superseded(&other, peer(2)), None);
        assert!(add(&mut reassembler, &datagrams[3], 0.0).is_some());
    }

    #[test]
    fn gaps_of_a_reordered_burst_are_not_reported() {
        let mut reassembler = Reassembler::new(10_000, 1.0);
        let datagrams = fragments(&[7; 45], 1);
        for index in [2, 0, 4] {
            assert_eq!(add(&mut reassembler, &datagrams[index], 0.0), None);
            reassembler.gaps(&take(&datagrams[index]).unwrap().0.head);
        }
        assert_eq!(reassembler.gaps(&take(&datagrams[4]).unwrap().0.head), None);
        assert_eq!(reassembler.superseded(&Head { kind: 9, ..Head::default() }, peer(2)), None);
    }

    #[test]
    fn rest_of_a_burst_that_was_sent_twice_is_not_asked_for() {
        let mut reassembler = Reassembler::new(10_000, 1.0);
        let datagrams = fragments(&[7; 45], 1);
        let mut acks = 0;
        for (number, index) in [0, 1, 3, 4, 0, 1, 3, 2, 3, 4].into_iter().enumerate() {
            let frame = take(&datagrams[index]).unwrap().0;
            let whole = reassembler.add(&frame, peer(2), 0.0);
            assert_eq!(whole.is_some(), number == 7);
            acks += usize::from(whole.is_none() && reassembler.gaps(&frame.head).is_some());
        }
        assert_eq!(acks, 1);
    }

    #[test]
    fn oldest_body_is_evicted_by_size_or_age() {
        let mut reassembler = Reassembler::new(2 * (PARTIAL_BYTES_MIN + 40), 1.0);
        for sequence in 0..3 {
            assert_eq!(add(&mut reassembler, &fragments(&[7; 25], sequence)[0], 0.0), None);
        }
        reassembler.store_current();
        assert_eq!((reassembler.evicted, reassembler.partials.len()), (1, 2));
        reassembler.expire(1.0);
        assert_eq!(reassembler.partials.len(), 2);
        reassembler.expire(1.1);
        assert_eq!((reassembler.bytes(), reassembler.partials.len()), (0, 0));
    }
}
