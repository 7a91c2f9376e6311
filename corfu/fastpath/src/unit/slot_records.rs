//! Reduces an entry to the records of some hash slots. The Python fallback is
//! `only_records_of_slots` in `corfu/formats/filters.py`.

use super::recent_streams::ENTRY_HEAD_BYTES;
use crate::entry;
use crate::labels::{self, GROUP_SLOTS};

/// With fewer bytes per record, most of the work is in the labels, which every reader gets.
const RECORD_BYTES_MIN: usize = 256;

/// Returns an entry in which the records outside the slot `groups` are empty, or None if the whole
/// entry is to be sent.
pub fn only_records_of_slots(whole: &[u8], groups: u64) -> Option<Vec<u8>> {
    let (_, places) = entry::records(whole)?;
    let (headers, count) = (entry::headers(whole), places.len() - 1);
    let split = labels::split_uncompressed(headers)?;
    if split.groups & !groups == 0 || whole.len() < RECORD_BYTES_MIN * count {
        return None;
    }
    let labels = labels::decode(Some(split.runs), split.groups, split.columns, count)?;
    let records = labels.iter().zip(places.windows(2)).map(|((slot, _), place)| {
        let is_wanted = groups >> (slot / GROUP_SLOTS) & 1 == 1;
        &whole[place[0] as usize..if is_wanted { place[1] } else { place[0] } as usize]
    });
    let size = places[0] as usize + records.clone().map(<[u8]>::len).sum::<usize>();
    let mut stripped = Vec::with_capacity(size);
    stripped.extend_from_slice(&whole[..ENTRY_HEAD_BYTES + headers.len()]);
    stripped.extend(records.clone().flat_map(|record| (record.len() as u32).to_be_bytes()));
    records.for_each(|record| stripped.extend_from_slice(record));
    Some(stripped)
}
