//! An entry's records after decompression and decoding, from which partial entries are built.

use std::ops::Range;

use crate::batches::{ExpandedBatch, Record, decode_records, expand_batch};
use crate::compression::{BATCH_GZIP, CODEC_NONE, Dictionary, decompress, dictionary_id};
use crate::entry::{self, HEAD_BYTES};
use crate::labels::{self, Label, SLOTS, slot_of};
use crate::link::frame::Fields;

/// An entry is sent whole if its wanted Kafka batches expand to more bytes or records than this.
const EXPANDED_BYTES_MAX: usize = 8 << 20;
const EXPANDED_RECORDS_MAX: usize = 1 << 17;

const CODEC_LARGE: u8 = 128;
const BATCH_RECORDS_MAX: u32 = 1 << 20;
const BATCH_LABEL_BYTES: usize = 67;

/// The end of the year 9999. A record with a later time gets the time of its entry.
const TIME_MS_END: i64 = 253_402_300_799_000;

/// One record. `key` and `headers` are ranges of `Expanded::labels`.
pub struct Row {
    /// The index that readers know it by.
    pub index: u32,
    stream: u32,
    stored_slot: u16,
    key_slot: u16,
    is_null: bool,
    time_us: Option<i64>,
    key: Option<Range<u32>>,
    headers: Range<u32>,
    data: Range<u32>,
}

impl Row {
    /// Returns the hash slot under one of the two mappings.
    pub fn slot(&self, by_key: bool) -> u16 {
        if by_key { self.key_slot } else { self.stored_slot }
    }
}

/// The records that an entry has of some streams.
#[derive(Default)]
pub struct Expanded {
    /// The records, in order.
    pub rows: Vec<Row>,
    /// The number of records of all streams.
    pub count: usize,
    /// Whether the writer has compressed any of it.
    pub is_compressed: bool,
    has_batches: bool,
    timestamp_us: u64,
    labels: Vec<u8>,
    /// The records' data, or None if the rows refer to the stored entry.
    data: Option<Vec<u8>>,
}

/// An entry's summary, and the codec and the bytes of its columns and of its records.
pub struct Sections<'a> {
    entry: &'a [u8],
    runs: Vec<(u32, u32)>,
    groups: u64,
    columns: (u8, &'a [u8]),
    records: (u8, &'a [u8]),
}

impl<'a> Sections<'a> {
    /// Returns None if the entry has no labels, or is malformed.
    pub fn of(entry: &'a [u8]) -> Option<Self> {
        let (head, rest) = entry.split_at_checked(HEAD_BYTES)?;
        let (headers, records) = rest.split_at_checked(Fields(&head[4..]).u16().into())?;
        let (codec, split) = labels::split(headers)?;
        let (columns, records) = ((codec, split.columns), (head[1], records));
        Some(Self { entry, runs: split.runs, groups: split.groups, columns, records })
    }

    /// Returns true if the entry belongs to a large append, whose records are in its parts.
    pub fn is_large(&self) -> bool {
        self.columns.0 == CODEC_LARGE
    }

    /// Returns true if the summary shows that the entry has no other than these streams.
    pub fn has_only(&self, streams: &[u32]) -> bool {
        !self.runs.is_empty() && self.runs.iter().all(|run| streams.contains(&run.0))
    }

    /// Returns the id of the dictionary that the entry needs, if any.
    pub fn dictionary_id(&self) -> Option<u64> {
        [self.records, self.columns].into_iter().find_map(|each| dictionary_id(each.0, each.1))
    }
}

fn push(buffer: &mut Vec<u8>, bytes: &[u8]) -> Range<u32> {
    buffer.extend_from_slice(bytes);
    (buffer.len() - bytes.len()) as u32..buffer.len() as u32
}

fn slice<'a>(buffer: &'a [u8], range: &Range<u32>) -> &'a [u8] {
    &buffer[range.start as usize..range.end as usize]
}

impl Expanded {
    /// Decodes the records of `streams` (empty: all), and adds the estimated cost to `spent_us`.
    pub fn new(
        sections: Sections<'_>,
        streams: &[u32],
        dictionary: Option<&Dictionary>,
        spent_us: &mut usize,
    ) -> Option<Self> {
        let Sections { entry, runs, groups, columns, records } = sections;
        let is_wanted = |stream| streams.is_empty() || streams.contains(&stream);
        if runs.iter().any(|run| run.1 == 0) {
            return None;
        }
        if !runs.is_empty() && !runs.iter().any(|run| is_wanted(run.0)) {
            return Some(Self::default());
        }
        let is_compressed = (columns.0, records.0) != (CODEC_NONE, CODEC_NONE);
        let columns = decompress(columns.0, columns.1, dictionary)?;
        let mut data = None;
        if records.0 != CODEC_NONE {
            let body = decompress(records.0, records.1, dictionary)?;
            *spent_us += 5 + body.len() / 1024;
            let head = &entry[2..entry.len() - records.1.len()];
            data = Some([&[entry[0], CODEC_NONE], head, &body].concat());
        }
        let (timestamp_us, places) = entry::records(data.as_deref().unwrap_or(entry))?;
        let count = places.len() - 1;
        let mut expanded = Self { count, is_compressed, timestamp_us, data, ..Self::default() };
        if let Some(column) = labels::batch_column(&columns)? {
            let batches = places.windows(2).map(|at| slice(entry, &(at[0]..at[1])));
            (!is_compressed)
                .then(|| expanded.add_batches(column, batches, is_wanted, spent_us))??;
            return Some(expanded);
        }
        *spent_us += count / 16;
        let runs = (!runs.is_empty()).then_some(runs);
        let labels = (count <= EXPANDED_RECORDS_MAX)
            .then(|| labels::decode(runs, groups, &columns, count))??;
        for (index, (stored_slot, label)) in labels.into_iter().enumerate() {
            if is_wanted(label.stream) {
                expanded.rows.push(Row {
                    index: index as u32,
                    stream: label.stream,
                    stored_slot,
                    key_slot: label.key.map_or(stored_slot, slot_of),
                    is_null: label.is_null,
                    time_us: label.time_us,
                    key: label.key.map(|key| push(&mut expanded.labels, key)),
                    headers: push(&mut expanded.labels, label.headers),
                    data: places[index]..places[index + 1],
                });
            }
        }
        Some(expanded)
    }

    /// Adds the records inside Kafka batches, numbered as by `batch_indexes` in Python.
    fn add_batches<'a>(
        &mut self,
        column: &[u8],
        batches: impl Iterator<Item = &'a [u8]>,
        is_wanted: impl Fn(u32) -> bool,
        spent_us: &mut usize,
    ) -> Option<()> {
        let (width, rows) = (usize::from(*column.first()?), &column[1..]);
        if width < BATCH_LABEL_BYTES || rows.len() != width * self.count {
            return None;
        }
        let (first, mut room) = (std::mem::take(&mut self.count), EXPANDED_BYTES_MAX);
        self.has_batches = true;
        for (row, batch) in rows.chunks_exact(width).zip(batches) {
            let label = BatchLabel::decode(row)?;
            let mut index = (first + self.count) as u32;
            self.count += label.count as usize;
            if !is_wanted(label.stream) {
                continue;
            }
            let ExpandedBatch { data: records, count, codec, first_ms, stamp_ms } =
                expand_batch(batch, room)?;
            if count != label.count || self.rows.len() + count as usize > EXPANDED_RECORDS_MAX {
                return None;
            }
            room -= records.len();
            let bytes_per_us = if codec == BATCH_GZIP { 256 } else { 1024 };
            *spent_us += 5 + records.len() / bytes_per_us + label.count as usize / 16;
            self.is_compressed |= codec != CODEC_NONE;
            let mut added = Some(());
            decode_records(&records, label.count, first_ms, |record| {
                let time_ms = stamp_ms.unwrap_or(record.time_ms);
                added = added.and(self.add_record(index, &label, &Record { time_ms, ..record }));
                index += 1;
            })?;
            added?;
        }
        Some(())
    }

    fn add_record(&mut self, index: u32, label: &BatchLabel, record: &Record<'_>) -> Option<()> {
        let key = record.key.map(|key| push(&mut self.labels, key));
        let headers_at = self.labels.len() as u32;
        for (name, value) in record.headers {
            labels::push_header(&mut self.labels, &String::from_utf8_lossy(name), *value)?;
        }
        let time_us = match record.time_ms {
            0..TIME_MS_END => record.time_ms * 1000,
            _ => self.timestamp_us.try_into().ok()?,
        };
        self.rows.push(Row {
            index,
            stream: label.stream,
            stored_slot: label.slot,
            key_slot: record.key.map_or(label.keyless_slot, slot_of),
            is_null: record.data.is_none(),
            time_us: Some(time_us),
            key,
            headers: headers_at..self.labels.len() as u32,
            data: push(self.data.get_or_insert_default(), record.data.unwrap_or_default()),
        });
        Some(())
    }

    /// Returns true if `encode` copies the records from the stored entry.
    pub fn refers_to_entry(&self) -> bool {
        self.data.is_none()
    }

    /// Returns the bytes of memory in use.
    pub fn size(&self) -> usize {
        let data = self.data.as_ref().map_or(0, Vec::capacity);
        self.rows.capacity() * size_of::<Row>() + self.labels.capacity() + data
    }

    /// Returns the uncompressed partial entry with some of the rows.
    pub fn encode(&self, rows: &[&Row], entry: &[u8], by_key: bool) -> Vec<u8> {
        let labels = rows.iter().map(|row| {
            let label = Label {
                stream: row.stream,
                key: row.key.as_ref().map(|key| slice(&self.labels, key)),
                headers: slice(&self.labels, &row.headers),
                time_us: row.time_us,
                is_null: row.is_null,
            };
            // The reader gets no batch label, from which it would compute a keyless record's slot.
            (row.slot(by_key && self.has_batches), label)
        });
        let mut headers = Vec::new();
        labels::encode_decoded(labels, &mut headers);
        let data = self.data.as_deref().unwrap_or(entry);
        let records: Vec<_> = rows.iter().map(|row| (row.index, slice(data, &row.data))).collect();
        super::encode(self.timestamp_us, &headers, &records)
    }
}

/// The fields of a Kafka batch's label that native readers use.
struct BatchLabel {
    stream: u32,
    slot: u16,
    /// See `keyless_slot` in `corfu/formats/record_slots.py`.
    keyless_slot: u16,
    count: u32,
}

impl BatchLabel {
    fn decode(row: &[u8]) -> Option<Self> {
        let mut row = Fields(row);
        let (stream, slot, topic, _generation) = (row.u32(), row.u16(), row.u32(), row.u64());
        let (partition, _fence, count) = (row.u16(), row.u64(), row.u32());
        let spread = 633 * u64::from(topic) + 425 * u64::from(partition);
        let keyless_slot = (spread % u64::from(SLOTS)) as u16;
        let is_valid = slot < SLOTS && (1..=BATCH_RECORDS_MAX).contains(&count);
        is_valid.then_some(Self { stream, slot, keyless_slot, count })
    }
}
