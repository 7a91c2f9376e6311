//! Fuzzes the decoders of message bodies. `bodies.py` compares what they accept with Python's
//! result, and describes the input.

#![no_main]

mod native;
mod python;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use fastpath::heartbeats::repeater::{EncryptedLinks, Heartbeat, HostPort, Repeater};
use fastpath::link::cipher::DatagramCipher;
use fastpath::link::control::{FRAGMENT_ACK, FRAGMENT_PROBE, FragmentAck, decode_probe};
use fastpath::link::data_messages::*;
use fastpath::link::frame::{self, Fields, Head};
use fastpath::link::handler::Message;
use fastpath::link::sessions::CipherHeader;
use fastpath::link::token_messages::{Condition, GetToken, Grant, MayHaveChanged};
use fastpath::sequencer::relay::{RelayAppend, Relayed};
use fastpath::unit::fills::{FillList, read_fill};
use fastpath::unit::index::{DATA, OffsetIndex, Place, pack_cell};
use fastpath::unit::recent::{EntryCache, EntryName};
use fastpath::unit::recent_streams::Filter;
use fastpath::unit::{filtered_read, terms, totals};
use libfuzzer_sys::fuzz_target;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyDict;

const SENDER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 1);

// These three are as in `bodies.py`.
const HEAD_BYTES: usize = 17;
const HANDSHAKE: u8 = 0;
const STORED_OFFSETS: u64 = 4;

static CHECK: PyOnceLock<Py<PyAny>> = PyOnceLock::new();

/// Returns a unit that stores the first few offsets. It accepts only fill lists that agree with them.
fn unit() -> (OffsetIndex, EntryCache) {
    let mut index = OffsetIndex::new(64);
    for offset in 0..STORED_OFFSETS {
        index.set(offset, pack_cell(DATA, Place { serial: 1, position: 64, length: 64 }));
    }
    let name = EntryName { entry_id: [1; 16], digest: 1, length: 1 };
    (index, EntryCache::new((0..STORED_OFFSETS).map(|offset| (offset, name)), 0, 0))
}

/// Stores decoded fields under the names that Python's message has.
macro_rules! put {
    ($fields:ident, $($name:ident = $value:expr),+) => {{
        $($fields.set_item(stringify!($name), $value).expect("a convertible value");)+
    }};
}

type Decoded<'py> = Bound<'py, PyDict>;

fuzz_target!(init: python::start(), |data: &[u8]| {
    let Some((head, body)) = data.split_at_checked(HEAD_BYTES) else { return };
    let mut head = Fields(head);
    let (kind, epoch, offset) = (head.u8(), head.u64(), head.u64());
    let total = body.len() as u32;
    let head = Head { kind, epoch, offset, fragments: 1, total, ..Head::default() };
    let message = Message::new(&head, body, SENDER);
    python::compare(|py| {
        for decode in [unit_message, leader_message, client_message, link_message] {
            let fields = PyDict::new(py);
            if decode(&message, &fields).is_some() {
                CHECK.import(py, "tests.fuzz.fastpath.bodies", "check")?.call1((data, fields))?;
            }
        }
        Ok(())
    });
});

fn unit_message(message: &Message<'_>, fields: &Decoded<'_>) -> Option<()> {
    match message.head.kind {
        kind @ (WRITE | FAN_OUT_WRITE | OFFER | DELIVER) => {
            let Write { client, entry_id, window_end, entry } = Write::read(message)?;
            put!(fields, entry_id = entry_id, window_end = window_end, entry = entry);
            if kind == DELIVER {
                put!(fields, client = (client.ip(), client.port()));
            }
            index_entry(entry);
        }
        FORWARD => {
            let Forward { entry_id, durable_above, client, entry } = Forward::read(message)?;
            put!(fields, entry_id = entry_id, durable_above = durable_above, entry = entry);
            put!(fields, client = (client.ip(), client.port()));
        }
        DURABLE => put!(fields, entries = read_durable(message)?),
        FILL => put!(fields, end = read_fill(message)?, only_if_written = false),
        FILL_LIST => {
            let (index, memory) = unit();
            let list = FillList::compare(&index, &memory, message, 1, |_| true)?;
            let empty: Vec<_> = list.empty.into_iter().flatten().collect();
            put!(fields, client = (list.client.ip(), list.client.port()), end = list.end);
            put!(fields, junk = empty);
        }
        READ => put_read(Read::of(message)?, fields),
        kind @ (READ_FILTERED | READ_PARTIAL) => {
            let (read, only, pushes) = filtered_read::decode(message)?;
            put_read(read, fields);
            put!(fields, flags = (only.whole.is_some(), only.lists_open, pushes));
            put!(fields, slots = only.slots, streams = only.whole.unwrap_or(only.streams));
            if kind == READ_PARTIAL {
                put!(fields, choice = only.choice);
            }
        }
        _ => return None,
    }
    Some(())
}

fn put_read(read: Read, fields: &Decoded<'_>) {
    put!(fields, end = read.end, bytes_max = read.bytes_max, wait_ms = read.wait_ms);
}

/// Parses an entry as a unit does when it stores one. No entry may cause a panic.
fn index_entry(entry: &[u8]) {
    terms::entry_terms(entry, |_| ());
    totals::count_entry(entry, &mut Vec::new());
    Filter { whole: Some(vec![1]), ..Filter::default() }.strip_if_unneeded(entry);
}

fn leader_message(&Message { head, body, .. }: &Message<'_>, fields: &Decoded<'_>) -> Option<()> {
    let (request, condition) = if let Some(append) = RelayAppend::read(head, body) {
        put!(fields, entry_id = append.entry_id, entry = append.entry);
        (append.token_request, append.condition)
    } else {
        let (request, condition, streams) = GetToken::read(head, body)?;
        put!(fields, count = request.count, streams = streams);
        (request, condition)
    };
    put!(fields, oldest = request.oldest, write_p99_us = request.write_p99_us);
    put!(fields, tokens_lost = request.tokens_lost, tokens_used = request.tokens_used);
    if let Some((snapshot, reads, hashes)) = condition.as_ref().map(Condition::fields) {
        put!(fields, snapshot = snapshot, reads = reads, hashes = hashes);
    }
    Some(())
}

fn client_message(&Message { head, body, .. }: &Message<'_>, fields: &Decoded<'_>) -> Option<()> {
    if let Some(grant) = Grant::read(head, body) {
        put!(fields, count = grant.count, window_end = grant.window_end);
        put!(fields, write_p99_us = grant.write_p99_us, lost_permille = grant.lost_permille);
    } else if let Some(relayed) = Relayed::read(head, body) {
        put!(fields, window_end = relayed.window_end);
        put!(fields, write_p99_us = relayed.write_p99_us, lost_permille = relayed.lost_permille);
    } else if let Some(refusal) = MayHaveChanged::read(head, body) {
        put!(fields, until = refusal.until);
    } else if head.kind == WRITTEN {
        put!(fields, entry_id = read_written(head, body)?);
    } else if head.kind == READ_DELAYED {
        put!(fields, wait_ms = read_delayed(head, body)?);
    } else if head.kind == STORED {
        let (entry_id, unit) = read_stored(head, body)?;
        put!(fields, entry_id = entry_id, unit = unit);
    } else {
        put!(fields, leader = named_leader(head, body)?);
    }
    Some(())
}

fn link_message(&Message { head, body, .. }: &Message<'_>, fields: &Decoded<'_>) -> Option<()> {
    match head.kind {
        FRAGMENT_ACK => {
            let ack = FragmentAck::decode(body)?;
            assert_eq!(ack.encode(), body);
            put!(fields, kind = ack.kind, state = ack.state as u8, serial = ack.serial);
            put!(fields, trigger = ack.trigger, missing = ack.missing().collect::<Vec<_>>());
        }
        FRAGMENT_PROBE => {
            let (kind, serial) = decode_probe(body)?;
            put!(fields, kind = kind, serial = serial);
        }
        HANDSHAKE => put!(fields, cookie = accepted_cookie(body)?),
        _ => return None,
    }
    Some(())
}

fn heartbeat() -> Heartbeat {
    Heartbeat { head: Head::default(), body: vec![0] }
}

/// Returns the leader that a heartbeat thread learns from a reply.
fn named_leader(head: &Head, body: &[u8]) -> Option<HostPort> {
    let mut repeater = Repeater::new(None);
    repeater.receive(&heartbeat(), &mut frame::encode(head, &[body]), SENDER, 0.0);
    repeater.named_leaders.pop_first()
}

/// Returns the cookie that a heartbeat thread uses after a control message. Its nonce is all zeros.
fn accepted_cookie(body: &[u8]) -> Option<u32> {
    let (name, secret) = ([1; 9], [2; 32]);
    let cipher = || DatagramCipher::new([1; 256], [false; 256], Box::new(|bytes| bytes.fill(0)));
    let mut repeater = Repeater::new(Some(EncryptedLinks::new(cipher(), name, secret)));
    repeater.repeat(&heartbeat(), SENDER, 0.0);
    let mut peer = cipher();
    peer.set_client_key(name, secret);
    let mut datagram = peer.encrypt_control(name, 0, body.to_vec()).expect("a known key");
    let sent = repeater.receive(&heartbeat(), &mut datagram, SENDER, 0.0);
    Some(CipherHeader::read(&sent.first()?.to_vec()).expect("an encrypted datagram").cookie)
}
