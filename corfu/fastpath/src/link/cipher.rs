//! Encryption and authentication of all datagrams of an endpoint that has a key. The Python
//! fallback is `corfu/link/cipher.py`.
//!
//! Handshakes and failures are only reported as events, which `corfu/link/handshake.py` handles.
//! Frames are encrypted and decrypted in place.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::mem;
use std::net::SocketAddr;
use std::ops::Range;

use ring::hmac;

use crate::link::control::{FRAGMENT_ACK, is_link_kind};
use crate::link::datagrams::Datagrams;
use crate::link::frame::{self, Fields, HEADER_BYTES, Head};
use crate::link::sessions::{
    BoundedMap, CIPHER_OVERHEAD_BYTES, CipherHeader, Envelope, HEAD_BYTES, KeyName, ReceiveSession,
    SendSession, SessionCipher, SessionId, TAG_BYTES, derive,
};
use crate::planted::planted;

// The version (1) and the direction. Control messages carry handshakes and their replies.
const TO_SERVER: u8 = 0x10;
const TO_CLIENT: u8 = 0x11;
const CONTROL: u8 = 0x12;

// Key roles, as in `corfu/keys.py`.
const READER: u8 = 1;
const SERVER: u8 = 4;

// The refusal frame kind and the subjects of probes, as in `corfu/link/control.py`.
const REFUSAL: u8 = 242;
const HANDSHAKE: u8 = 0;
const DIAGNOSTIC_PROBE: u8 = 254;
const COOKIE: u8 = 255;

const CONTROL_BYTES: usize = 29;

/// If keys are required, a longer plaintext datagram is dropped without a refusal.
const PLAINTEXT_BYTES_MAX: usize = 256;

/// Maximum number of datagrams under one AES-GCM key (RFC 9001, 6.6).
const SESSION_DATAGRAMS: u32 = 1 << 23;
const SESSIONS_MAX: usize = 16_384;

/// Rotation period of the cookie secret. The previous secret stays valid too.
const SECRET_S: f64 = 60.0;
const COOKIE_RENEW_S: f64 = 20.0;
const COOKIE_USE_S: f64 = 55.0;

/// Maximum decryption attempts for unknown sessions per `TRIES_S`. Datagrams with and without a
/// valid cookie have separate budgets.
const TRIES_MAX: u32 = 1000;
const TRIES_S: f64 = 0.1;

const EVENTS_MAX: usize = 16_384;

/// The kinds of events that the handshaker must handle.
#[derive(Clone, Copy)]
pub enum EventKind {
    /// The frames in the event cannot be sent until the peer has issued a cookie.
    NoCookie,
    /// The cookie from the peer expires soon.
    Renew,
    /// The control message in the event was received.
    ControlReceived,
    /// A datagram of the session in the event had a wrong cookie or a revoked key.
    WrongCookie,
    /// A counter of the session in the event was repeated: a replay, or a cloned sender.
    Replayed,
    /// The frame whose header is in the event requires a higher role.
    LacksRole,
    /// The plaintext datagram in the event was rejected.
    Plaintext,
}

/// Fills a buffer with unpredictable bytes.
pub type Entropy = Box<dyn FnMut(&mut [u8]) + Send>;

/// The events and statistics that the cipher collects for the handshaker.
#[derive(Default)]
pub struct Reports {
    /// Pending events: kind, peer, key name (possibly empty), and data as described by the kind.
    pub events: Vec<(EventKind, SocketAddr, Vec<u8>, Vec<u8>)>,
    /// The number of dropped datagrams or frames, by reason.
    pub drops: BTreeMap<&'static str, u64>,
    /// When each key (None for plaintext) was last seen from each address, to about a second.
    pub last_seen: BoundedMap<(Option<KeyName>, SocketAddr), f64>,
}

impl Reports {
    fn emit(&mut self, kind: EventKind, peer: SocketAddr, name: &[u8], data: &[u8]) {
        if self.events.len() < EVENTS_MAX {
            self.events.push((kind, peer, name.to_vec(), data.to_vec()));
        }
    }

    fn drop(&mut self, reason: &'static str) {
        *self.drops.entry(reason).or_default() += 1;
    }

    fn record_seen(&mut self, name: Option<KeyName>, sender: SocketAddr, now: f64) {
        if self.last_seen.get(&(name, sender)).is_none_or(|at| now >= *at + 1.0) {
            self.last_seen.put((name, sender), now);
        }
    }

    fn decrypt(&mut self, cipher: &SessionCipher, datagram: &mut [u8]) -> Option<()> {
        if !cipher.decrypt(datagram) {
            self.drop("tag");
            return None;
        }
        Some(())
    }
}

/// The keys of a client or server, from which sessions are derived.
pub struct Keys {
    client_key: Option<(KeyName, [u8; 32])>,
    cluster: [u8; 8],
    cluster_keys: Vec<([u8; 4], [u8; 32])>,
    revoked: HashSet<Vec<u8>>,
    entropy: Entropy,
}

impl Keys {
    /// Returns true if this process holds or can derive the named key.
    pub fn knows_key(&self, name: &KeyName) -> bool {
        match &self.client_key {
            Some((own, _)) => own == name,
            None => self.cluster_key(name).is_some() && (READER..=SERVER).contains(&name[4]),
        }
    }

    /// Returns true if the key is known and not revoked.
    pub fn is_valid_key(&self, name: &KeyName) -> bool {
        self.knows_key(name)
            && !self.revoked.contains(&name[..])
            && !self.revoked.contains(&name[..4])
    }

    fn cluster_key(&self, name: &KeyName) -> Option<&[u8; 32]> {
        self.cluster_keys.iter().find(|(id, _)| name.starts_with(id)).map(|(_, secret)| secret)
    }

    /// Returns unpredictable bytes.
    pub fn random_bytes<const N: usize>(&mut self) -> [u8; N] {
        let mut random = [0; N];
        (self.entropy)(&mut random);
        random
    }

    fn cipher(&self, direction: u8, session_id: &SessionId) -> SessionCipher {
        let key = self.client_key.map(|(_, key)| key).unwrap_or_else(|| {
            let secret = self.cluster_key(&session_id.name).expect("a key that is known");
            derive(secret, b"corfu key", [&self.cluster, &session_id.name[4..]])
        });
        SessionCipher::new(&key, direction, &session_id.session)
    }

    fn new_session(&mut self, direction: u8, name: KeyName) -> SendSession {
        let session_id = SessionId { name, session: self.random_bytes() };
        SendSession {
            direction,
            session_id,
            cipher: self.cipher(direction, &session_id),
            counter: 0,
        }
    }

    fn encrypt(
        &mut self,
        own: &mut SendSession,
        cookie: u32,
        salt: [u8; 6],
        plaintext: &mut [u8],
    ) -> Envelope {
        if own.counter >= SESSION_DATAGRAMS {
            *own = self.new_session(own.direction, own.session_id.name);
        }
        own.encrypt(cookie, salt, plaintext)
    }
}

/// The outgoing session with a server, and the cookie that the server issued.
struct Route {
    session: SendSession,
    cookie: u32,
    renew_at: f64,
    until: f64,
}

/// Encrypts outgoing and decrypts incoming datagrams. It needs keys from `set_client_key` or
/// `set_server_keys`.
pub struct DatagramCipher {
    /// The keys of this process.
    pub keys: Keys,
    /// Events and statistics for the handshaker.
    pub reports: Reports,
    roles: [u8; 256],
    answers: [bool; 256],
    required: bool,
    closed: bool,
    routes: BoundedMap<SocketAddr, Route>,
    reply_sessions: BoundedMap<KeyName, SendSession>,
    control_sessions: BoundedMap<KeyName, SendSession>,
    reply_ciphers: BoundedMap<SessionId, SessionCipher>,
    sessions: HashMap<SessionId, ReceiveSession>,
    previous_sessions: HashMap<SessionId, ReceiveSession>,
    secrets: [Option<hmac::Key>; 2],
    newest: u32,
    rotate_at: f64,
    tries_at: f64,
    tries: [u32; 2],
}

impl DatagramCipher {
    /// Creates a cipher without keys. For each message kind, `roles` has the lowest role that may
    /// send it (0 if none may), and `answers` is true if it is a reply.
    pub fn new(roles: [u8; 256], answers: [bool; 256], entropy: Entropy) -> Self {
        let (cluster_keys, revoked) = Default::default();
        Self {
            keys: Keys { client_key: None, cluster: [0; 8], cluster_keys, revoked, entropy },
            reports: Reports::default(),
            roles,
            answers,
            required: true,
            closed: false,
            routes: BoundedMap::default(),
            reply_sessions: BoundedMap::default(),
            control_sessions: BoundedMap::default(),
            reply_ciphers: BoundedMap::default(),
            sessions: HashMap::new(),
            previous_sessions: HashMap::new(),
            secrets: [None, None],
            newest: 0,
            rotate_at: f64::NEG_INFINITY,
            tries_at: f64::NEG_INFINITY,
            tries: [0; 2],
        }
    }

    // The interface for the handshaker.

    /// Configures the cipher for a client with this access key.
    pub fn set_client_key(&mut self, name: KeyName, key: [u8; 32]) {
        self.keys.client_key = Some((name, key));
    }

    /// Configures the cipher for a server with these cluster keys. `revoked` holds key names and
    /// ids of cluster keys.
    pub fn set_server_keys(
        &mut self,
        cluster: [u8; 8],
        secrets: &[[u8; 32]],
        revoked: Vec<Vec<u8>>,
        required: bool,
    ) {
        let id = |secret: &[u8]| Fields(&derive(secret, b"corfu key id", [&cluster, &[]])).array();
        self.keys.cluster = cluster;
        self.keys.cluster_keys = secrets.iter().map(|secret| (id(secret), *secret)).collect();
        self.keys.revoked = revoked.into_iter().collect();
        self.required = required;
        self.routes.retain(|route| self.keys.is_valid_key(&route.session.session_id.name));
    }

    /// Stops all encryption. A forked child calls this so that it cannot reuse a nonce.
    pub fn close(&mut self) {
        self.closed = true;
    }

    /// Returns the cookie that this process issues to an address.
    pub fn cookie_for(&mut self, peer: SocketAddr, now: f64) -> u32 {
        self.rotate_if_due(now);
        self.cookie(peer, self.newest)
    }

    /// Sets the key and cookie for requests to a server. The cookie's lifetime starts at
    /// `asked_at`.
    pub fn set_route(&mut self, to: SocketAddr, name: KeyName, cookie: u32, asked_at: f64) {
        let session = match self.routes.remove(&to) {
            Some(route) if route.session.session_id.name == name => route.session,
            _ => self.keys.new_session(TO_SERVER, name),
        };
        let (renew_at, until) = (asked_at + COOKIE_RENEW_S, asked_at + COOKIE_USE_S);
        self.routes.put(to, Route { session, cookie, renew_at, until });
    }

    /// Returns the session and cookie used for a server.
    pub fn route(&mut self, to: SocketAddr) -> Option<([u8; 8], u32)> {
        self.routes.get(&to).map(|route| (route.session.session_id.session, route.cookie))
    }

    /// Makes the next datagram to a server start a new session, with the same cookie.
    pub fn end_session(&mut self, to: SocketAddr) {
        if let Some(route) = self.routes.get(&to) {
            route.session.counter = SESSION_DATAGRAMS;
        }
    }

    /// Drops the session and cookie for a server, or for all servers if `to` is None.
    pub fn forget_route(&mut self, to: Option<SocketAddr>) {
        match to {
            Some(to) => drop(self.routes.remove(&to)),
            None => self.routes = BoundedMap::default(),
        }
    }

    /// Returns true if the request was sent under a reader key.
    pub fn is_from_reader(&self, head: &Head) -> bool {
        let name: KeyName = Fields(&head.request.client).array();
        name[4] == READER && self.keys.knows_key(&name)
    }

    // Sending.

    /// Encrypts the frames of each datagram under the appropriate key. Returns the datagrams to
    /// send.
    pub fn encrypt(&mut self, datagrams: Vec<Datagrams>, now: f64) -> Vec<Datagrams> {
        let mut outgoing = Vec::with_capacity(datagrams.len());
        if self.closed {
            return outgoing;
        }
        // The salt is drawn after the content is fixed, so clones of this process either encrypt
        // the same bytes or use different nonces.
        let salt = self.keys.random_bytes();
        for Datagrams { to, data, count } in datagrams {
            let mut data = data.into_vec();
            while !data.is_empty() {
                // Several datagrams hold fragments of one message, so they have the same key.
                let size = data.len() / count;
                let (name, end) = self.first_run(&data[..size]);
                assert!(count == 1 || end == size, "a fragment fills its datagram");
                let rest = data.split_off(end * count);
                let mut run = Datagrams::new(to, mem::replace(&mut data, rest));
                run.count = count;
                outgoing.extend(match name {
                    Some(name) => self.encrypt_reply(run, name, salt),
                    None => self.encrypt_request(run, salt, now),
                });
            }
        }
        outgoing
    }

    /// Encrypts a control message under a key, even a revoked one. Returns None if the key is
    /// unknown or the cipher is closed.
    pub fn encrypt_control(
        &mut self,
        name: KeyName,
        cookie: u32,
        mut control: Vec<u8>,
    ) -> Option<Vec<u8>> {
        if self.closed || !self.keys.knows_key(&name) {
            return None;
        }
        let session = match self.control_sessions.get(&name) {
            Some(session) => session,
            None => self.control_sessions.put(name, self.keys.new_session(CONTROL, name)),
        };
        let salt = self.keys.random_bytes();
        let (head, tag) = self.keys.encrypt(session, cookie, salt, &mut control);
        Some([&head[..], &control, &tag].concat())
    }

    fn encrypt_reply(
        &mut self,
        mut run: Datagrams,
        name: KeyName,
        salt: [u8; 6],
    ) -> Option<Datagrams> {
        if !self.keys.is_valid_key(&name) {
            self.reports.drop("revoked");
            return None;
        }
        let session = match self.reply_sessions.get(&name) {
            Some(session) => session,
            None => self.reply_sessions.put(name, self.keys.new_session(TO_CLIENT, name)),
        };
        run.encrypt(|frames| self.keys.encrypt(session, 0, salt, frames));
        Some(run)
    }

    fn encrypt_request(
        &mut self,
        mut run: Datagrams,
        salt: [u8; 6],
        now: f64,
    ) -> Option<Datagrams> {
        if let Some(route) = self.routes.get(&run.to).filter(|route| now < route.until) {
            if now >= route.renew_at {
                route.renew_at = now + 1.0;
                self.reports.emit(EventKind::Renew, run.to, &[], &[]);
            }
            run.encrypt(|frames| self.keys.encrypt(&mut route.session, route.cookie, salt, frames));
        } else if self.required {
            for frames in run.split() {
                self.reports.emit(EventKind::NoCookie, run.to, &[], &frames);
            }
            return None;
        }
        Some(run)
    }

    /// Finds the leading frames that go out under the same key. Returns the client's key name if
    /// they are replies to a client, and their length.
    fn first_run(&self, datagram: &[u8]) -> (Option<KeyName>, usize) {
        if self.keys.client_key.is_some() {
            return (None, datagram.len());
        }
        let (name, mut end) = (self.client_key_of(datagram), frame_bytes(datagram));
        while end < datagram.len() && self.client_key_of(&datagram[end..]) == name {
            end += frame_bytes(&datagram[end..]);
        }
        (name, end)
    }

    fn client_key_of(&self, frame: &[u8]) -> Option<KeyName> {
        let (kind, name) = kind_and_requester(frame);
        let is_reply = match kind {
            _ if !is_link_kind(kind) => self.answers[usize::from(kind)],
            _ if matches!(frame[HEADER_BYTES], HANDSHAKE | COOKIE) => true,
            // A `Forward` also carries its client's request id, but it came from a server.
            FRAGMENT_ACK => self.roles[usize::from(frame[HEADER_BYTES])] < SERVER,
            _ => self.answers[usize::from(frame[HEADER_BYTES])],
        };
        (is_reply && self.keys.knows_key(&name) && name[4] < SERVER).then_some(name)
    }

    // Receiving.

    /// Decrypts a buffer of coalesced datagrams in place. Appends the range of each datagram's
    /// accepted frames to `decrypted`.
    pub fn decrypt(
        &mut self,
        data: &mut [u8],
        sender: SocketAddr,
        now: f64,
        decrypted: &mut VecDeque<Range<usize>>,
    ) {
        self.rotate_if_due(now);
        if data.starts_with(&frame::MAGIC.to_be_bytes()) {
            let kept = self.handle_plaintext(data, sender, now);
            if kept > 0 {
                decrypted.push_back(0..kept);
            }
            return;
        }
        let (mut at, is_client) = (0, self.keys.client_key.is_some());
        while let Some(head) = CipherHeader::read(&data[at..]) {
            let datagram = &mut data[at..at + head.length];
            // A client can derive both directions of its key, so each side accepts only one.
            let frames = match head.direction {
                TO_SERVER if !is_client => self.decrypt_request(datagram, &head, sender, now),
                TO_CLIENT if is_client || planted("answer-believed-from-a-program") => {
                    self.decrypt_reply(datagram, &head, now)
                }
                CONTROL if head.length == CIPHER_OVERHEAD_BYTES + CONTROL_BYTES => {
                    self.decrypt_control(datagram, &head, sender, now);
                    None
                }
                _ => {
                    self.reports.drop("junk");
                    None
                }
            };
            if frames.is_some() {
                let kept = self.filter_frames(payload_of(datagram), &head.session_id.name, sender);
                if kept > 0 {
                    decrypted.push_back(at + HEAD_BYTES..at + HEAD_BYTES + kept);
                }
            }
            at += head.length;
        }
        if at < data.len() {
            self.reports.drop("junk");
        }
    }

    fn decrypt_request(
        &mut self,
        datagram: &mut [u8],
        head: &CipherHeader,
        sender: SocketAddr,
        now: f64,
    ) -> Option<()> {
        let (session_id, from) = (&head.session_id, (sender, head.cookie));
        let is_valid_key = self.keys.is_valid_key(&session_id.name);
        if let Some(session) = self.sessions.get_mut(session_id)
            && (session.from == from || planted("pass-good-for-two-addresses"))
            && (is_valid_key || planted("revoked-key-goes-on"))
        {
            decrypt_once(&mut self.reports, session, datagram, head, sender, now)?;
            accept(&mut self.reports, session, head, now);
            return Some(());
        }
        if !(is_valid_key && self.is_valid_cookie(sender, head.cookie)) {
            self.try_unknown(datagram, head, false, now)?;
            self.reports.drop(if is_valid_key { "pass" } else { "revoked" });
            self.reports.emit(
                EventKind::WrongCookie,
                sender,
                &session_id.name,
                &session_id.session,
            );
            return None;
        }
        let known = self
            .sessions
            .get_mut(session_id)
            .or_else(|| self.previous_sessions.get_mut(session_id));
        let mut session = if let Some(session) = known {
            decrypt_once(&mut self.reports, session, datagram, head, sender, now)?;
            self.sessions
                .remove(session_id)
                .or_else(|| self.previous_sessions.remove(session_id))?
        } else {
            let cipher = self.try_unknown(datagram, head, true, now)?;
            self.has_room(session_id, now).then(|| ReceiveSession::new(cipher, from))?
        };
        // The session is kept for as long as this cookie is valid.
        session.from = from;
        accept(&mut self.reports, &mut session, head, now);
        self.sessions.insert(*session_id, session);
        Some(())
    }

    fn has_room(&mut self, session_id: &SessionId, now: f64) -> bool {
        if self.sessions.len() + self.previous_sessions.len() < SESSIONS_MAX
            || session_id.name[4] == SERVER
        {
            return true;
        }
        // Evicting a session would allow replays of its datagrams. Instead, expire the cookies
        // early, and the sessions with them, at most once a second.
        self.reports.drop("sessions");
        if now >= self.rotate_at - SECRET_S + 1.0 {
            self.rotate_secret();
            self.rotate_at = now + SECRET_S;
        }
        false
    }

    /// Decrypts a reply. It needs no cookie or replay window, because its request id is matched.
    fn decrypt_reply(&mut self, datagram: &mut [u8], head: &CipherHeader, now: f64) -> Option<()> {
        if let Some(cipher) = self.reply_ciphers.get(&head.session_id) {
            return self.reports.decrypt(cipher, datagram);
        }
        let cipher = self.try_unknown(datagram, head, false, now)?;
        self.reply_ciphers.put(head.session_id, cipher);
        Some(())
    }

    fn decrypt_control(
        &mut self,
        datagram: &mut [u8],
        head: &CipherHeader,
        sender: SocketAddr,
        now: f64,
    ) {
        if self
            .try_unknown(datagram, head, self.is_valid_cookie(sender, head.cookie), now)
            .is_some()
        {
            self.reports.emit(
                EventKind::ControlReceived,
                sender,
                &head.session_id.name,
                payload_of(datagram),
            );
        }
    }

    /// Decrypts a datagram of an unknown session and returns the session's cipher. Rate-limited.
    fn try_unknown(
        &mut self,
        datagram: &mut [u8],
        head: &CipherHeader,
        has_cookie: bool,
        now: f64,
    ) -> Option<SessionCipher> {
        if !self.keys.knows_key(&head.session_id.name) {
            self.reports.drop("key");
            return None;
        }
        let tries = &mut self.tries(now)[usize::from(has_cookie)];
        if *tries >= TRIES_MAX {
            self.reports.drop("flood");
            return None;
        }
        *tries += 1;
        let cipher = self.keys.cipher(head.direction, &head.session_id);
        self.reports.decrypt(&cipher, datagram).map(|()| cipher)
    }

    fn tries(&mut self, now: f64) -> &mut [u32; 2] {
        if now >= self.tries_at {
            (self.tries_at, self.tries) = (now + TRIES_S, [0; 2]);
        }
        &mut self.tries
    }

    /// Keeps only the frames that this key may send. Returns their total length.
    fn filter_frames(&mut self, plaintext: &mut [u8], name: &KeyName, sender: SocketAddr) -> usize {
        let (role, is_client) = (name[4], self.keys.client_key.is_some());
        retain_frames(plaintext, |frame| {
            let (kind, requester) = kind_and_requester(frame);
            let required_role = self.roles[usize::from(kind)];
            if required_role == 0
                || (role != SERVER && requester != *name && !planted("asked-as-another"))
            {
                self.reports.drop(if required_role == 0 { "role" } else { "name" });
                return false;
            }
            let permitted = if is_client {
                self.answers[usize::from(kind)] || is_link_kind(kind)
            } else {
                required_role <= role || planted("role-not-asked-for")
            };
            if !permitted {
                self.reports.drop("role");
                if !is_client {
                    self.reports.emit(EventKind::LacksRole, sender, name, &frame[..HEADER_BYTES]);
                }
            }
            permitted
        })
    }

    fn handle_plaintext(&mut self, data: &mut [u8], sender: SocketAddr, now: f64) -> usize {
        let for_handshaker = data.len() >= HEADER_BYTES
            && (data[3] == REFUSAL
                || (is_link_kind(data[3]) && data.get(HEADER_BYTES) == Some(&DIAGNOSTIC_PROBE)));
        if (self.required && !planted("plain-taken-after-require")) || for_handshaker {
            self.reports.drop("plain");
            let tries = &mut self.tries(now)[0];
            // Use only the first tenth of the attempt budget, which leaves the rest for handshakes.
            if (HEADER_BYTES..=PLAINTEXT_BYTES_MAX).contains(&data.len()) && *tries < TRIES_MAX / 10
            {
                *tries += 1;
                self.reports.emit(EventKind::Plaintext, sender, &[], data);
            }
            return 0;
        }
        retain_frames(data, |frame| {
            let (kind, requester) = kind_and_requester(frame);
            if self.roles[usize::from(kind)] < SERVER {
                // Servers trust the key name in a client's request id, so plaintext must not use
                // one.
                if !is_link_kind(kind) && self.keys.knows_key(&requester) {
                    self.reports.drop("name");
                    return false;
                }
                if frame[20..28] != [0; 8] {
                    self.reports.record_seen(None, sender, now);
                }
            }
            true
        })
    }

    // Cookies.

    /// Rotates the cookie secret if it is due, twice if the process was paused for that long.
    fn rotate_if_due(&mut self, now: f64) {
        if now >= self.rotate_at + SECRET_S {
            self.rotate_secret();
            self.rotate_at = now;
        }
        if now >= self.rotate_at {
            self.rotate_secret();
            self.rotate_at += SECRET_S;
        }
    }

    fn rotate_secret(&mut self) {
        // A session not seen under the newest secret has no valid cookie after this rotation.
        self.previous_sessions = mem::take(&mut self.sessions);
        if planted("session-forgotten-before-its-pass") {
            self.previous_sessions.clear();
        }
        self.newest ^= 1;
        let secret = hmac::Key::new(hmac::HMAC_SHA256, &self.keys.random_bytes::<32>());
        self.secrets[self.newest as usize] = Some(secret);
    }

    /// Computes the cookie for an address. Its lowest bit identifies the secret that was used.
    fn cookie(&self, peer: SocketAddr, which: u32) -> u32 {
        let secret = self.secrets[which as usize].as_ref().expect("drawn by `keep_time`");
        let digest = hmac::sign(secret, format!("{} {}", peer.ip(), peer.port()).as_bytes());
        Fields(digest.as_ref()).u32() & !1 | which
    }

    fn is_valid_cookie(&self, peer: SocketAddr, cookie: u32) -> bool {
        cookie == self.cookie(peer, cookie & 1)
    }
}

/// Decrypts a datagram of a known session, unless it is a replay.
fn decrypt_once(
    reports: &mut Reports,
    session: &mut ReceiveSession,
    datagram: &mut [u8],
    head: &CipherHeader,
    sender: SocketAddr,
    now: f64,
) -> Option<()> {
    if session.window.is_fresh(head.counter) {
        if planted("window-moved-before-the-tag") {
            session.window.put(head.counter);
        }
        return reports.decrypt(&session.cipher, datagram);
    }
    reports.drop("copy");
    if now >= session.report_replay_at {
        reports.decrypt(&session.cipher, datagram)?;
        session.report_replay_at = now + 1.0;
        reports.emit(EventKind::Replayed, sender, &head.session_id.name, &head.session_id.session);
    }
    None
}

/// Records an authenticated datagram in the replay window and the last-seen table.
fn accept(reports: &mut Reports, session: &mut ReceiveSession, head: &CipherHeader, now: f64) {
    session.window.put(head.counter);
    if now >= session.record_seen_at {
        session.record_seen_at = now + 1.0;
        reports.record_seen(Some(head.session_id.name), session.from.0, now);
    }
}

fn payload_of(datagram: &mut [u8]) -> &mut [u8] {
    let end = datagram.len() - TAG_BYTES;
    &mut datagram[HEAD_BYTES..end]
}

/// Returns a frame's kind and the key name in its request id.
fn kind_and_requester(frame: &[u8]) -> (u8, KeyName) {
    (frame[3], Fields(&frame[28..]).array())
}

/// Returns the length of the first frame. The frame decoder validates it later.
fn frame_bytes(frames: &[u8]) -> usize {
    (Fields(&frames[12..]).u32() as usize).saturating_add(HEADER_BYTES).min(frames.len())
}

/// Moves the frames that `keeps` accepts to the front. Returns their total length.
fn retain_frames(plaintext: &mut [u8], mut keeps: impl FnMut(&[u8]) -> bool) -> usize {
    let (mut at, mut kept) = (0, 0);
    while at + HEADER_BYTES <= plaintext.len() {
        let end = at + frame_bytes(&plaintext[at..]);
        if keeps(&plaintext[at..end]) {
            if kept < at {
                plaintext.copy_within(at..end, kept);
            }
            kept += end - at;
        }
        at = end;
    }
    kept
}
