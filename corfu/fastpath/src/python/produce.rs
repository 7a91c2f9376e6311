//! Kafka's Produce API: decodes requests, validates uncompressed batches, and encodes responses.
//!
//! Each method returns None for invalid or unusual input. The Python fallback then handles it and
//! reports any error; see `gateway/kafka/wire.py`. Nothing here depends on gateway state.

use std::ops::{Range, RangeInclusive};

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList, PyMemoryView, PySlice};

use super::batches::survey_records;
use super::kafka_wire::{
    BATCH_HEAD_BYTES, Header, ITEMS_MAX, Object, Reader, STRING_BYTES_MAX, TRANSACTIONAL,
    UNCOUNTED_BYTES, Writer,
};
use crate::link::frame::Fields;

const VERSIONS: RangeInclusive<i16> = 3..=12;
const START_OFFSET_SINCE: i16 = 5;
const RECORD_ERRORS_SINCE: i16 = 8;
const FLEXIBLE_SINCE: i16 = 9;

const CHECKSUMMED_FROM: isize = 21;
const NO_TIME: i64 = -1;

/// A partition's index, and the start and end of its records in the frame.
type Partition = (i32, usize, usize);

/// A request's version and correlation id, its topic and partition, its batch, and the `BatchInfo`.
type Single<'py> = ((i16, i32), (String, i32), Bound<'py, PyBytes>, Object<'py>);

/// The fields of a `BatchLabel` that all batches of a partition share.
pub type SharedFields = (u32, u16, u32, u64, u16, u64);

struct Request {
    header: Header,
    transactional_id: Option<String>,
    acks: i16,
    timeout_ms: i32,
    topics: Vec<(String, Vec<Partition>)>,
    /// The number of topics and partitions.
    items: usize,
}

fn read_partition(it: &mut Reader<'_>) -> Option<Partition> {
    let (index, size) = (it.number(4)?, usize::try_from(it.length(4)?).ok()?);
    it.take(size)?;
    Some((index, it.at - size, it.at))
}

fn read_request(frame: &[u8]) -> Option<Request> {
    let (header, mut it) = Reader::open(frame, 0, &VERSIONS, FLEXIBLE_SINCE)?;
    let transactional_id = it.nullable_string()?;
    let (acks, timeout_ms) = (it.number(2)? as i16, it.number(4)?);
    let topics = it.list(|it| Some((it.nullable_string()??, it.list(read_partition)?)))?;
    it.no_tags()?;
    Some(Request { header, transactional_id, acks, timeout_ms, topics, items: it.items })
}

/// A request that has one batch and no transactional id, and expects a response.
pub struct PlainRequest {
    /// The version and the correlation id.
    pub header: (i16, i32),
    pub partition: (String, i32),
    /// The batch's place in the frame.
    pub batch: Range<usize>,
}

impl PlainRequest {
    pub fn read(frame: &[u8]) -> Option<Self> {
        let request = read_request(frame)?;
        let [(name, partitions)] = <[_; 1]>::try_from(request.topics).ok()?;
        let [(index, start, end)] = partitions[..] else { return None };
        let is_plain = request.transactional_id.is_none() && matches!(request.acks, -1 | 1);
        let header = (request.header.1, request.header.2);
        is_plain.then_some(Self { header, partition: (name, index), batch: start..end })
    }
}

/// The fields of a `BatchInfo` without a codec, and the batch's size and checksum.
pub struct CheckedBatch {
    pub count: u32,
    pub oldest_ms: i64,
    pub newest_ms: i64,
    pub keyless: u32,
    pub producer: i64,
    pub epoch: i16,
    pub sequence: i32,
    pub is_transactional: bool,
    pub size: usize,
    checksum: u32,
}

impl CheckedBatch {
    /// Validates an uncompressed batch that is no larger than an entry, except for its checksum.
    fn read(batch: &[u8]) -> Option<Self> {
        let size = batch.len();
        if !(BATCH_HEAD_BYTES..=crate::entry::ENTRY_BYTES_MAX).contains(&size) {
            return None;
        }
        let (head, records) = batch.split_at(BATCH_HEAD_BYTES);
        let mut head = Fields(head);
        let (offset, length, _leader_epoch) = (head.u64(), head.u32() as usize, head.u32());
        let (format, checksum, attributes, last) = (head.u8(), head.u32(), head.u16(), head.u32());
        let (first_ms, _newest_ms, producer) = (head.u64() as i64, head.u64(), head.u64() as i64);
        let (epoch, sequence, count) = (head.u16() as i16, head.u32() as i32, head.u32());
        if (offset, length, format) != (0, size - UNCOUNTED_BYTES, 2)
            || attributes & !TRANSACTIONAL != 0
            || last.checked_add(1) != Some(count)
            || producer >= 0 && sequence < 0
        {
            return None;
        }
        let (oldest_ms, newest_ms, keyless) = survey_records(records, 0, count, first_ms)?;
        let is_transactional = attributes == TRANSACTIONAL;
        Some(Self {
            count,
            oldest_ms,
            newest_ms,
            keyless,
            producer,
            epoch,
            sequence,
            is_transactional,
            size,
            checksum,
        })
    }
}

/// Encodes the response to a `PlainRequest` whose batch begins at `offset`.
pub fn write_success(
    header: (i16, i32),
    partition: &(String, i32),
    offset: i64,
    start: i64,
) -> Vec<u8> {
    let mut writer = Writer::new(header.0, FLEXIBLE_SINCE, header.1.into());
    writer.length(4, 1);
    writer.string(&partition.0);
    writer.length(4, 1);
    write_partition(&mut writer, [partition.1.into(), offset, NO_TIME, start]);
    writer.no_tags();
    writer.number(4, 0);
    writer.finish(0)
}

/// Writes the result of a partition that has no error.
fn write_partition(writer: &mut Writer, [index, offset, append_time_ms, start]: [i64; 4]) {
    writer.number(4, index);
    writer.number(2, 0);
    writer.number(8, offset);
    writer.number(8, append_time_ms);
    if writer.version >= START_OFFSET_SINCE {
        writer.number(8, start);
    }
    if writer.version >= RECORD_ERRORS_SINCE {
        writer.length(4, 0);
        writer.length(2, -1);
    }
    writer.no_tags();
}

/// Converts between bytes and the gateway's classes, which this package cannot import.
#[pyclass(frozen)]
pub struct ProduceCodec {
    header: Py<PyAny>,
    request: Py<PyAny>,
    topic: Py<PyAny>,
    partition: Py<PyAny>,
    batch_info: Py<PyAny>,
    batch_label: Py<PyAny>,
    no_codec: Py<PyAny>,
    crc32c: Py<PyAny>,
}

impl ProduceCodec {
    /// Validates the batch in a buffer, as `check_batch` does.
    pub fn checked(&self, batch: &Object<'_>) -> PyResult<Option<CheckedBatch>> {
        let Some(checked) = Reader::parse(batch, CheckedBatch::read)? else { return Ok(None) };
        let range = PySlice::new(batch.py(), CHECKSUMMED_FROM, checked.size as isize, 1);
        let checksummed = PyMemoryView::from(batch)?.get_item(range)?;
        let checksum: u32 = self.crc32c.bind(batch.py()).call1((checksummed,))?.extract()?;
        Ok((checksum == checked.checksum).then_some(checked))
    }

    /// Returns the `BatchLabel` of a batch outside a transaction.
    pub fn label(
        &self,
        py: Python<'_>,
        shared: SharedFields,
        it: &CheckedBatch,
    ) -> PyResult<Py<PyAny>> {
        let (stream, slot, topic, generation, partition, fence) = shared;
        let fields = (
            stream,
            slot,
            topic,
            generation,
            partition,
            fence,
            it.count,
            it.size,
            it.newest_ms,
            it.producer,
            it.epoch,
            it.sequence,
        );
        self.batch_label.call1(py, fields)
    }
}

#[pymethods]
impl ProduceCodec {
    #[new]
    fn new(header: Py<PyAny>, request: Object<'_>) -> PyResult<Self> {
        let batches = request.py().import("corfu.formats.batches")?;
        Ok(Self {
            header,
            topic: request.getattr("Topic")?.unbind(),
            partition: request.getattr("Partition")?.unbind(),
            batch_info: batches.getattr("BatchInfo")?.unbind(),
            batch_label: request
                .py()
                .import("corfu.formats.labels")?
                .getattr("BatchLabel")?
                .unbind(),
            no_codec: batches.getattr("Codec")?.getattr("NONE")?.unbind(),
            crc32c: request.py().import("crc32c")?.getattr("crc32c")?.unbind(),
            request: request.unbind(),
        })
    }

    /// Returns a frame's header, its request, and its number of topics and partitions.
    fn read_request<'py>(
        &self,
        frame: &Object<'py>,
    ) -> PyResult<Option<(Object<'py>, Object<'py>, usize)>> {
        let py = frame.py();
        let Some(request) = Reader::parse(frame, read_request)? else { return Ok(None) };
        let topics = PyList::empty(py);
        for (name, listed) in request.topics {
            let partitions = PyList::empty(py);
            for (index, start, end) in listed {
                let records = frame.get_item(PySlice::new(py, start as isize, end as isize, 1))?;
                partitions.append(self.partition.call1(py, (index, records))?)?;
            }
            topics.append(self.topic.call1(py, (name, partitions))?)?;
        }
        let fields = (request.transactional_id, request.acks, request.timeout_ms, topics);
        let header = self.header.bind(py).call1(request.header)?;
        Ok(Some((header, self.request.bind(py).call1(fields)?, request.items)))
    }

    /// Decodes the first `size` bytes of a buffer, if they are exactly one request with one batch.
    ///
    /// The request must expect a response and have no transactional id, and `check_batch` must
    /// accept the batch.
    fn read_single<'py>(&self, buffer: &Object<'py>, size: usize) -> PyResult<Option<Single<'py>>> {
        let read = |received: &[u8]| {
            let (prefix, frame) = received.get(..size)?.split_first_chunk()?;
            let is_whole = u32::from_be_bytes(*prefix) as usize == frame.len();
            let request = is_whole.then(|| PlainRequest::read(frame))??;
            let batch = PyBytes::new(buffer.py(), &frame[request.batch]);
            Some((request.header, request.partition, batch))
        };
        let Some((header, partition, batch)) = Reader::parse(buffer, read)? else {
            return Ok(None);
        };
        Ok(self.check_batch(&batch)?.map(|checked| (header, partition, batch, checked)))
    }

    /// Encodes the response to a request from `read_single`, whose batch begins at `offset`.
    #[staticmethod]
    fn write_single(
        header: (i16, i32),
        partition: (String, i32),
        offset: i64,
        start: i64,
    ) -> Vec<u8> {
        write_success(header, &partition, offset, start)
    }

    /// Returns the `BatchInfo` of a valid uncompressed batch that is no larger than an entry.
    fn check_batch<'py>(&self, batch: &Object<'py>) -> PyResult<Option<Object<'py>>> {
        let Some(it) = self.checked(batch)? else { return Ok(None) };
        let fields = (
            it.count,
            it.oldest_ms,
            it.newest_ms,
            it.keyless,
            it.producer,
            it.epoch,
            it.sequence,
            &self.no_codec,
            it.is_transactional,
        );
        self.batch_info.bind(batch.py()).call1(fields).map(Some)
    }

    /// Encodes a response, with its size prefix, unless a partition has an error.
    fn write_response(
        &self,
        version: i16,
        correlation_id: i64,
        response: &Object<'_>,
    ) -> PyResult<Option<Vec<u8>>> {
        if !VERSIONS.contains(&version) {
            return Ok(None);
        }
        let (py, mut writer) =
            (response.py(), Writer::new(version, FLEXIBLE_SINCE, correlation_id));
        let topics = response.getattr(intern!(py, "responses"))?;
        let mut items = topics.len()?;
        writer.length(4, items as i64);
        for topic in topics.try_iter()? {
            let topic = topic?;
            let name: String = topic.getattr(intern!(py, "name"))?.extract()?;
            let partitions = topic.getattr(intern!(py, "partition_responses"))?;
            items += partitions.len()?;
            if items > ITEMS_MAX || name.len() > STRING_BYTES_MAX {
                return Ok(None);
            }
            writer.string(&name);
            writer.length(4, partitions.len()? as i64);
            for partition in partitions.try_iter()? {
                let partition = partition?;
                if partition.getattr(intern!(py, "error_code"))?.is_truthy()? {
                    return Ok(None);
                }
                let fields = [
                    partition.getattr(intern!(py, "index"))?.extract()?,
                    partition.getattr(intern!(py, "base_offset"))?.extract()?,
                    partition.getattr(intern!(py, "log_append_time_ms"))?.extract()?,
                    partition.getattr(intern!(py, "log_start_offset"))?.extract()?,
                ];
                write_partition(&mut writer, fields);
            }
            writer.no_tags();
        }
        writer.field(4, response, intern!(py, "throttle_time_ms"))?;
        Ok(Some(writer.finish(0)))
    }
}
