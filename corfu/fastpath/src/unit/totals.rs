//! The number and size of each stream's records. Mirrors `corfu/formats/stream_totals.py`.

use super::recent_streams::{ENTRY_HEAD_BYTES, RUN_BYTES, RUNS_MAX, SUMMARY_BYTES};
use super::terms::Columns;
use crate::compression::decompress;
use crate::link::frame::Fields;

const SIZE_ESTIMATED: u32 = 1;
const UNREADABLE: Count = Count { stream: u32::MAX, flags: 3, records: 1, size: 0 };

const CODEC_LARGE: u8 = 128;
const BATCH_LABEL_BYTES: usize = 67;
const BATCH_COUNT_AT: usize = 28;
const TOTAL_BYTES: usize = 40;

/// Some records of one stream. `size` is the uncompressed size of their values.
#[derive(Clone, Copy, Debug)]
pub struct Count {
    stream: u32,
    flags: u32,
    records: u64,
    size: u64,
}

impl Count {
    /// Adds another count if it has the same stream, and returns whether it has.
    fn add(&mut self, other: &Self) -> bool {
        if self.stream == other.stream {
            self.flags |= other.flags;
            self.records += other.records;
            self.size += other.size;
        }
        self.stream == other.stream
    }
}

/// A count, and the offsets of its first and last record.
pub type Total = (Count, u64, u64);

/// Replaces `counts` with one count for each stream of an entry. Accepts malformed entries.
pub fn count_entry(entry: &[u8], counts: &mut Vec<Count>) {
    counts.clear();
    let add = |stream, flags, records, size| counts.push(Count { stream, flags, records, size });
    if count_runs(entry, add).is_none() {
        counts.push(UNREADABLE);
    }
    counts.sort_unstable_by_key(|count| count.stream);
    counts.dedup_by(|next, kept| kept.add(next));
}

/// Calls `add` for each run or Kafka batch, or never if the entry cannot be decoded.
fn count_runs(entry: &[u8], mut add: impl FnMut(u32, u32, u64, u64)) -> Option<()> {
    let (head, rest) = entry.split_at_checked(ENTRY_HEAD_BYTES)?;
    if head[0] != 1 {
        return Some(());
    }
    let (headers, body) = rest.split_at_checked(Fields(&head[4..]).u16().into())?;
    let count = first_u32(&head[8..]).filter(|count| *count > 0)?;
    let is_compressed = head[1] != 0;
    let packed_bytes = if is_compressed { first_u32(body)? } else { body.len() as u64 };
    let size = packed_bytes.checked_sub(4 * count)?;
    if headers.is_empty() {
        add(0, 0, count, size);
        return Some(());
    }
    let (listed, codec, packed) = split_headers(headers)?;
    let is_large = codec == CODEC_LARGE;
    if is_large && packed.is_empty() {
        return Some(());
    }
    let expanded;
    let columns = if codec == 0 || is_large {
        Columns::decode(packed)?
    } else if listed.is_empty() {
        expanded = decompress(codec, packed, None)?;
        Columns::decode(&expanded)?
    } else {
        Columns::default()
    };
    if let Some(column) = columns.batches {
        return count_batches(column, add);
    }
    let runs = if listed.is_empty() { columns.runs } else { listed };
    let (runs, []) = runs.as_chunks::<RUN_BYTES>() else { return None };
    let runs = runs.iter().map(|run| (Fields(run).u32(), u64::from(Fields(&run[4..]).u32())));
    if runs.clone().map(|run| run.1).sum::<u64>() != count {
        return None;
    }
    let size = if is_large { first_u32(columns.parts)? } else { size };
    let mut lengths = body.as_chunks().0.iter().map(|each| u64::from(u32::from_be_bytes(*each)));
    for (stream, records) in runs {
        if records == count && !is_large {
            add(stream, 0, count, size);
        } else if is_compressed || is_large {
            add(stream, SIZE_ESTIMATED, records, size * records / count);
        } else {
            add(stream, 0, records, lengths.by_ref().take(records as usize).sum());
        }
    }
    Some(())
}

/// Returns the streams in some entries' labels, possibly repeated or without stream 0. `None` if one
/// belongs to a large append, or cannot be decoded without a dictionary.
pub fn label_streams(labels: &[impl AsRef<[u8]>]) -> Option<Vec<u32>> {
    let (mut streams, mut seen) = (Vec::new(), [0; 256]);
    for headers in labels.iter().map(AsRef::as_ref).filter(|headers| !headers.is_empty()) {
        let (mut runs, codec, packed) =
            split_headers(headers).filter(|each| each.1 != CODEC_LARGE)?;
        let expanded;
        if runs.is_empty() {
            expanded = decompress(codec, packed, None)?;
            runs = Columns::decode(&expanded)?.runs;
        }
        for &[a, b, c, d, ..] in runs.as_chunks::<RUN_BYTES>().0 {
            let (stream, last) = (u32::from_be_bytes([a, b, c, d]), &mut seen[usize::from(d)]);
            if *last != stream {
                *last = stream;
                streams.push(stream);
            }
        }
    }
    Some(streams)
}

/// Returns the runs in the summary, the codec of the columns, and the columns.
fn split_headers(headers: &[u8]) -> Option<(&[u8], u8, &[u8])> {
    let mut fields = Fields(headers.get(..SUMMARY_BYTES)?);
    let (form, runs) = (fields.u8(), usize::from(fields.u8()));
    let (summary, rest) = headers.split_at_checked(fields.u16().into())?;
    let listed = summary.get(SUMMARY_BYTES..SUMMARY_BYTES + RUN_BYTES * runs)?;
    let (codec, packed) = rest.split_first()?;
    (form == 1 && runs <= RUNS_MAX).then_some((listed, *codec, packed))
}

fn count_batches(column: &[u8], mut add: impl FnMut(u32, u32, u64, u64)) -> Option<()> {
    let (width, labels) = column.split_first().map(|(width, rest)| (usize::from(*width), rest))?;
    if width < BATCH_LABEL_BYTES || labels.is_empty() || !labels.len().is_multiple_of(width) {
        return None;
    }
    for label in labels.chunks_exact(width) {
        let mut fields = Fields(&label[BATCH_COUNT_AT..]);
        add(Fields(label).u32(), SIZE_ESTIMATED, fields.u32().into(), fields.u32().into());
    }
    Some(())
}

fn first_u32(data: &[u8]) -> Option<u64> {
    data.first_chunk().map(|bytes| u32::from_be_bytes(*bytes).into())
}

/// Encodes one total for each stream, in ascending order.
pub fn encode_totals(mut totals: Vec<Total>) -> Vec<u8> {
    totals.sort_by_key(|total| total.0.stream);
    let mut encoded = Vec::new();
    for same in totals.chunk_by(|a, b| a.0.stream == b.0.stream) {
        let (mut sum, mut first, mut last) = same[0];
        for total in &same[1..] {
            sum.add(&total.0);
            (first, last) = (first.min(total.1), last.max(total.2));
        }
        let stream_and_flags = u64::from(sum.stream) | u64::from(sum.flags) << 32;
        for field in [stream_and_flags, sum.records, sum.size, first, last] {
            encoded.extend(field.to_le_bytes());
        }
    }
    encoded
}

/// Combines the concatenated results of `encode_totals`.
pub fn merge_totals(data: &[u8]) -> Vec<u8> {
    let decode = |row: &[u8; TOTAL_BYTES]| {
        let field = |number: usize| u64::from_le_bytes(row.as_chunks().0[number]);
        let (stream, flags) = (field(0) as u32, (field(0) >> 32) as u32);
        (Count { stream, flags, records: field(1), size: field(2) }, field(3), field(4))
    };
    encode_totals(data.as_chunks().0.iter().map(decode).collect())
}
