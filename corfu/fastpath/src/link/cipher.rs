//! The seal: the one way in and out of an endpoint that has a key. The twin of `corfu/link/cipher.py`.
//!
//! What is unusual is only noted as news, for `corfu/link/handshake.py`. Frames are encrypted and
//! decrypted where they lie.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::mem;
use std::net::SocketAddr;
use std::ops::Range;

use ring::hmac;

use crate::link::endpoint::LINK_KINDS_MIN;
use crate::link::frame::{self, Fields, HEADER_BYTES, Head};
use crate::link::gaps::FRAGMENT_ACK;
use crate::link::outbox::Datagram;
use crate::link::sessions::{
    Cached, Cipher, Envelope, HEAD_BYTES, Hearing, KeyName, SEAL_BYTES, SealHead, Sending,
    TAG_BYTES, Who, derive,
};
use crate::planted::planted;

// The version, 1, and the direction. Notes go from guard to guard: greetings and their answers.
const TO_SERVER: u8 = 0x10;
const TO_PROGRAM: u8 = 0x11;
const NOTE: u8 = 0x12;

// Roles, as in `corfu/keys.py`.
const READER: u8 = 1;
const SERVER: u8 = 4;

// A kind of frame, and what probes may be about, as in `corfu/link/transfer.py`.
const REFUSAL: u8 = 242;
const GREETING: u8 = 0;
const QUESTION: u8 = 254;
const PASS: u8 = 255;

const NOTE_BYTES: usize = 29;

/// Where keys are required, a longer plain datagram is not even refused.
const PLAIN_BYTES_MAX: usize = 256;

/// RFC 9001, 6.6: so many may be sealed under one key of AES-GCM.
const SESSION_DATAGRAMS: u32 = 1 << 23;
const SESSIONS_MAX: usize = 16_384;

/// How often the secret of the passes is drawn anew. The one before counts, too.
const SECRET_S: f64 = 60.0;
const PASS_RENEW_S: f64 = 20.0;
const PASS_USE_S: f64 = 55.0;

/// So many tags outside known sessions are tried in `TRIES_S` without a right pass, and with one.
const TRIES_MAX: u32 = 1000;
const TRIES_S: f64 = 0.1;

const NEWS_MAX: usize = 16_384;

/// What was unusual.
#[derive(Clone, Copy)]
pub enum What {
    /// These frames cannot leave before the peer has given a pass.
    NoPass,
    /// The peer's pass is getting old.
    Renew,
    /// This note came.
    Noted,
    /// A datagram of this session had a wrong pass, or a revoked key.
    WrongPass,
    /// A counter of this session came twice: a copy, or its sender is a clone.
    Seen,
    /// The frame with this header takes a higher role.
    LacksRole,
    /// A plain datagram that begins with these bytes was not taken.
    Plain,
}

/// Fills a buffer with bytes that nobody else has.
pub type Entropy = Box<dyn FnMut(&mut [u8]) + Send>;

/// What the guard learns.
#[derive(Default)]
pub struct Told {
    /// What happened, the peer, a key name or nothing, and bytes as `What` says.
    pub news: Vec<(What, SocketAddr, Vec<u8>, Vec<u8>)>,
    /// How many datagrams or frames were dropped, by reason.
    pub drops: BTreeMap<&'static str, u64>,
    /// Which key, or none, was last heard from where and when, to about a second.
    pub last_seen: Cached<(Option<KeyName>, SocketAddr), f64>,
}

impl Told {
    fn tell(&mut self, what: What, peer: SocketAddr, name: &[u8], data: &[u8]) {
        if self.news.len() < NEWS_MAX {
            self.news.push((what, peer, name.to_vec(), data.to_vec()));
        }
    }

    fn drop(&mut self, reason: &'static str) {
        *self.drops.entry(reason).or_default() += 1;
    }

    fn hear(&mut self, name: Option<KeyName>, sender: SocketAddr, now: f64) {
        if self.last_seen.get(&(name, sender)).is_none_or(|at| now >= *at + 1.0) {
            self.last_seen.put((name, sender), now);
        }
    }

    fn decrypt(&mut self, cipher: &Cipher, datagram: &mut [u8]) -> Option<()> {
        if !cipher.decrypt(datagram) {
            self.drop("tag");
            return None;
        }
        Some(())
    }
}

/// The keys of a program or a server, and where sessions come from.
pub struct Keys {
    held: Option<(KeyName, [u8; 32])>,
    cluster: [u8; 8],
    cluster_keys: Vec<([u8; 4], [u8; 32])>,
    revoked: HashSet<Vec<u8>>,
    entropy: Entropy,
}

impl Keys {
    /// Tells whether these 9 bytes name a key that can be computed here.
    pub fn knows_key(&self, name: &KeyName) -> bool {
        match &self.held {
            Some((own, _)) => own == name,
            None => self.cluster_key(name).is_some() && (READER..=SERVER).contains(&name[4]),
        }
    }

    /// Tells whether a key is known and not revoked.
    pub fn is_valid_key(&self, name: &KeyName) -> bool {
        self.knows_key(name)
            && !self.revoked.contains(&name[..])
            && !self.revoked.contains(&name[..4])
    }

    fn cluster_key(&self, name: &KeyName) -> Option<&[u8; 32]> {
        self.cluster_keys.iter().find(|(id, _)| name.starts_with(id)).map(|(_, secret)| secret)
    }

    fn draw<const N: usize>(&mut self) -> [u8; N] {
        let mut drawn = [0; N];
        (self.entropy)(&mut drawn);
        drawn
    }

    fn cipher(&self, direction: u8, who: &Who) -> Cipher {
        let key = self.held.map(|(_, key)| key).unwrap_or_else(|| {
            let secret = self.cluster_key(&who.name).expect("a key that is known");
            derive(secret, b"corfu key", [&self.cluster, &who.name[4..]])
        });
        Cipher::new(&key, direction, &who.session)
    }

    fn begin(&mut self, direction: u8, name: KeyName) -> Sending {
        let who = Who { name, session: self.draw() };
        Sending { direction, who, cipher: self.cipher(direction, &who), counter: 0 }
    }

    fn sealed(
        &mut self,
        own: &mut Sending,
        pass: u32,
        salt: [u8; 6],
        plain: &mut [u8],
    ) -> Envelope {
        if own.counter >= SESSION_DATAGRAMS {
            *own = self.begin(own.direction, own.who.name);
        }
        own.encrypt(pass, salt, plain)
    }
}

/// The session with a server, and the pass that it gave.
struct Way {
    session: Sending,
    pass: u32,
    renew_at: f64,
    until: f64,
}

/// Seals what leaves and opens what arrives, once `set_client_key` or `set_server_keys` has given it keys.
pub struct DatagramCipher {
    /// Its keys.
    pub keys: Keys,
    /// What the guard learns.
    pub told: Told,
    roles: [u8; 256],
    answers: [bool; 256],
    required: bool,
    closed: bool,
    ways: Cached<SocketAddr, Way>,
    answering: Cached<KeyName, Sending>,
    noting: Cached<KeyName, Sending>,
    answered: Cached<Who, Cipher>,
    sessions: HashMap<Who, Hearing>,
    sessions_before: HashMap<Who, Hearing>,
    secrets: [Option<hmac::Key>; 2],
    newest: u32,
    turn_at: f64,
    tries_at: f64,
    tries: [u32; 2],
}

impl DatagramCipher {
    /// Makes one without keys. For each kind `roles` has the least role that may send it (0: nobody
    /// may), and `answers` whether it answers a request.
    pub fn new(roles: [u8; 256], answers: [bool; 256], entropy: Entropy) -> Self {
        let (cluster_keys, revoked) = Default::default();
        Self {
            keys: Keys { held: None, cluster: [0; 8], cluster_keys, revoked, entropy },
            told: Told::default(),
            roles,
            answers,
            required: true,
            closed: false,
            ways: Cached::default(),
            answering: Cached::default(),
            noting: Cached::default(),
            answered: Cached::default(),
            sessions: HashMap::new(),
            sessions_before: HashMap::new(),
            secrets: [None, None],
            newest: 0,
            turn_at: f64::NEG_INFINITY,
            tries_at: f64::NEG_INFINITY,
            tries: [0; 2],
        }
    }

    // What the guard says and asks.

    /// Makes it a program's, with this key.
    pub fn set_client_key(&mut self, name: KeyName, key: [u8; 32]) {
        self.keys.held = Some((name, key));
    }

    /// Makes it a server's, with these cluster keys. `revoked`: key names, and ids of cluster keys.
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
        self.ways.retain(|route| self.keys.is_valid_key(&route.session.who.name));
    }

    /// Seals nothing from now on: this is a forked child.
    pub fn close(&mut self) {
        self.closed = true;
    }

    /// Returns the pass that this process gives to an address.
    pub fn cookie_for(&mut self, peer: SocketAddr, now: f64) -> u32 {
        self.keep_time(now);
        self.pass(peer, self.newest)
    }

    /// Speaks to a server under this key, with the pass that it gave when it was asked.
    pub fn set_route(&mut self, to: SocketAddr, name: KeyName, pass: u32, asked_at: f64) {
        let session = match self.ways.remove(&to) {
            Some(route) if route.session.who.name == name => route.session,
            _ => self.keys.begin(TO_SERVER, name),
        };
        let (renew_at, until) = (asked_at + PASS_RENEW_S, asked_at + PASS_USE_S);
        self.ways.put(to, Way { session, pass, renew_at, until });
    }

    /// Returns the session with a server and its pass.
    pub fn route(&mut self, to: SocketAddr) -> Option<([u8; 8], u32)> {
        self.ways.get(&to).map(|route| (route.session.who.session, route.pass))
    }

    /// Goes on in a new session with a server, with the same pass.
    pub fn end_session(&mut self, to: SocketAddr) {
        if let Some(route) = self.ways.get(&to) {
            route.session.counter = SESSION_DATAGRAMS;
        }
    }

    /// Forgets the session with a server and its pass; None: those of all.
    pub fn forget_route(&mut self, to: Option<SocketAddr>) {
        match to {
            Some(to) => drop(self.ways.remove(&to)),
            None => self.ways = Cached::default(),
        }
    }

    /// Tells whether a request came under a reader's key.
    pub fn is_readers(&self, head: &Head) -> bool {
        let name: KeyName = Fields(&head.request.client).array();
        name[4] == READER && self.keys.knows_key(&name)
    }

    // The way out.

    /// Returns what may leave of these datagrams of frames, each under the key that is due.
    pub fn encrypt(&mut self, datagrams: Vec<Datagram>, now: f64) -> Vec<Datagram> {
        let mut leaving = Vec::with_capacity(datagrams.len());
        if self.closed {
            return leaving;
        }
        // Drawn after it is settled what leaves: copies of this process seal the same bytes, or
        // under another nonce.
        let salt = self.keys.draw();
        for Datagram { to, mut data, .. } in datagrams {
            while !data.is_empty() {
                let (name, end) = self.first_run(&data);
                let rest = data.split_off(end);
                let run = Datagram::new(to, mem::replace(&mut data, rest));
                leaving.extend(match name {
                    Some(name) => self.seal_answer(run, name, salt),
                    None => self.seal_request(run, salt, now),
                });
            }
        }
        leaving
    }

    /// Returns a note under a key, revoked or not; None if that is unknown, or after `close`.
    pub fn encrypt_control(
        &mut self,
        name: KeyName,
        pass: u32,
        mut note: Vec<u8>,
    ) -> Option<Vec<u8>> {
        if self.closed || !self.keys.knows_key(&name) {
            return None;
        }
        let session = match self.noting.get(&name) {
            Some(session) => session,
            None => self.noting.put(name, self.keys.begin(NOTE, name)),
        };
        let salt = self.keys.draw();
        let (head, tag) = self.keys.sealed(session, pass, salt, &mut note);
        Some([&head[..], &note, &tag].concat())
    }

    fn seal_answer(&mut self, mut run: Datagram, name: KeyName, salt: [u8; 6]) -> Option<Datagram> {
        if !self.keys.is_valid_key(&name) {
            self.told.drop("revoked");
            return None;
        }
        let session = match self.answering.get(&name) {
            Some(session) => session,
            None => self.answering.put(name, self.keys.begin(TO_PROGRAM, name)),
        };
        run.envelope = Some(self.keys.sealed(session, 0, salt, &mut run.data));
        Some(run)
    }

    fn seal_request(&mut self, mut run: Datagram, salt: [u8; 6], now: f64) -> Option<Datagram> {
        if let Some(route) = self.ways.get(&run.to).filter(|route| now < route.until) {
            if now >= route.renew_at {
                route.renew_at = now + 1.0;
                self.told.tell(What::Renew, run.to, &[], &[]);
            }
            run.envelope =
                Some(self.keys.sealed(&mut route.session, route.pass, salt, &mut run.data));
        } else if self.required {
            self.told.tell(What::NoPass, run.to, &[], &run.data);
            return None;
        }
        Some(run)
    }

    /// Returns to which program's key the first frames go, if to any, and where they end.
    fn first_run(&self, datagram: &[u8]) -> (Option<KeyName>, usize) {
        if self.keys.held.is_some() {
            return (None, datagram.len());
        }
        let (name, mut end) = (self.program_of(datagram), frame_bytes(datagram));
        while end < datagram.len() && self.program_of(&datagram[end..]) == name {
            end += frame_bytes(&datagram[end..]);
        }
        (name, end)
    }

    fn program_of(&self, frame: &[u8]) -> Option<KeyName> {
        let (kind, name) = kind_and_asker(frame);
        let goes_back = match kind {
            ..LINK_KINDS_MIN => self.answers[usize::from(kind)],
            _ if matches!(frame[HEADER_BYTES], GREETING | PASS) => true,
            // A Forward has its client's request id, too, but came from a server.
            FRAGMENT_ACK => self.roles[usize::from(frame[HEADER_BYTES])] < SERVER,
            _ => self.answers[usize::from(frame[HEADER_BYTES])],
        };
        (goes_back && self.keys.knows_key(&name) && name[4] < SERVER).then_some(name)
    }

    // The way in.

    /// Opens the datagrams that the kernel has joined; notes for each where its frames that count lie.
    pub fn decrypt(
        &mut self,
        data: &mut [u8],
        sender: SocketAddr,
        now: f64,
        opened: &mut VecDeque<Range<usize>>,
    ) {
        self.keep_time(now);
        if data.starts_with(&frame::MAGIC.to_be_bytes()) {
            let kept = self.take_plain(data, sender, now);
            if kept > 0 {
                opened.push_back(0..kept);
            }
            return;
        }
        let (mut at, is_program) = (0, self.keys.held.is_some());
        while let Some(head) = SealHead::read(&data[at..]) {
            let datagram = &mut data[at..at + head.length];
            // A program can compute both directions of its key: each side opens only one.
            let frames = match head.direction {
                TO_SERVER if !is_program => self.open_request(datagram, &head, sender, now),
                TO_PROGRAM if is_program || planted("answer-believed-from-a-program") => {
                    self.open_answer(datagram, &head, now)
                }
                NOTE if head.length == SEAL_BYTES + NOTE_BYTES => {
                    self.open_note(datagram, &head, sender, now);
                    None
                }
                _ => {
                    self.told.drop("junk");
                    None
                }
            };
            if frames.is_some() {
                let kept = self.allowed(inside(datagram), &head.who.name, sender);
                if kept > 0 {
                    opened.push_back(at + HEAD_BYTES..at + HEAD_BYTES + kept);
                }
            }
            at += head.length;
        }
        if at < data.len() {
            self.told.drop("junk");
        }
    }

    fn open_request(
        &mut self,
        datagram: &mut [u8],
        head: &SealHead,
        sender: SocketAddr,
        now: f64,
    ) -> Option<()> {
        let (who, from) = (&head.who, (sender, head.pass));
        let is_valid_key = self.keys.is_valid_key(&who.name);
        if let Some(session) = self.sessions.get_mut(who)
            && (session.from == from || planted("pass-good-for-two-addresses"))
            && (is_valid_key || planted("revoked-key-goes-on"))
        {
            open_once(&mut self.told, session, datagram, head, sender, now)?;
            note(&mut self.told, session, head, now);
            return Some(());
        }
        if !(is_valid_key && self.is_pass(sender, head.pass)) {
            self.try_unknown(datagram, head, false, now)?;
            self.told.drop(if is_valid_key { "pass" } else { "revoked" });
            self.told.tell(What::WrongPass, sender, &who.name, &who.session);
            return None;
        }
        let known = self.sessions.get_mut(who).or_else(|| self.sessions_before.get_mut(who));
        let mut session = if let Some(session) = known {
            open_once(&mut self.told, session, datagram, head, sender, now)?;
            self.sessions.remove(who).or_else(|| self.sessions_before.remove(who))?
        } else {
            let cipher = self.try_unknown(datagram, head, true, now)?;
            self.has_room(who, now).then(|| Hearing::new(cipher, from))?
        };
        // It is kept for as long as this pass counts.
        session.from = from;
        note(&mut self.told, &mut session, head, now);
        self.sessions.insert(*who, session);
        Some(())
    }

    fn has_room(&mut self, who: &Who, now: f64) -> bool {
        if self.sessions.len() + self.sessions_before.len() < SESSIONS_MAX || who.name[4] == SERVER
        {
            return true;
        }
        // To forget a session would let its copies in. So the passes end early, and the sessions
        // with them; at most once a second.
        self.told.drop("sessions");
        if now >= self.turn_at - SECRET_S + 1.0 {
            self.turn();
            self.turn_at = now + SECRET_S;
        }
        false
    }

    /// Answers need neither pass nor window: they count by their request id.
    fn open_answer(&mut self, datagram: &mut [u8], head: &SealHead, now: f64) -> Option<()> {
        if let Some(cipher) = self.answered.get(&head.who) {
            return self.told.decrypt(cipher, datagram);
        }
        let cipher = self.try_unknown(datagram, head, false, now)?;
        self.answered.put(head.who, cipher);
        Some(())
    }

    fn open_note(&mut self, datagram: &mut [u8], head: &SealHead, sender: SocketAddr, now: f64) {
        if self.try_unknown(datagram, head, self.is_pass(sender, head.pass), now).is_some() {
            self.told.tell(What::Noted, sender, &head.who.name, inside(datagram));
        }
    }

    /// Decrypts a datagram of an unknown session and returns its key, unless too many were tried lately.
    fn try_unknown(
        &mut self,
        datagram: &mut [u8],
        head: &SealHead,
        has_pass: bool,
        now: f64,
    ) -> Option<Cipher> {
        if !self.keys.knows_key(&head.who.name) {
            self.told.drop("key");
            return None;
        }
        let tries = &mut self.tries(now)[usize::from(has_pass)];
        if *tries >= TRIES_MAX {
            self.told.drop("flood");
            return None;
        }
        *tries += 1;
        let cipher = self.keys.cipher(head.direction, &head.who);
        self.told.decrypt(&cipher, datagram).map(|()| cipher)
    }

    fn tries(&mut self, now: f64) -> &mut [u32; 2] {
        if now >= self.tries_at {
            (self.tries_at, self.tries) = (now + TRIES_S, [0; 2]);
        }
        &mut self.tries
    }

    /// Keeps the frames that may come under this key; returns their bytes.
    fn allowed(&mut self, plain: &mut [u8], name: &KeyName, sender: SocketAddr) -> usize {
        let (role, is_program) = (name[4], self.keys.held.is_some());
        retain_frames(plain, |frame| {
            let (kind, asker) = kind_and_asker(frame);
            let takes = self.roles[usize::from(kind)];
            if takes == 0 || (role != SERVER && asker != *name && !planted("asked-as-another")) {
                self.told.drop(if takes == 0 { "role" } else { "name" });
                return false;
            }
            let may = if is_program {
                self.answers[usize::from(kind)] || kind >= LINK_KINDS_MIN
            } else {
                takes <= role || planted("role-not-asked-for")
            };
            if !may {
                self.told.drop("role");
                if !is_program {
                    self.told.tell(What::LacksRole, sender, name, &frame[..HEADER_BYTES]);
                }
            }
            may
        })
    }

    fn take_plain(&mut self, data: &mut [u8], sender: SocketAddr, now: f64) -> usize {
        let for_guard = data.len() >= HEADER_BYTES
            && (data[3] == REFUSAL
                || (data[3] >= LINK_KINDS_MIN && data.get(HEADER_BYTES) == Some(&QUESTION)));
        if (self.required && !planted("plain-taken-after-require")) || for_guard {
            self.told.drop("plain");
            let tries = &mut self.tries(now)[0];
            // Only from the first tenth of the tries, which leaves the rest to greetings.
            if (HEADER_BYTES..=PLAIN_BYTES_MAX).contains(&data.len()) && *tries < TRIES_MAX / 10 {
                *tries += 1;
                self.told.tell(What::Plain, sender, &[], data);
            }
            return 0;
        }
        retain_frames(data, |frame| {
            let (kind, asker) = kind_and_asker(frame);
            if self.roles[usize::from(kind)] < SERVER {
                // Cores believe the key name in a program's request.
                if kind < LINK_KINDS_MIN && self.keys.knows_key(&asker) {
                    self.told.drop("name");
                    return false;
                }
                if frame[20..28] != [0; 8] {
                    self.told.hear(None, sender, now);
                }
            }
            true
        })
    }

    // Passes.

    /// Draws the secrets that are due: both, if the process stood still for so long.
    fn keep_time(&mut self, now: f64) {
        if now >= self.turn_at + SECRET_S {
            self.turn();
            self.turn_at = now;
        }
        if now >= self.turn_at {
            self.turn();
            self.turn_at += SECRET_S;
        }
    }

    fn turn(&mut self) {
        // A session that was not heard under the newest secret has no pass that counts after this.
        self.sessions_before = mem::take(&mut self.sessions);
        if planted("session-forgotten-before-its-pass") {
            self.sessions_before.clear();
        }
        self.newest ^= 1;
        let secret = hmac::Key::new(hmac::HMAC_SHA256, &self.keys.draw::<32>());
        self.secrets[self.newest as usize] = Some(secret);
    }

    /// Its lowest bit tells which of the two secrets it is made with.
    fn pass(&self, peer: SocketAddr, which: u32) -> u32 {
        let secret = self.secrets[which as usize].as_ref().expect("drawn by `keep_time`");
        let digest = hmac::sign(secret, format!("{} {}", peer.ip(), peer.port()).as_bytes());
        Fields(digest.as_ref()).u32() & !1 | which
    }

    fn is_pass(&self, peer: SocketAddr, pass: u32) -> bool {
        pass == self.pass(peer, pass & 1)
    }
}

/// Decrypts a datagram of a known session, unless it has come before.
fn open_once(
    told: &mut Told,
    session: &mut Hearing,
    datagram: &mut [u8],
    head: &SealHead,
    sender: SocketAddr,
    now: f64,
) -> Option<()> {
    if session.window.lacks(head.counter) {
        if planted("window-moved-before-the-tag") {
            session.window.put(head.counter);
        }
        return told.decrypt(&session.cipher, datagram);
    }
    told.drop("copy");
    if now >= session.tell_at {
        told.decrypt(&session.cipher, datagram)?;
        session.tell_at = now + 1.0;
        told.tell(What::Seen, sender, &head.who.name, &head.who.session);
    }
    None
}

/// Notes a datagram that counts.
fn note(told: &mut Told, session: &mut Hearing, head: &SealHead, now: f64) {
    session.window.put(head.counter);
    if now >= session.note_at {
        session.note_at = now + 1.0;
        told.hear(Some(head.who.name), session.from.0, now);
    }
}

fn inside(datagram: &mut [u8]) -> &mut [u8] {
    let end = datagram.len() - TAG_BYTES;
    &mut datagram[HEAD_BYTES..end]
}

/// Returns a frame's kind, and the key name in its request id.
fn kind_and_asker(frame: &[u8]) -> (u8, KeyName) {
    (frame[3], Fields(&frame[28..]).array())
}

/// Returns how many of these bytes belong to the first frame. The decoder judges whether it is sound.
fn frame_bytes(frames: &[u8]) -> usize {
    (Fields(&frames[12..]).u32() as usize).saturating_add(HEADER_BYTES).min(frames.len())
}

/// Moves the frames that are kept to the beginning; returns their bytes.
fn retain_frames(plain: &mut [u8], mut keeps: impl FnMut(&[u8]) -> bool) -> usize {
    let (mut at, mut kept) = (0, 0);
    while at + HEADER_BYTES <= plain.len() {
        let end = at + frame_bytes(&plain[at..]);
        if keeps(&plain[at..end]) {
            if kept < at {
                plain.copy_within(at..end, kept);
            }
            kept += end - at;
        }
        at = end;
    }
    kept
}
