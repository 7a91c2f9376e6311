//! Reduces the reply to a `ReadPartial`: `Selector.reduce` in
//! `storage_units/handlers/selection.py`.

use super::reads::Listed;
use super::recent_streams::Filter;
use super::store::{self, Store};
use crate::entry::ENTRY_BYTES_MAX;
use crate::link::data_messages::Read;
use crate::partial::NO_RECORDS;
use crate::partial::choice::RecordChoice;
use crate::partial::reducer::{EntryReducer, PartialReader};

/// A reply ends once reducing its entries has taken about this long.
const REDUCING_US_MAX: usize = 2000;

/// A reply with fewer offsets compresses each entry by itself, which can use a dictionary.
const BLOCK_OFFSETS_MIN: usize = 4;

/// A block ends once it has this many uncompressed bytes, so that it fits in one part.
const PARTIAL_BLOCK_BYTES: usize = 48 << 10;

/// Returns true if an item is the partial entry without records.
pub fn has_no_records(listed: &Listed) -> bool {
    listed.stored.as_ref().is_some_and(|stored| stored.entry == NO_RECORDS)
}

/// Reduces the entries to the chosen records, and lowers `end` if the reply cannot have them all.
///
/// Entries without a chosen record are omitted, except for one in a reply that has nothing else.
pub fn reduce(store: &Store, read: &Read, only: &Filter, listed: &mut Vec<Listed>, end: &mut u64) {
    let Some(choice) = RecordChoice::decode(&only.choice) else { return };
    let mut streams = only.streams.clone();
    streams.sort_unstable();
    let uses_blocks = listed.len() >= BLOCK_OFFSETS_MIN;
    let reader =
        PartialReader { client: Some(read.request.client), streams: &streams, choice, uses_blocks };
    let bytes_max = ENTRY_BYTES_MAX.min(read.bytes_max as usize);
    store.reducer.with(|reducer| {
        let (until_us, mut size, mut omitted) = (reducer.spent_us + REDUCING_US_MAX, 0, None);
        let mut for_blocks = Vec::new();
        for mut each in std::mem::take(listed) {
            if reducer.spent_us >= until_us {
                *end = each.offset;
                break;
            }
            if let Some(whole) = &each.stored
                && let Some((partial, is_for_block)) =
                    reducer.reduce(each.offset, whole.name.digest, &whole.entry, &reader)
            {
                for_blocks.extend(is_for_block.then_some(each.offset));
                each.stored = Some(store::stored(whole.name.entry_id, partial.into()));
            }
            if has_no_records(&each) {
                omitted = Some(each);
                continue;
            }
            size += each.size();
            if size > bytes_max && !listed.is_empty() {
                *end = each.offset;
                break;
            }
            listed.push(each);
        }
        listed.extend(omitted.filter(|_| listed.is_empty()));
        if !for_blocks.is_empty() {
            *listed = with_blocks(reducer, listed, &for_blocks);
        }
    });
}

/// Replaces adjacent entries at these ascending offsets by blocks, each at its first offset.
fn with_blocks(reducer: &mut EntryReducer, listed: &[Listed], offsets: &[u64]) -> Vec<Listed> {
    let is_for_block = |each: &&Listed| offsets.binary_search(&each.offset).is_ok();
    let (mut rest, mut result) = (listed, Vec::new());
    while let Some(first) = rest.first() {
        let (mut entries, mut size) = (Vec::new(), 0);
        for each in rest.iter().take_while(is_for_block) {
            entries.extend(each.stored.as_ref().map(|stored| (each.offset, &stored.entry)));
            size += each.size();
            if size >= PARTIAL_BLOCK_BYTES {
                break;
            }
        }
        let stored = match &first.stored {
            Some(own) if !entries.is_empty() => {
                Some(store::stored(own.name.entry_id, reducer.encode_block(&entries).into()))
            }
            other => other.clone(),
        };
        result.push(Listed { offset: first.offset, stored });
        rest = &rest[entries.len().max(1)..];
    }
    result
}
