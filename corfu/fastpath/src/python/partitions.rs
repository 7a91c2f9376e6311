//! Applies Kafka batches to the packed partitions of a gateway's state.
//!
//! It handles only batches outside transactions that are simply accepted. The Python fallback,
//! `GatewayState.apply_batch`, handles all others. The packed forms are those of `producers.py` and
//! `extents.py` in `gateway/kafka/state/`.

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyList, PyTuple};

use super::batch_labels::{COUNT_FIELD, label_fields};

const BATCH_TRANSACTIONAL: u8 = 1;
const BATCH_COPY: u8 = 2;

const SLOTS: usize = crate::labels::SLOTS as usize;
const SLOT_STEP: usize = 633;
const SEQUENCES: i64 = 1 << 31;

const ID_BYTES: usize = 8;
const CHUNK_EXTENTS: usize = 8;
const CHUNK_HEAD_BYTES: usize = 17;
const BATCH_EXTENT_TAG: i64 = 1;
const PRODUCER_FIELDS: u8 = 5;

/// The MessagePack header of an empty array. That of up to 15 items is larger by their number.
const ARRAY: u8 = 0x90;

type Object<'py> = Bound<'py, PyAny>;

/// Reads an attribute, and optionally converts it.
macro_rules! get {
    ($object:expr, $name:literal) => {
        $object.getattr(intern!($object.py(), $name))?
    };
    ($object:expr, $name:literal, $kind:ty) => {
        get!($object, $name).extract::<$kind>()?
    };
}

/// The result of `producer_limits`.
struct Limits {
    idle_ms: i64,
    producers_max: usize,
    batches_max: usize,
}

/// A batch, with its entry's position and time, and the Kafka offset that it would get.
struct Batch {
    at: i64,
    index: i64,
    time_ms: i64,
    offset: i64,
    count: i64,
    newest_ms: i64,
    size: i64,
    /// The producer's id, its epoch and the batch's sequence number.
    producer: (i64, i64, i64),
}

/// Appends a number in its shortest MessagePack form.
fn put_number(out: &mut Vec<u8>, number: i64) {
    let (marker, size) = match number {
        -0x20..=0x7f => (number as u8, 0),
        0x80..=0xff => (0xcc, 1),
        0x100..=0xffff => (0xcd, 2),
        0x1_0000..=0xffff_ffff => (0xce, 4),
        0x1_0000_0000.. => (0xcf, 8),
        -0x80..=-0x21 => (0xd0, 1),
        -0x8000..=-0x81 => (0xd1, 2),
        -0x8000_0000..=-0x8001 => (0xd2, 4),
        _ => (0xd3, 8),
    };
    out.push(marker);
    out.extend_from_slice(&number.to_be_bytes()[8 - size..]);
}

fn put_array(out: &mut Vec<u8>, numbers: &[i64]) {
    out.push(ARRAY + numbers.len() as u8);
    numbers.iter().for_each(|number| put_number(out, *number));
}

/// Reads MessagePack. Each method returns None for any other type, such as nil.
struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn take(&mut self, size: usize) -> Option<u64> {
        let taken = self.0.get(..size)?;
        self.0 = &self.0[size..];
        Some(taken.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte)))
    }

    fn number(&mut self) -> Option<i64> {
        match self.take(1)? as u8 {
            marker @ (..=0x7f | 0xe0..) => Some(i64::from(marker as i8)),
            marker @ 0xcc..=0xcf => i64::try_from(self.take(1 << (marker - 0xcc))?).ok(),
            marker @ 0xd0..=0xd3 => {
                let size = 1 << (marker - 0xd0);
                let unused_bits = 64 - 8 * size;
                Some(((self.take(size)? << unused_bits) as i64) >> unused_bits)
            }
            _ => None,
        }
    }

    fn array(&mut self) -> Option<u8> {
        (self.take(1)? as u8).checked_sub(ARRAY).filter(|count| *count < 16)
    }
}

/// A row of a `ProducerTable`.
#[derive(Default)]
struct ProducerState {
    id: i64,
    epoch: i64,
    seen_ms: i64,
    expected: i64,
    batches: Vec<[i64; 4]>,
    after_refused: i64,
}

impl ProducerState {
    /// Decodes the first of some rows, unless its producer may continue at any sequence.
    fn decode(rows: &[u8]) -> Option<Self> {
        let mut reader = Reader(rows);
        let id = reader.number()?;
        reader.array()?;
        let (epoch, seen_ms, expected) = (reader.number()?, reader.number()?, reader.number()?);
        let mut batches = Vec::with_capacity(8);
        for _ in 0..reader.array()? {
            reader.array()?;
            batches.push([reader.number()?, reader.number()?, reader.number()?, reader.number()?]);
        }
        Some(Self { id, epoch, seen_ms, expected, batches, after_refused: reader.number()? })
    }

    fn encode(&self) -> Vec<u8> {
        let mut row = Vec::with_capacity(256);
        put_number(&mut row, self.id);
        row.push(ARRAY + PRODUCER_FIELDS);
        for number in [self.epoch, self.seen_ms, self.expected] {
            put_number(&mut row, number);
        }
        row.push(ARRAY + self.batches.len() as u8);
        self.batches.iter().for_each(|batch| put_array(&mut row, batch));
        put_number(&mut row, self.after_refused);
        row
    }
}

fn joined<'py>(py: Python<'py>, parts: [&[u8]; 3]) -> PyResult<Bound<'py, PyBytes>> {
    PyBytes::new_with(py, parts.iter().map(|part| part.len()).sum(), |out| {
        let mut at = 0;
        for part in parts {
            out[at..at + part.len()].copy_from_slice(part);
            at += part.len();
        }
        Ok(())
    })
}

/// Returns the `ProducerTable` after a batch, if it has the expected sequence and nobody expires.
fn producers_after<'py>(
    table: &Object<'py>,
    batch: &Batch,
    limits: &Limits,
) -> PyResult<Option<Object<'py>>> {
    let (id, epoch, sequence) = batch.producer;
    let fields = (get!(table, "ids"), get!(table, "sizes"), get!(table, "rows"));
    let (ids, sizes, rows): (&[u8], &[u8], &[u8]) =
        (fields.0.extract()?, fields.1.extract()?, fields.2.extract()?);
    let key = id.to_le_bytes();
    let found = ids.chunks_exact(ID_BYTES).rposition(|each| each == key);
    // The rows `[first, next)` are replaced, which are the bytes `[start, end)`.
    let (first, next) = found.map_or((sizes.len(), sizes.len()), |index| (index, index + 1));
    let start = rows.len() - sizes[first..].iter().map(|size| usize::from(*size)).sum::<usize>();
    let end = start + found.map_or(0, |index| usize::from(sizes[index]));
    let producer = if found.is_some() {
        ProducerState::decode(&rows[start..end])
    } else {
        let is_recent = |oldest: ProducerState| batch.time_ms - oldest.seen_ms < limits.idle_ms;
        let keeps_all = sizes.len() < limits.producers_max
            && (rows.is_empty() || ProducerState::decode(rows).is_some_and(is_recent));
        keeps_all.then(|| ProducerState { id, epoch, ..ProducerState::default() })
    };
    let Some(mut producer) = producer.filter(|producer| {
        (producer.epoch, producer.expected) == (epoch, sequence)
            && producer.batches.iter().all(|earlier| earlier[0] != sequence)
    }) else {
        return Ok(None);
    };
    producer.seen_ms = batch.time_ms;
    producer.expected = (sequence + batch.count).rem_euclid(SEQUENCES);
    producer.batches.push([sequence, batch.count, batch.offset, batch.newest_ms]);
    producer.batches.drain(..producer.batches.len().saturating_sub(limits.batches_max));
    let (py, row) = (table.py(), producer.encode());
    let fields = (
        joined(py, [&ids[..first * ID_BYTES], &ids[next * ID_BYTES..], &key])?,
        joined(py, [&sizes[..first], &sizes[next..], &[u8::try_from(row.len())?]])?,
        joined(py, [&rows[..start], &rows[end..], &row])?,
    );
    table.get_type().call1(fields).map(Some)
}

/// Returns an `ExtentList` that also has the extent of a batch.
fn extents_after<'py>(list: &Object<'py>, batch: &Batch) -> PyResult<Object<'py>> {
    let py = list.py();
    let (count, mut full, last) =
        (get!(list, "count", usize), get!(list, "full"), get!(list, "last"));
    let shared = count % CHUNK_EXTENTS;
    let mut earlier: &[u8] = &[];
    if shared > 0 {
        earlier = &last.extract::<&[u8]>()?[CHUNK_HEAD_BYTES..];
    } else if count > 0 {
        full = full.add((&last,))?;
    }
    let Batch { at, index, offset, newest_ms, size, .. } = *batch;
    let end = offset + batch.count;
    let mut new = Vec::with_capacity(96);
    new.extend_from_slice(&end.to_le_bytes());
    new.extend_from_slice(&at.to_le_bytes());
    new.push(ARRAY + shared as u8 + 1);
    put_array(&mut new, &[BATCH_EXTENT_TAG, offset, end, at, newest_ms, index, size]);
    let (head, extent) = new.split_at(CHUNK_HEAD_BYTES);
    list.get_type().call1((count + 1, full, joined(py, [head, earlier, extent])?))
}

/// Returns the partition of a batch and its slot, unless it does not exist or the batch is fenced.
fn partition_of<'py>(
    state: &Object<'py>,
    (generation, number): (u64, usize),
    fence: u64,
) -> PyResult<Option<(Object<'py>, usize)>> {
    let Some(topic) = get!(state, "topics", Bound<PyDict>).get_item(generation)? else {
        return Ok(None);
    };
    let (partitions, earlier) = (get!(topic, "partitions"), get!(topic, "earlier"));
    let count = partitions.len()?;
    if number >= count {
        return Ok(None);
    }
    // This is `Topic.slot`.
    let first =
        if earlier.is_empty()? { count } else { earlier.get_item(0)?.get_item(1)?.extract()? };
    let apart = if number < first { (number * SLOTS).div_ceil(first) } else { SLOT_STEP * number };
    let slot = (SLOT_STEP * (generation as usize % SLOTS) + apart) % SLOTS;
    if get!(state, "fences").get_item(slot)?.gt(fence)? {
        return Ok(None);
    }
    Ok(Some((partitions.get_item(number)?, slot)))
}

/// Appends a batch to its partition, or changes nothing and returns false.
fn append_batch(partition: &Object, batch: &Batch, limits: &Limits) -> PyResult<bool> {
    let py = partition.py();
    let id = batch.producer.0;
    if id >= 0 {
        if get!(partition, "open").contains(id)? {
            return Ok(false);
        }
        match producers_after(&get!(partition, "producers"), batch, limits)? {
            Some(producers) => partition.setattr(intern!(py, "producers"), producers)?,
            None => return Ok(false),
        }
    }
    let mut levels: Vec<Object> = get!(partition, "levels", Bound<PyTuple>).iter().collect();
    levels[0] = extents_after(&levels[0], batch)?;
    partition.setattr(intern!(py, "levels"), PyTuple::new(py, levels)?)?;
    partition.setattr(intern!(py, "end"), batch.offset + batch.count)?;
    Ok(true)
}

/// Applies the batches that have no result yet, up to the first that needs the Python fallback.
#[pyfunction]
pub fn accept_batches<'py>(
    state: &Object<'py>,
    labels: &Object<'py>,
    results: &Bound<'py, PyList>,
    at: i64,
    time_ms: i64,
    limits: (i64, usize, usize),
) -> PyResult<()> {
    let limits = Limits { idle_ms: limits.0, producers_max: limits.1, batches_max: limits.2 };
    let grown = get!(state, "grown", Bound<PyList>);
    let mut highest = get!(state, "highest", i64);
    for index in results.len()..labels.len()? {
        let label = labels.get_item(index)?;
        if get!(label, "flags", u8) & (BATCH_TRANSACTIONAL | BATCH_COPY) != 0 {
            break;
        }
        let key = (get!(label, "generation", u64), get!(label, "partition", usize));
        let Some((partition, _)) = partition_of(state, key, get!(label, "fence", u64))? else {
            break;
        };
        let batch = Batch {
            at,
            index: index as i64,
            time_ms,
            offset: get!(partition, "end", i64),
            count: get!(label, "count", i64),
            newest_ms: get!(label, "newest_ms", i64),
            size: get!(label, "size", i64),
            producer: (
                get!(label, "producer", i64),
                get!(label, "epoch", i64),
                get!(label, "sequence", i64),
            ),
        };
        if !append_batch(&partition, &batch, &limits)? {
            break;
        }
        highest = highest.max(batch.offset + batch.count);
        grown.append(key)?;
        results.append(batch.offset)?;
    }
    state.setattr(intern!(state.py(), "highest"), highest)
}

/// Appends all batches of an entry and returns their highest end offset, or changes nothing.
fn append_entry(
    state: &Object,
    labels: &[[u64; 14]],
    (at, time_ms): (i64, i64),
    led_slots: &Object,
    limits: &Limits,
) -> PyResult<Option<i64>> {
    let (py, mut highest, mut before) = (state.py(), 0, Vec::new());
    for (index, label) in labels.iter().enumerate() {
        let [_, _, _, generation, number, fence, .., flags, _] = *label;
        let [.., count, size, newest_ms, id, epoch, sequence, _, _] = label.map(|each| each as i64);
        let key = (generation, number as usize);
        let Some((partition, slot)) = partition_of(state, key, fence)? else { break };
        if flags as u8 & (BATCH_TRANSACTIONAL | BATCH_COPY) != 0 || led_slots.contains(slot)? {
            break;
        }
        let (offset, producer) = (get!(partition, "end", i64), (id, epoch, sequence));
        let batch =
            Batch { at, index: index as i64, time_ms, offset, count, newest_ms, size, producer };
        let fields = (get!(partition, "producers"), get!(partition, "levels"), offset);
        if !append_batch(&partition, &batch, limits)? {
            break;
        }
        highest = highest.max(offset + count);
        before.push((partition, fields));
    }
    if before.len() == labels.len() {
        return Ok(Some(highest));
    }
    for (partition, (producers, levels, end)) in before.into_iter().rev() {
        partition.setattr(intern!(py, "producers"), producers)?;
        partition.setattr(intern!(py, "levels"), levels)?;
        partition.setattr(intern!(py, "end"), end)?;
    }
    Ok(None)
}

/// Implements `GatewayState.accept_entries`. The Python fallback is `apply_entry`.
#[pyfunction]
pub fn accept_entries<'py>(
    state: &Object<'py>,
    values: &Bound<'py, PyList>,
    start: usize,
    own: (Object<'py>, Object<'py>),
    bounds: (i64, usize, usize),
    limits: (i64, usize, usize),
) -> PyResult<(usize, usize)> {
    let limits = Limits { idle_ms: limits.0, producers_max: limits.1, batches_max: limits.2 };
    let ((led_slots, own_times), (offset_max, batches_max, work_bytes)) = (own, bounds);
    let (mut next, mut highest) = (get!(state, "at", i64), get!(state, "highest", i64));
    let (mut entries, mut batches, mut work) = (0, 0, get!(state, "work", usize));
    while start + entries < values.len() && batches < batches_max {
        let value = values.get_item(start + entries)?;
        let (count, bytes) = match get!(value, "omitted", Option<(usize, usize)>) {
            Some(omitted) => omitted,
            None => (get!(value, "records").len()?, get!(value, "size", usize)),
        };
        let Some(labels) = label_fields(get!(value, "headers").extract()?, count) else { break };
        let (at, time_us) = (get!(value, "offset", i64), get!(value, "timestamp_us", u64));
        let records: u64 = labels.iter().map(|label| label[COUNT_FIELD]).sum();
        if at < next || highest + records as i64 > offset_max || own_times.contains(time_us)? {
            break;
        }
        let place = (at, (time_us / 1000) as i64);
        let Some(end) = append_entry(state, &labels, place, &led_slots, &limits)? else { break };
        (next, highest) = (at + 1, highest.max(end));
        (entries, batches, work) = (entries + 1, batches + count, work + 1 + bytes / work_bytes);
    }
    let py = state.py();
    state.setattr(intern!(py, "at"), next)?;
    state.setattr(intern!(py, "highest"), highest)?;
    state.setattr(intern!(py, "work"), work)?;
    Ok((entries, batches))
}
