//! The terms under which the stream index lists an entry. Mirrors `storage_units/storage/terms.py`,
//! which defines them.

use std::iter::repeat_n;

use twox_hash::XxHash3_64;

use super::recent_streams::{ENTRY_HEAD_BYTES, Filter, RUN_BYTES, SUMMARY_BYTES};
use crate::batches::{decode_records, expand_batch};
use crate::compression::decompress;
use crate::entry;
use crate::link::frame::Fields;

const UNKNOWN_STREAMS: u64 = 0;
const UNKNOWN_KEYS: u64 = 1 << 32;
const STREAM: u64 = 2 << 32;
const KEY: u64 = 1 << 39;
const MULTIPLIER: u64 = 0x9E37_79B9_7F4A_7C15;
const KEY_TERMS_MAX: usize = 256;

/// The keys of an entry's Kafka batches are unknown if these have more bytes or records than this.
const EXPANDED_BYTES_MAX: usize = 16 << 20;
const EXPANDED_RECORDS_MAX: usize = 1 << 18;

/// They are also unknown if the batches have this many times the entry's size. A unit limits the
/// bytes that it handles in one step, and this lets that limit the time too.
const EXPANSION_MAX: usize = 64;

const COLUMN_RUNS: u8 = 1;
const COLUMN_KEYS: u8 = 3;
const COLUMN_BATCHES: u8 = 7;
const COLUMN_PARTS: u8 = 8;
const NULL: u32 = u32::MAX;

const CODEC_LARGE: u8 = 128;
const KEY_LIST_VERSION: u8 = 1;
const KEY_HASH_BYTES: usize = 5;

fn key_term(stream: u32, hash: u64) -> u64 {
    KEY | (hash ^ u64::from(stream)).wrapping_mul(MULTIPLIER) >> 25
}

/// Returns the terms of which an entry needs one to match a filter that names streams, ascending.
pub fn filter_terms(only: &Filter) -> Vec<u64> {
    let mut terms = vec![UNKNOWN_STREAMS];
    for &stream in &only.streams {
        if (1..=KEY_TERMS_MAX).contains(&(only.streams.len() * only.keys.len())) {
            terms.push(UNKNOWN_KEYS | u64::from(stream));
            terms.extend(only.keys.iter().map(|hash| key_term(stream, *hash)));
        } else {
            terms.push(STREAM | u64::from(stream));
        }
    }
    terms.sort_unstable();
    terms
}

/// Returns true if an entry has one of these ascending terms.
pub fn has_term(entry: &[u8], terms: &[u64]) -> bool {
    let mut found = false;
    entry_terms(entry, |term| found |= terms.binary_search(&term).is_ok());
    found
}

/// Calls `add` at least once with each term of an entry. Accepts malformed entries.
pub fn entry_terms(entry: &[u8], mut add: impl FnMut(u64)) {
    let Some(summary) = Filter::of_entry(entry) else { return add(UNKNOWN_STREAMS) };
    if summary.slots == 0 || add_decoded(entry, &mut add).is_some() {
        return;
    }
    if summary.streams.is_empty() {
        add(UNKNOWN_STREAMS);
    }
    let listed = if summary.streams.is_empty() { None } else { listed_keys(entry) };
    for stream in summary.streams.into_iter().map(u64::from) {
        add(STREAM | stream);
        if listed.is_none() {
            add(UNKNOWN_KEYS | stream);
        }
    }
    for &[a, b, c, d, e] in listed.unwrap_or_default() {
        add(KEY | u64::from_be_bytes([0, 0, 0, a, b, c, d, e]));
    }
}

/// Returns the hashes in a large append's main entry, which has a valid summary. Mirrors
/// `listed_keys` in `corfu/formats/large.py`.
fn listed_keys(entry: &[u8]) -> Option<&[[u8; KEY_HASH_BYTES]]> {
    let (head, rest) = entry.split_at(ENTRY_HEAD_BYTES);
    let (headers, body) = rest.split_at_checked(Fields(&head[4..]).u16().into())?;
    let (codec, columns) = headers[usize::from(Fields(&headers[2..]).u16())..].split_first()?;
    if head[1] != 0 || *codec != CODEC_LARGE || columns.is_empty() {
        return None;
    }
    let listed = body.get(4 * Fields(&head[8..]).u32() as usize..)?;
    let is_whole = listed.len() == u32::from_be_bytes(*body.first_chunk()?) as usize;
    let (hashes, rest) = listed.strip_prefix(&[KEY_LIST_VERSION])?.as_chunks();
    (is_whole && rest.is_empty()).then_some(hashes)
}

/// Adds the terms of an entry with a valid summary, or none if its columns cannot be decoded.
fn add_decoded(entry: &[u8], add: &mut impl FnMut(u64)) -> Option<()> {
    let end = ENTRY_HEAD_BYTES + usize::from(Fields(&entry[4..]).u16());
    let headers = &entry[ENTRY_HEAD_BYTES..end.min(entry.len())];
    let (codec, packed) = headers[usize::from(Fields(&headers[2..]).u16())..].split_first()?;
    let data = decompress(*codec, packed, None)?;
    let columns = Columns::decode(&data)?;
    let listed = &headers[SUMMARY_BYTES..][..RUN_BYTES * usize::from(headers[1])];
    let runs = if listed.is_empty() { columns.runs } else { listed };
    let (runs, []) = runs.as_chunks::<RUN_BYTES>() else { return None };
    let runs = runs.iter().map(|run| (Fields(run).u32(), Fields(&run[4..]).u32() as usize));
    if runs.len() == 0 || runs.clone().any(|(_, records)| records == 0) {
        return None;
    }
    let count: usize = runs.clone().map(|(_, records)| records).sum();
    if columns.batches.is_some() {
        let streams = runs.clone().flat_map(|(stream, batches)| repeat_n(stream, batches));
        let key_terms = batch_terms(entry, count, streams);
        for (stream, _) in runs {
            add(STREAM | u64::from(stream));
            if key_terms.is_none() {
                add(UNKNOWN_KEYS | u64::from(stream));
            }
        }
        key_terms.into_iter().flatten().for_each(add);
        return Some(());
    }
    let (lengths, mut keys) = match columns.keys {
        Some(column) => column.split_at_checked(4 * count)?,
        None => Default::default(),
    };
    let mut lengths = lengths.as_chunks().0.iter().map(|length| u32::from_be_bytes(*length));
    let total: u64 = lengths.clone().filter(|length| *length != NULL).map(u64::from).sum();
    if total != keys.len() as u64 {
        return None;
    }
    for (stream, records) in runs {
        add(STREAM | u64::from(stream));
        for length in lengths.by_ref().take(records).filter(|length| *length != NULL) {
            let (key, rest) = keys.split_at(length as usize);
            add(key_term(stream, XxHash3_64::oneshot(key)));
            keys = rest;
        }
    }
    Some(())
}

/// Returns the terms of the keys in an entry's `count` Kafka batches, given the stream of each.
/// Returns None if the batches are malformed or too large.
fn batch_terms(entry: &[u8], count: usize, streams: impl Iterator<Item = u32>) -> Option<Vec<u64>> {
    let (_, places) = entry::records(entry).filter(|(_, places)| places.len() == count + 1)?;
    let mut bytes_left = EXPANDED_BYTES_MAX.min(EXPANSION_MAX * entry.len());
    let (mut terms, mut records_left) = (Vec::new(), EXPANDED_RECORDS_MAX);
    for (stream, at) in streams.zip(places.windows(2)) {
        let batch = expand_batch(&entry[at[0] as usize..at[1] as usize], bytes_left)?;
        bytes_left -= batch.data.len();
        records_left = records_left.checked_sub(batch.count as usize)?;
        terms.reserve(batch.count as usize);
        decode_records(&batch.data, batch.count, batch.first_ms, |record| {
            if let Some(key) = record.key {
                terms.push(key_term(stream, XxHash3_64::oneshot(key)));
            }
        })?;
    }
    Some(terms)
}

/// The label columns that determine an entry's terms and counts.
#[derive(Default)]
pub(super) struct Columns<'a> {
    pub runs: &'a [u8],
    keys: Option<&'a [u8]>,
    pub batches: Option<&'a [u8]>,
    pub parts: &'a [u8],
}

impl<'a> Columns<'a> {
    pub fn decode(mut data: &'a [u8]) -> Option<Self> {
        let (mut columns, mut seen) = (Self::default(), [false; 256]);
        while let Some((&number, rest)) = data.split_first() {
            let (length, rest) = rest.split_first_chunk()?;
            let (column, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
            if std::mem::replace(&mut seen[usize::from(number)], true) {
                return None;
            }
            match number {
                COLUMN_RUNS => columns.runs = column,
                COLUMN_KEYS => columns.keys = Some(column),
                COLUMN_BATCHES => columns.batches = Some(column),
                COLUMN_PARTS => columns.parts = column,
                _ => {}
            }
            data = rest;
        }
        Some(columns)
    }
}
