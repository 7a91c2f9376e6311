//! Reduces entries to partial entries: `EntryReducer` in `corfu/formats/reducer.py`, which also
//! explains the constants.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Weak};

use twox_hash::XxHash3_64;

use super::choice::{ACCEPTS_ZSTD, BY_KEY, RecordChoice, STORED_RECORDS};
use super::expanded::{Expanded, Row, Sections};
use super::{BLOCK_MARKER, MARKER, NO_RECORDS, encode};
use crate::compression::{CODEC_NONE, Dictionary, compress};
use crate::entry::{self, ENTRY_BYTES_MAX};
use crate::unit::ordered_map::OrderedMap;

const CACHED_OVERHEAD_BYTES: usize = 512;
const DICTIONARIES_MAX: usize = 16;
const DICTIONARY_CLIENTS_MAX: usize = 16384;
const COMPRESSED_PERCENT_MAX: usize = 40;
const MIXED_BYTES_MIN: usize = 4096;
const BLOCK_ENTRY_BYTES_MAX: usize = 8192;
const FAILURE_US: usize = 1000;

/// The id of a client, or None for the server itself.
pub type Client = Option<[u8; 16]>;

/// A reader and the records that it wants.
pub struct PartialReader<'a> {
    /// The client whose dictionaries are used.
    pub client: Client,
    /// The wanted streams, in ascending order; empty for all.
    pub streams: &'a [u32],
    /// The wanted records of those streams.
    pub choice: RecordChoice<'a>,
    /// Whether the caller compresses small partial entries together, with `encode_block`.
    pub uses_blocks: bool,
}

/// The result of expanding an entry, with all that it depends on.
struct Cached {
    entry: (u64, u64),
    streams: Vec<u32>,
    dictionary: Weak<Dictionary>,
    expanded: Option<Arc<Expanded>>,
}

impl Cached {
    fn size(&self) -> usize {
        CACHED_OVERHEAD_BYTES + self.expanded.as_deref().map_or(0, Expanded::size)
    }
}

/// Builds partial entries, and caches expanded entries for the other members of a group.
#[derive(Default)]
pub struct EntryReducer {
    /// The estimated microseconds of all work so far.
    pub spent_us: usize,
    cache: OrderedMap<Cached>,
    cache_bytes: usize,
    cache_bytes_max: usize,
    dictionaries: VecDeque<(Arc<Dictionary>, BTreeSet<Client>)>,
}

impl EntryReducer {
    /// Creates a reducer with a limit for its cache.
    pub fn new(cache_bytes_max: usize) -> Self {
        Self { cache_bytes_max, ..Self::default() }
    }

    /// Adds a dictionary for one client's reads. Returns None if it is invalid.
    pub fn add_dictionary(&mut self, client: Client, bytes: &[u8]) -> Option<()> {
        let (dictionary, mut clients) =
            match self.dictionaries.iter().position(|(known, _)| known.bytes == bytes) {
                Some(at) => self.dictionaries.remove(at)?,
                None => (Arc::new(Dictionary::load(bytes)?), BTreeSet::new()),
            };
        if clients.len() == DICTIONARY_CLIENTS_MAX {
            clients.clear();
        }
        clients.insert(client);
        self.dictionaries.push_front((dictionary, clients));
        self.dictionaries.truncate(DICTIONARIES_MAX);
        Some(())
    }

    /// Returns the partial entry for a reader, and whether it belongs in a block. Returns None if
    /// the whole entry is to be sent.
    pub fn reduce(
        &mut self,
        offset: u64,
        digest: u64,
        entry: &[u8],
        reader: &PartialReader<'_>,
    ) -> Option<(Vec<u8>, bool)> {
        if let [MARKER | BLOCK_MARKER, ..] = entry {
            // The stored entry is unreadable, and must not pass for a partial one.
            return Some((vec![MARKER], false));
        }
        let choice = reader.choice.at(offset)?;
        if choice.has_everything()
            && (entry.len() < MIXED_BYTES_MIN || Sections::of(entry)?.has_only(reader.streams))
        {
            return None;
        }
        self.spent_us += 1;
        if Sections::of(entry).is_some_and(|sections| sections.is_large()) {
            return None;
        }
        let (partial, is_for_block) = if choice.has(STORED_RECORDS) {
            self.verify(entry, digest)?;
            let (timestamp_us, places) = entry::records(entry)?;
            self.spent_us += places.len() / 128;
            let records = places.windows(2).map(|at| &entry[at[0] as usize..at[1] as usize]);
            let chosen = (0..).zip(records).filter(|(index, _)| choice.has_index(*index));
            (encode(timestamp_us, &[], &chosen.collect::<Vec<_>>()), false)
        } else {
            self.with_labels((offset, digest), entry, &PartialReader { choice, ..*reader })?
        };
        (is_for_block || partial.len() < entry.len()).then_some((partial, is_for_block))
    }

    /// Compresses partial entries, which come with their ascending offsets, as one block.
    pub fn encode_block(&mut self, entries: &[(u64, impl AsRef<[u8]>)]) -> Vec<u8> {
        let mut plain = vec![BLOCK_MARKER, CODEC_NONE];
        for (offset, entry) in entries {
            plain.extend(offset.to_be_bytes());
            plain.extend((entry.as_ref().len() as u32).to_be_bytes());
            plain.extend_from_slice(entry.as_ref());
        }
        self.spent_us += 10;
        Self::compress(plain, None)
    }

    /// Compresses the bytes after the marker and the codec, if that makes them smaller.
    fn compress(plain: Vec<u8>, dictionary: Option<&Dictionary>) -> Vec<u8> {
        let mut packed = vec![plain[0]];
        let is_packed = compress(&plain[2..], dictionary, &mut packed).is_some();
        if is_packed && packed.len() < plain.len() { packed } else { plain }
    }

    fn with_labels(
        &mut self,
        name: (u64, u64),
        entry: &[u8],
        reader: &PartialReader<'_>,
    ) -> Option<(Vec<u8>, bool)> {
        let (sections, choice) = (Sections::of(entry)?, reader.choice);
        let mut own = self.dictionaries.iter().filter(|each| each.1.contains(&reader.client));
        let dictionary = match sections.dictionary_id() {
            Some(id) => Some(own.find(|each| each.0.id == id)?.0.clone()),
            None => None,
        };
        let expanded = self.expand(name, entry, sections, reader.streams, dictionary.as_ref())?;
        let by_key = choice.has(BY_KEY);
        let is_chosen =
            |row: &&Row| choice.has_slot(row.slot(by_key)) && choice.has_index(row.index);
        let rows: Vec<_> = expanded.rows.iter().filter(is_chosen).collect();
        self.spent_us += expanded.rows.len() / 256;
        if rows.is_empty() {
            return Some((NO_RECORDS.to_vec(), false));
        }
        let is_costly =
            expanded.is_compressed && 100 * rows.len() > COMPRESSED_PERCENT_MAX * expanded.count;
        if is_costly || rows.len() == expanded.count {
            return None;
        }
        if expanded.refers_to_entry() {
            self.verify(entry, name.1)?;
        }
        let plain = expanded.encode(&rows, entry, by_key);
        self.spent_us += 2 + rows.len() / 16 + plain.len() / 4096;
        if !(expanded.is_compressed && choice.has(ACCEPTS_ZSTD)) || plain.len() > ENTRY_BYTES_MAX {
            return Some((plain, false));
        }
        self.spent_us += plain.len() / 256;
        if reader.uses_blocks && plain.len() <= BLOCK_ENTRY_BYTES_MAX {
            return Some((plain, true));
        }
        self.spent_us += 10;
        Some((Self::compress(plain, reader.client.and(dictionary.as_deref())), false))
    }

    /// Returns None if an entry is corrupt: rule `verify-before-reducing`.
    fn verify(&mut self, entry: &[u8], digest: u64) -> Option<()> {
        self.spent_us += entry.len() / 8192;
        (XxHash3_64::oneshot(entry) == digest).then_some(())
    }

    /// Returns the records of the entry with this offset and digest, from the cache if possible.
    fn expand(
        &mut self,
        name: (u64, u64),
        entry: &[u8],
        sections: Sections<'_>,
        streams: &[u32],
        dictionary: Option<&Arc<Dictionary>>,
    ) -> Option<Arc<Expanded>> {
        let mix = |key, stream: &u32| XxHash3_64::oneshot_with_seed(key, &stream.to_be_bytes());
        let key = streams.iter().fold(name.0, mix);
        let used = dictionary.map(Arc::downgrade).unwrap_or_default();
        if let Some(cached) = self.cache.get(key)
            && (cached.entry, &cached.streams[..]) == (name, streams)
            && cached.dictionary.ptr_eq(&used)
        {
            return cached.expanded.clone();
        }
        self.verify(entry, name.1)?;
        let expanded =
            Expanded::new(sections, streams, dictionary.map(Arc::as_ref), &mut self.spent_us);
        self.spent_us += if expanded.is_none() { FAILURE_US } else { 0 };
        let (streams, expanded) = (streams.to_vec(), expanded.map(Arc::new));
        let cached = Cached { entry: name, streams, dictionary: used, expanded: expanded.clone() };
        self.cache_bytes += cached.size();
        self.cache_bytes -= self.cache.push(key, cached).map_or(0, |before| before.size());
        while self.cache_bytes > self.cache_bytes_max {
            self.cache_bytes -= self.cache.remove_first().expect("a counted item").size();
        }
        expanded
    }
}
