//! The datagrams that repeat a heartbeat, and the handling of their replies. No I/O.
//!
//! Each round sends the heartbeat to every replica, so it reaches a new leader without a search.
//! The leader's reply is ignored, and so extends no lease (rule `standby-only-repeats`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::net::{IpAddr, SocketAddr};

use ring::digest::{SHA256, digest};

use crate::link::cipher::{DatagramCipher, EventKind};
use crate::link::datagrams::Datagrams;
use crate::link::frame::{self, Fields, HEADER_BYTES, Head};
use crate::link::sessions::{CIPHER_OVERHEAD_BYTES, KeyName};

/// The kind of `NotLeader`, as in `corfu/messages`.
const NOT_LEADER: u8 = 70;

// Control messages, as in `corfu/link/handshake.py`.
const HELLO: u8 = 1;
const COOKIE: u8 = 3;

/// The payload of a fragment whose datagram every path carries: see `corfu/link/path_sizes.py`.
const FRAGMENT_BYTES: usize = 512 - CIPHER_OVERHEAD_BYTES - HEADER_BYTES;

/// A host name or an IP address, and a port.
pub type HostPort = (String, u16);

/// An encoded heartbeat.
pub struct Heartbeat {
    /// Its kind, cluster, request id, epoch and offset.
    pub head: Head,
    /// Its body, which is not empty.
    pub body: Vec<u8>,
}

impl Heartbeat {
    /// Returns its fragments. They are equal in every round, so a later round fills the gaps.
    fn datagrams(&self, to: SocketAddr) -> Vec<Datagrams> {
        let payloads = self.body.chunks(FRAGMENT_BYTES);
        let (fragments, total) = (payloads.len() as u16, self.body.len() as u32);
        let encode = |(fragment, payload)| {
            let head = Head { fragment, fragments, total, ..self.head };
            Datagrams::new(to, frame::encode(&head, &[payload]))
        };
        (0..fragments).zip(payloads).map(encode).collect()
    }
}

/// A client's side of the encrypted links to the replicas.
pub struct EncryptedLinks {
    cipher: DatagramCipher,
    name: KeyName,
    /// The nonce of each unanswered hello, and the time at which it was drawn.
    hellos: BTreeMap<SocketAddr, ([u8; 8], f64)>,
}

impl EncryptedLinks {
    /// Gives an access key to a new cipher.
    pub fn new(mut cipher: DatagramCipher, name: KeyName, secret: [u8; 32]) -> Self {
        cipher.set_client_key(name, secret);
        Self { cipher, name, hellos: BTreeMap::new() }
    }

    /// Encrypts datagrams. Those to a replica that has issued no cookie are dropped.
    fn encrypt(&mut self, datagrams: Vec<Datagrams>, now: f64) -> Vec<Datagrams> {
        let encrypted = self.cipher.encrypt(datagrams, now);
        // These events ask for a handshake, which every round begins anyway.
        self.cipher.reports.events.clear();
        encrypted
    }

    fn hello(&mut self, to: SocketAddr, now: f64) -> Datagrams {
        let cipher = &mut self.cipher;
        let (nonce, _) = self.hellos.entry(to).or_insert_with(|| (cipher.keys.random_bytes(), now));
        let reply_cookie = cipher.cookie_for(to, now).to_be_bytes();
        let body = [&[HELLO][..], nonce, &address_digest(to), &[0; 8], &reply_cookie].concat();
        let cookie = cipher.route(to).map_or(0, |(_, cookie)| cookie);
        let hello = cipher.encrypt_control(self.name, cookie, body);
        Datagrams::new(to, hello.expect("the cipher is open and has this key"))
    }

    /// Stores the cookies that the cipher has received. Returns the replicas whose cookie is new.
    fn complete_handshakes(&mut self) -> Vec<SocketAddr> {
        let mut changed = Vec::new();
        for (kind, _, _, body) in mem::take(&mut self.cipher.reports.events) {
            if !matches!(kind, EventKind::ControlReceived) || body[0] != COOKIE {
                continue;
            }
            let mut fields = Fields(&body[1..]);
            let (nonce, _, cookie) = (fields.array::<8>(), fields.array::<16>(), fields.u32());
            // A replica that listens on all addresses may reply from another one.
            let asked = self.hellos.iter().find(|(_, (own, _))| *own == nonce);
            let Some((&to, &(_, drawn_at))) = asked else { continue };
            self.hellos.remove(&to);
            if self.cipher.route(to).is_none_or(|(_, known)| known != cookie) {
                changed.push(to);
            }
            self.cipher.set_route(to, self.name, cookie, drawn_at);
        }
        changed
    }
}

/// Repeats the heartbeats of one member from one socket.
pub struct Repeater {
    links: Option<EncryptedLinks>,
    /// The leaders that replicas have named. The caller clears it.
    pub named_leaders: BTreeSet<HostPort>,
}

impl Repeater {
    /// Creates a repeater, which sends plaintext if it has no `links`.
    pub fn new(links: Option<EncryptedLinks>) -> Self {
        Self { links, named_leaders: BTreeSet::new() }
    }

    /// Returns one round's datagrams to a replica.
    ///
    /// Every round includes a handshake, which covers expired cookies and restarted replicas.
    pub fn repeat(&mut self, heartbeat: &Heartbeat, to: SocketAddr, now: f64) -> Vec<Datagrams> {
        let datagrams = heartbeat.datagrams(to);
        let Some(links) = &mut self.links else { return datagrams };
        let mut encrypted = links.encrypt(datagrams, now);
        encrypted.push(links.hello(to, now));
        encrypted
    }

    /// Handles a received datagram, and returns the datagrams to send.
    pub fn receive(
        &mut self,
        heartbeat: &Heartbeat,
        data: &mut [u8],
        sender: SocketAddr,
        now: f64,
    ) -> Vec<Datagrams> {
        let Some(links) = &mut self.links else {
            self.named_leaders.extend(named_leader(heartbeat, data));
            return Vec::new();
        };
        let mut decrypted = VecDeque::new();
        links.cipher.decrypt(data, sender, now, &mut decrypted);
        for frames in decrypted {
            self.named_leaders.extend(named_leader(heartbeat, &data[frames]));
        }
        // These replicas may have rejected the heartbeat of this round, or were not sent it.
        let changed = links.complete_handshakes();
        links.encrypt(changed.into_iter().flat_map(|to| heartbeat.datagrams(to)).collect(), now)
    }
}

/// Returns the leader that a `NotLeader` among these frames names in reply to the heartbeat.
fn named_leader(heartbeat: &Heartbeat, mut frames: &[u8]) -> Option<HostPort> {
    loop {
        let (found, rest) = frame::take(frames).ok()?;
        if found.head.kind == NOT_LEADER && found.head.request == heartbeat.head.request {
            let is_whole = found.head.fragments == 1 && found.head.offset == 0;
            return decode_leader(found.payload).filter(|_| is_whole);
        }
        frames = rest;
    }
}

/// Decodes the body of a `NotLeader`, which is `[[host, port]]` in CBOR if it names a leader.
fn decode_leader(body: &[u8]) -> Option<HostPort> {
    const UNSIGNED: u8 = 0;
    const TEXT: u8 = 3;
    let (length, rest) = take_cbor_head(body.strip_prefix(&[0x81, 0x82])?, TEXT)?;
    let (host, rest) = rest.split_at_checked(length.into())?;
    let (port, []) = take_cbor_head(rest, UNSIGNED)? else { return None };
    Some((str::from_utf8(host).ok()?.to_owned(), port))
}

/// Decodes the 16-bit argument of a CBOR item of a major type, which must have its shortest form.
/// Returns it and the remaining bytes.
fn take_cbor_head(data: &[u8], major_type: u8) -> Option<(u16, &[u8])> {
    let (first, rest) = data.split_first().filter(|(first, _)| *first >> 5 == major_type)?;
    match (first & 31, rest) {
        (small @ ..24, rest) => Some((small.into(), rest)),
        (24, [only @ 24..=255, rest @ ..]) => Some(((*only).into(), rest)),
        (25, [high @ 1..=255, low, rest @ ..]) => Some((u16::from_be_bytes([*high, *low]), rest)),
        _ => None,
    }
}

/// Returns the digest by which a hello names its destination.
fn address_digest(address: SocketAddr) -> [u8; 8] {
    let mut packed = match address.ip().to_canonical() {
        IpAddr::V4(host) => host.octets().to_vec(),
        IpAddr::V6(host) => host.octets().to_vec(),
    };
    packed.extend_from_slice(&address.port().to_be_bytes());
    Fields(digest(&SHA256, &packed).as_ref()).array()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leader_in(head: Head, body: &[u8]) -> Option<HostPort> {
        let heartbeat = Heartbeat { head: Head::default(), body: vec![0] };
        named_leader(
            &heartbeat,
            &frame::encode(&Head { total: body.len() as u32, ..head }, &[body]),
        )
    }

    #[test]
    fn leader_is_taken_only_from_a_reply_that_python_accepts() {
        let head = Head { kind: NOT_LEADER, fragments: 1, ..Head::default() };
        let body = b"\x81\x82\x61h\x19\x01\x00";
        assert_eq!(leader_in(head, body), Some(("h".to_owned(), 256)));
        assert_eq!(leader_in(Head { offset: 1, ..head }, body), None);
        assert_eq!(leader_in(Head { fragments: 2, ..head }, body), None);
        let trailing = &b"\x81\x82\x61h\x07\x00"[..];
        for body in [trailing, b"\x81\x82\x78\x01h\x07", b"\x81\x82\x61h\x19\x00\xff"] {
            assert_eq!(leader_in(head, body), None, "{body:?}");
        }
    }
}
