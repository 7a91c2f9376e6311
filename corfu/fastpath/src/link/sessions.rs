//! Building blocks of the cipher: key derivation, sessions, the replay window and a bounded map.

use std::collections::{BTreeMap, HashMap};
use std::hash::{Hash, Hasher};
use std::net::SocketAddr;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hkdf;

use crate::link::frame::Fields;
use crate::planted::planted;

const MAGIC: [u8; 2] = [0xC0, 0xF5];

/// Size of the header of an encrypted datagram.
pub const HEAD_BYTES: usize = 36;
/// Size of the authentication tag that follows the frames.
pub const TAG_BYTES: usize = 16;
/// The bytes that encryption adds to a datagram.
pub const CIPHER_OVERHEAD_BYTES: usize = HEAD_BYTES + TAG_BYTES;

const WINDOW: u64 = 8192;

/// Capacity of a `BoundedMap`. It is used only where evicting the oldest item is harmless.
const CACHED_MAX: usize = 4096;

/// The name of an access key: the cluster key's id, the role and the key's number.
pub type KeyName = [u8; 9];

/// Returns HKDF-SHA256 of a secret, as `corfu.keys.derive` does.
pub fn derive(secret: &[u8], label: &[u8], fields: [&[u8]; 2]) -> [u8; 32] {
    let mut derived = [0; 32];
    hkdf::Salt::new(hkdf::HKDF_SHA256, &[])
        .extract(secret)
        .expand(&[label, &[0], fields[0], fields[1]], hkdf::HKDF_SHA256)
        .and_then(|found| found.fill(&mut derived))
        .expect("the length of one hash");
    derived
}

/// Identifies a session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SessionId {
    /// The key from which the session is derived.
    pub name: KeyName,
    /// Random bytes chosen by the sender.
    pub session: [u8; 8],
}

impl Hash for SessionId {
    /// Hashes only the random bytes, as one integer, which is much faster than two byte arrays.
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(u64::from_ne_bytes(self.session));
    }
}

/// The cleartext header of an encrypted datagram, without the salt.
pub struct CipherHeader {
    /// The version and the direction.
    pub direction: u8,
    /// The length of the whole datagram.
    pub length: usize,
    /// The session that encrypted the datagram.
    pub session_id: SessionId,
    /// The cookie that the receiver issued to the sender's address.
    pub cookie: u32,
    /// The datagram's number within the session.
    pub counter: u32,
}

impl CipherHeader {
    /// Decodes the header of the first datagram. Returns None unless `data` starts with a whole
    /// one.
    pub fn read(data: &[u8]) -> Option<Self> {
        let mut fields = Fields(data.get(..HEAD_BYTES)?.strip_prefix(&MAGIC)?);
        let (direction, length) = (fields.u8(), usize::from(fields.u16()));
        let session_id = SessionId { name: fields.array(), session: fields.array() };
        let (cookie, _salt, counter) = (fields.u32(), fields.array::<6>(), fields.u32());
        let head = Self { direction, length, session_id, cookie, counter };
        (CIPHER_OVERHEAD_BYTES < length && length <= data.len()).then_some(head)
    }
}

/// The header and tag around encrypted frames.
pub type Envelope = ([u8; HEAD_BYTES], [u8; TAG_BYTES]);

/// AES-256-GCM under the key of one session.
pub struct SessionCipher(Box<LessSafeKey>);

impl SessionCipher {
    /// Derives the session's key from an access key.
    pub fn new(key: &[u8], direction: u8, session: &[u8; 8]) -> Self {
        let derived = derive(key, b"corfu session", [&[direction], session]);
        let key = UnboundKey::new(&AES_256_GCM, &derived).expect("a key of 32 bytes");
        Self(Box::new(LessSafeKey::new(key)))
    }

    /// Decrypts a whole datagram in place. Returns false if the tag is wrong.
    pub fn decrypt(&self, datagram: &mut [u8]) -> bool {
        let (head, rest) = datagram.split_at_mut(HEAD_BYTES);
        self.0.open_in_place(nonce(head), Aad::from(&head), rest).is_ok()
    }
}

/// Returns the nonce: salt, counter and two zero bytes.
fn nonce(head: &[u8]) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..10].copy_from_slice(&head[26..]);
    Nonce::assume_unique_for_key(nonce)
}

/// An outgoing session.
pub struct SendSession {
    /// The version and the direction.
    pub direction: u8,
    /// The session's id.
    pub session_id: SessionId,
    /// The session's cipher.
    pub cipher: SessionCipher,
    /// The counter of the next datagram.
    pub counter: u32,
}

impl SendSession {
    /// Encrypts frames in place, and returns the header and tag.
    pub fn encrypt(&mut self, cookie: u32, salt: [u8; 6], plaintext: &mut [u8]) -> Envelope {
        let length = u16::try_from(plaintext.len() + CIPHER_OVERHEAD_BYTES)
            .expect("no more than a datagram");
        let mut head = [0; HEAD_BYTES];
        head[..2].copy_from_slice(&MAGIC);
        head[2] = self.direction;
        head[3..5].copy_from_slice(&length.to_be_bytes());
        head[5..14].copy_from_slice(&self.session_id.name);
        head[14..22].copy_from_slice(&self.session_id.session);
        head[22..26].copy_from_slice(&cookie.to_be_bytes());
        head[26..32].copy_from_slice(&salt);
        head[32..].copy_from_slice(&self.counter.to_be_bytes());
        if !planted("nonce-used-twice") {
            self.counter += 1;
        }
        let tag =
            self.cipher.0.seal_in_place_separate_tag(nonce(&head), Aad::from(&head), plaintext);
        (head, Fields(tag.expect("no more than a datagram").as_ref()).array())
    }
}

/// An incoming session.
pub struct ReceiveSession {
    /// The session's cipher.
    pub cipher: SessionCipher,
    /// The sender's address and the cookie that was verified for it.
    pub from: (SocketAddr, u32),
    /// The counters that were received.
    pub window: ReplayWindow,
    /// The earliest time for the next update of the last-seen table.
    pub record_seen_at: f64,
    /// The earliest time for the next replay event.
    pub report_replay_at: f64,
}

impl ReceiveSession {
    /// Creates a session with an empty replay window.
    pub fn new(cipher: SessionCipher, from: (SocketAddr, u32)) -> Self {
        let (record_seen_at, report_replay_at) = (f64::NEG_INFINITY, f64::NEG_INFINITY);
        Self { cipher, from, window: ReplayWindow::default(), record_seen_at, report_replay_at }
    }
}

/// A ring of bits that records which of the most recent counters were received.
pub struct ReplayWindow {
    /// One more than the highest counter received.
    end: u64,
    seen: Box<[u64; WINDOW as usize / 64]>,
}

impl Default for ReplayWindow {
    fn default() -> Self {
        Self { end: 0, seen: Box::new([0; WINDOW as usize / 64]) }
    }
}

impl ReplayWindow {
    /// Returns true if the counter has certainly not been received before.
    pub fn is_fresh(&self, counter: u32) -> bool {
        let counter = u64::from(counter);
        let (word, bit) = place(counter);
        counter >= self.end || (self.end - counter <= WINDOW && self.seen[word] & bit == 0)
    }

    /// Marks a fresh counter as received.
    pub fn put(&mut self, counter: u32) {
        let counter = u64::from(counter);
        for (word, bit) in (self.end..counter).take(WINDOW as usize).map(place) {
            self.seen[word] &= !bit;
        }
        let (word, bit) = place(counter);
        if counter >= self.end || !planted("late-datagram-taken-twice") {
            self.seen[word] |= bit;
        }
        self.end = self.end.max(counter + 1);
    }
}

fn place(counter: u64) -> (usize, u64) {
    ((counter % WINDOW / 64) as usize, 1 << (counter % 64))
}

/// A map that evicts its oldest item when it is full.
pub struct BoundedMap<K, V> {
    rows: HashMap<K, (u64, V)>,
    order: BTreeMap<u64, K>,
}

impl<K, V> Default for BoundedMap<K, V> {
    fn default() -> Self {
        Self { rows: HashMap::new(), order: BTreeMap::new() }
    }
}

impl<K: Copy + Eq + Hash, V> BoundedMap<K, V> {
    /// Returns the value for a key.
    pub fn get(&mut self, key: &K) -> Option<&mut V> {
        self.rows.get_mut(key).map(|(_, value)| value)
    }

    /// Inserts a value as the newest item.
    pub fn put(&mut self, key: K, value: V) -> &mut V {
        self.remove(&key);
        if self.rows.len() >= CACHED_MAX
            && let Some((_, oldest)) = self.order.pop_first()
        {
            self.rows.remove(&oldest);
        }
        let number = self.order.last_key_value().map_or(0, |(newest, _)| newest + 1);
        self.order.insert(number, key);
        &mut self.rows.entry(key).or_insert((number, value)).1
    }

    /// Removes a key and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let (number, value) = self.rows.remove(key)?;
        self.order.remove(&number);
        Some(value)
    }

    /// Keeps only the values that `keeps` accepts.
    pub fn retain(&mut self, keeps: impl Fn(&V) -> bool) {
        self.rows.retain(|_, (_, value)| keeps(value));
        self.order.retain(|_, key| self.rows.contains_key(key));
    }

    /// Iterates over the items, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.order.values().map(|key| (key, &self.rows[key].1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_accepts_unseen_counters_that_are_not_too_old() {
        let mut window = ReplayWindow::default();
        for counter in [0, 5, 9, 8200, 8000] {
            assert!(window.is_fresh(counter));
            window.put(counter);
        }
        assert!([10, 8192, 8197, 8199, 8201].iter().all(|counter| window.is_fresh(*counter)));
        assert!(![0, 7, 8, 9, 8000, 8200].iter().any(|counter| window.is_fresh(*counter)));
        window.put(u32::MAX);
        assert!((1..8192).all(|behind| window.is_fresh(u32::MAX - behind)));
        assert!(!window.is_fresh(u32::MAX) && !window.is_fresh(u32::MAX - 8192));
    }

    #[test]
    fn full_map_evicts_the_least_recently_inserted_key() {
        let mut table = BoundedMap::default();
        for key in (0..CACHED_MAX).chain([0, CACHED_MAX]) {
            table.put(key, ());
        }
        let keys: Vec<_> = table.iter().map(|(key, ())| *key).collect();
        assert_eq!(keys, (2..CACHED_MAX).chain([0, CACHED_MAX]).collect::<Vec<_>>());
    }
}
