//! Reduces the reply to a `ReadPartial`: `Selector.reduce` in
//! `storage_units/handlers/selection.py`.

use super::reads::Listed;
use super::recent_streams::Filter;
use super::store::{self, Store};
use crate::entry::ENTRY_BYTES_MAX;
use crate::link::data_messages::Read;
use crate::partial::NO_RECORDS;
use crate::partial::choice::RecordChoice;
use crate::partial::reducer::Reader;

/// A reply ends once reducing its entries has taken about this long.
const REDUCING_US_MAX: usize = 2000;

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
    let reader = Reader { client: Some(read.request.client), streams: &streams, choice };
    let bytes_max = ENTRY_BYTES_MAX.min(read.bytes_max as usize);
    store.reducer.with(|reducer| {
        let (until_us, mut size, mut omitted) = (reducer.spent_us + REDUCING_US_MAX, 0, None);
        for mut each in std::mem::take(listed) {
            if reducer.spent_us >= until_us {
                *end = each.offset;
                break;
            }
            if let Some(whole) = &each.stored
                && let Some(partial) =
                    reducer.reduce(each.offset, whole.name.digest, &whole.entry, &reader)
            {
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
    });
}
