//! Encodings of the data messages that appends and reads use. Mirrors `corfu/codec.py`: a body that
//! it rejects is rejected here too.

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;

use crate::link::frame::{Fields, Head, Request};
use crate::link::gather::Piece;
use crate::link::handler::Message;
use crate::link::outbox::{BURST_BYTES_MAX, Outbox};

/// Maximum size of one part of a reply, without its header.
pub const PART_BYTES_MAX: usize = BURST_BYTES_MAX - 256;

/// Message kind of `Write`.
pub const WRITE: u8 = 1;

/// Message kind of `Forward`.
pub const FORWARD: u8 = 2;

/// Message kind of `Read`.
pub const READ: u8 = 9;

/// Message kind of `FanOutWrite`: a write whose client also sends the entry to the other units.
pub const FAN_OUT_WRITE: u8 = 15;

/// Message kind of `Offer`: the copy of a fan-out write that goes to each unit after the head.
pub const OFFER: u8 = 16;

/// Message kind of `Stored`.
pub const STORED: u8 = 17;

/// Message kind of `Deliver`: a fan-out write or offer that the leader relays for a client.
pub const DELIVER: u8 = 20;

/// Message kind of `ReadFiltered`.
pub const READ_FILTERED: u8 = 21;

/// Message kind of `ReadPartial`.
pub const READ_PARTIAL: u8 = 248;

/// Message kind of `Fill`.
pub const FILL: u8 = 5;

/// Message kind of `FillList`.
pub const FILL_LIST: u8 = 6;

/// Message kind of `Filled`.
pub const FILLED: u8 = 7;

/// Unit to client: the request has arrived, but its reply will be late.
pub const READ_DELAYED: u8 = 22;

/// Message kind of `Entries`.
pub const ENTRIES: u8 = 11;

/// Message kind of `Durable`.
pub const DURABLE: u8 = 14;

/// Message kind of `Written`.
pub const WRITTEN: u8 = 3;

/// The largest valid offset.
pub const OFFSET_MAX: u64 = (1 << 63) - 1;

const ID_BYTES: usize = 16;

/// Size of one entry in a `Durable`.
const DURABLE_ENTRY_BYTES: usize = 24;

/// Maximum number of entries in a `Durable`.
pub const NOTICE_ENTRIES_MAX: usize = 40;

/// Encodes an address: family (4 or 6), port, then 4 or 16 bytes of host.
pub fn pack_address(address: SocketAddr) -> Vec<u8> {
    let mut packed = vec![if address.is_ipv4() { 4 } else { 6 }];
    packed.extend_from_slice(&address.port().to_be_bytes());
    match address.ip() {
        IpAddr::V4(host) => packed.extend_from_slice(&host.octets()),
        IpAddr::V6(host) => packed.extend_from_slice(&host.octets()),
    }
    packed
}

/// Decodes the address at the start of `part`. Returns it and the remaining bytes.
pub fn take_address(part: &[u8]) -> Option<(SocketAddr, &[u8])> {
    let (front, rest) = part.split_at_checked(3)?;
    let mut front = Fields(front);
    let (family, port) = (front.u8(), front.u16());
    let (host, rest): (IpAddr, _) = match family {
        4 => rest.split_first_chunk::<4>().map(|(host, rest)| ((*host).into(), rest))?,
        6 => rest.split_first_chunk::<16>().map(|(host, rest)| ((*host).into(), rest))?,
        _ => return None,
    };
    Some((SocketAddr::new(host, port), rest))
}

/// The body of a `Write`, `FanOutWrite`, `Offer` or `Deliver`: an entry to store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Write<'a> {
    /// The client that waits for the reply.
    pub client: SocketAddr,
    /// The entry id.
    pub entry_id: [u8; 16],
    /// The end of the window from which the token was granted.
    pub window_end: u64,
    /// The encoded entry.
    pub entry: &'a [u8],
}

impl<'a> Write<'a> {
    /// Decodes the body, or returns None if it is malformed. Only a `Deliver` names the client; for
    /// the other kinds it is the sender.
    pub fn read(message: &Message<'a>) -> Option<Self> {
        let (head, rest) = message.body.split_at_checked(ID_BYTES + 8)?;
        let mut fields = Fields(head);
        let (entry_id, window_end) = (fields.array(), fields.u64());
        let (client, entry) = match message.head.kind {
            DELIVER => take_address(rest)?,
            _ => (message.sender, rest),
        };
        let is_valid = message.head.offset.max(window_end) <= OFFSET_MAX;
        is_valid.then_some(Self { client, entry_id, window_end, entry })
    }
}

/// A request for the values that a chain holds in a range of offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Read {
    /// The request id.
    pub request: Request,
    /// The reader's epoch.
    pub epoch: u64,
    /// The start of the range.
    pub offset: u64,
    /// The end of the range, exclusive.
    pub end: u64,
    /// Maximum bytes of entries to return.
    pub bytes_max: u32,
    /// How long the unit may wait for the first value.
    pub wait_ms: u32,
}

impl Read {
    /// Decodes the body of a `Read`, or returns None if it is malformed.
    pub fn of(message: &Message<'_>) -> Option<Self> {
        Self::of_parts(message.head, message.body.try_into().ok()?)
    }

    /// Queues this as a `Read`.
    pub fn send(&self, to: SocketAddr, out: &mut Outbox) {
        let Self { request, epoch, offset, end, bytes_max, wait_ms } = *self;
        let head = Head { kind: READ, request, epoch, offset, ..Head::default() };
        out.send(
            to,
            &head,
            &[&end.to_be_bytes(), &bytes_max.to_be_bytes(), &wait_ms.to_be_bytes()],
        );
    }

    /// Decodes the fields that all kinds of reads have.
    pub fn of_parts(head: &Head, body: &[u8; 16]) -> Option<Self> {
        let Head { request, epoch, offset, .. } = *head;
        let mut fields = Fields(body);
        let (end, bytes_max, wait_ms) = (fields.u64(), fields.u32(), fields.u32());
        let is_valid = offset.max(end) <= OFFSET_MAX;
        is_valid.then_some(Self { request, epoch, offset, end, bytes_max, wait_ms })
    }
}

/// An entry that a unit forwards to the next unit of the chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forward<'a> {
    /// The entry id.
    pub entry_id: [u8; 16],
    /// True if the entry is durable at every upstream unit.
    pub durable_above: bool,
    /// The client that waits for the reply.
    pub client: SocketAddr,
    /// The encoded entry.
    pub entry: &'a [u8],
}

impl<'a> Forward<'a> {
    /// Decodes the body, or returns None if it is malformed.
    pub fn read(message: &Message<'a>) -> Option<Self> {
        let (head, rest) = message.body.split_at_checked(ID_BYTES + 1)?;
        let mut fields = Fields(head);
        let (entry_id, durable) = (fields.array(), fields.u8());
        let (client, entry) = take_address(rest)?;
        let is_valid = durable <= 1 && message.head.offset <= OFFSET_MAX;
        is_valid.then_some(Self { entry_id, durable_above: durable == 1, client, entry })
    }

    /// Sends this message with the request id, epoch and offset of `head`. `owner` is the buffer
    /// that contains the entry.
    pub fn send(&self, to: SocketAddr, head: &Head, owner: Option<&Bytes>, out: &mut Outbox) {
        let (durable, client) = ([self.durable_above.into()], pack_address(self.client));
        let [id, durable, client] = [&self.entry_id[..], &durable, &client].map(Piece::from);
        let parts = [id, durable, client, Piece::new(self.entry, owner)];
        out.send_pieces(to, &Head { kind: FORWARD, ..*head }, &parts);
    }
}

/// Sends a `Written` with the request id, epoch and offset of `head`.
pub fn send_written(to: SocketAddr, head: &Head, entry_id: &[u8; 16], out: &mut Outbox) {
    out.send(to, &Head { kind: WRITTEN, ..*head }, &[entry_id]);
}

/// Decodes the entry id of a `Written`, or returns None if it is malformed.
pub fn read_written(head: &Head, body: &[u8]) -> Option<[u8; 16]> {
    body.try_into().ok().filter(|_| head.offset <= OFFSET_MAX)
}

/// Decodes the delay of a `ReadDelayed` in milliseconds, or returns None if it is malformed.
pub fn read_delayed(head: &Head, body: &[u8]) -> Option<u32> {
    body.try_into().ok().map(u32::from_be_bytes).filter(|_| head.offset <= OFFSET_MAX)
}

/// Decodes the entry id and the unit of a `Stored`, or returns None if it is malformed.
pub fn read_stored(head: &Head, body: &[u8]) -> Option<([u8; 16], u64)> {
    let (entry_id, unit) = body.split_first_chunk()?;
    (head.offset < OFFSET_MAX).then_some((*entry_id, u64::from_be_bytes(unit.try_into().ok()?)))
}

/// Sends a `Stored` for `unit` with the request id, epoch and offset of `head`.
pub fn send_stored(to: SocketAddr, head: &Head, entry_id: &[u8; 16], unit: u64, out: &mut Outbox) {
    out.send(to, &Head { kind: STORED, ..*head }, &[entry_id, &unit.to_be_bytes()]);
}

/// The offset and id of an entry that is durable at a unit and at all upstream units.
pub type DurableEntry = (u64, [u8; 16]);

/// Decodes the body of a `Durable`, or returns None if it is malformed.
pub fn read_durable(message: &Message<'_>) -> Option<Vec<DurableEntry>> {
    let rows = message.body.chunks_exact(DURABLE_ENTRY_BYTES);
    if !rows.remainder().is_empty() || !(1..=NOTICE_ENTRIES_MAX).contains(&rows.len()) {
        return None;
    }
    let read = |row| {
        let mut fields = Fields(row);
        (fields.u64(), fields.array())
    };
    let entries: Vec<DurableEntry> = rows.map(read).collect();
    let first = entries[0].0 == message.head.offset;
    (first && entries.iter().all(|each| each.0 <= OFFSET_MAX)).then_some(entries)
}

/// Sends a `Durable` with the request id and epoch of `head`.
pub fn send_durable(to: SocketAddr, head: &Head, entries: &[DurableEntry], out: &mut Outbox) {
    debug_assert!((1..=NOTICE_ENTRIES_MAX).contains(&entries.len()));
    let row = |(offset, entry_id): &DurableEntry| [&offset.to_be_bytes()[..], entry_id].concat();
    let body: Vec<u8> = entries.iter().flat_map(row).collect();
    out.send(to, &Head { kind: DURABLE, offset: entries[0].0, ..*head }, &[&body]);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::link::frame;

    /// Returns the header and body of the message that `send` sends.
    fn sent(send: impl FnOnce(&mut Outbox)) -> (Head, Vec<u8>) {
        let mut out = Outbox::new([1; 8], 1200);
        send(&mut out);
        let datagram = out.take().remove(0).to_vec();
        let (frame, _) = frame::take(&datagram).unwrap();
        (frame.head, frame.payload.to_vec())
    }

    fn message<'a>((head, body): &'a (Head, Vec<u8>)) -> Message<'a> {
        Message::new(head, body, peer("10.0.0.1:1"))
    }

    fn peer(address: &str) -> SocketAddr {
        address.parse().unwrap()
    }

    #[test]
    fn forward_round_trips_and_malformed_bodies_are_rejected() {
        for client in ["10.0.0.7:5000", "[fd00::7]:5000"] {
            let forward = Forward {
                entry_id: [7; 16],
                durable_above: true,
                client: peer(client),
                entry: b"entry",
            };
            let to = peer("10.0.0.2:2");
            let mut sent =
                sent(|out| forward.send(to, &Head { offset: 9, ..Head::default() }, None, out));
            assert_eq!((sent.0.kind, sent.0.offset), (FORWARD, 9));
            assert_eq!(Forward::read(&message(&sent)), Some(forward));
            sent.1[16] = 2;
            assert_eq!(Forward::read(&message(&sent)), None);
            sent.1.truncate(if client.starts_with('[') { 35 } else { 23 });
            assert_eq!(Forward::read(&message(&sent)), None);
        }
    }

    #[test]
    fn durable_round_trips_and_malformed_bodies_are_rejected() {
        let entries = [(5, [1; 16]), (3, [2; 16])];
        let mut sent =
            sent(|out| send_durable(peer("10.0.0.2:2"), &Head::default(), &entries, out));
        assert_eq!(read_durable(&message(&sent)), Some(entries.to_vec()));
        sent.0.offset = 3;
        assert_eq!(read_durable(&message(&sent)), None);
        sent.1.pop();
        assert_eq!(read_durable(&message(&sent)), None);
        assert_eq!(read_durable(&message(&(Head::default(), vec![]))), None);
        assert_eq!(read_durable(&message(&(Head::default(), vec![0; 41 * 24]))), None);
    }

    #[test]
    fn offset_in_the_header_must_be_valid() {
        for (offset, is_valid) in [(OFFSET_MAX, true), (OFFSET_MAX + 1, false), (u64::MAX, false)] {
            let with = |body: &[u8]| (Head { offset, ..Head::default() }, body.to_vec());
            let forward = [&[0; 17][..], &pack_address(peer("10.0.0.7:1"))].concat();
            let (head, _) = with(&[]);
            let accepted = [
                Write::read(&message(&with(&[0; 24]))).is_some(),
                Forward::read(&message(&with(&forward))).is_some(),
                Read::of(&message(&with(&[0; 16]))).is_some(),
                read_written(&head, &[0; 16]).is_some(),
                read_delayed(&head, &[0; 4]).is_some(),
            ];
            assert_eq!(accepted, [is_valid; 5], "offset {offset}");
        }
    }

    #[test]
    fn write_has_an_id_and_a_window_that_is_an_offset() {
        let mut body = [vec![7; 16], vec![0; 8], b"entry".to_vec()].concat();
        let client = peer("10.0.0.1:1");
        let write = Write { client, entry_id: [7; 16], window_end: 0, entry: b"entry" };
        assert_eq!(Write::read(&message(&(Head::default(), body.clone()))), Some(write));
        body[16] = 0x80;
        assert_eq!(Write::read(&message(&(Head::default(), body.clone()))), None);
        body.truncate(23);
        assert_eq!(Write::read(&message(&(Head::default(), body))), None);
    }
}
