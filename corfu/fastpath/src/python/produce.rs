//! Kafka's Produce API: decodes requests, validates uncompressed batches, and encodes responses.
//!
//! Each method returns None for invalid or unusual input. The Python fallback then handles it and
//! reports any error; see `gateway/kafka/wire.py`. Nothing here depends on gateway state.

use std::ops::RangeInclusive;

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList, PyMemoryView, PySlice};

use super::batches::survey_records;
use super::kafka_wire::{Header, ITEMS_MAX, Object, Reader, STRING_BYTES_MAX, Writer};
use crate::link::frame::Fields;

const VERSIONS: RangeInclusive<i16> = 3..=12;
const START_OFFSET_SINCE: i16 = 5;
const RECORD_ERRORS_SINCE: i16 = 8;
const FLEXIBLE_SINCE: i16 = 9;

const BATCH_HEAD_BYTES: usize = 61;
/// The size of a batch's offset and length, which the length does not include.
const UNCOUNTED_BYTES: usize = 12;
const CHECKSUMMED_FROM: isize = 21;
const TRANSACTIONAL: u16 = 16;
const NO_TIME: i64 = -1;

/// A partition's index, and the start and end of its records in the frame.
type Partition = (i32, usize, usize);

/// A request's version and correlation id, its topic and partition, its batch, and the `BatchInfo`.
type Single<'py> = ((i16, i32), (String, i32), Bound<'py, PyBytes>, Object<'py>);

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

/// Decodes bytes that are exactly one request, with its size prefix, for `read_single`.
fn read_single(received: &[u8]) -> Option<(Header, String, i32, &[u8])> {
    let (size, frame) = received.split_first_chunk()?;
    if u32::from_be_bytes(*size) as usize != frame.len() {
        return None;
    }
    let request = read_request(frame)?;
    let [(name, partitions)] = <[_; 1]>::try_from(request.topics).ok()?;
    let [(index, start, end)] = partitions[..] else { return None };
    let is_plain = request.transactional_id.is_none() && matches!(request.acks, -1 | 1);
    is_plain.then_some((request.header, name, index, &frame[start..end]))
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
    no_codec: Py<PyAny>,
    crc32c: Py<PyAny>,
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
            let (header, name, index, batch) = read_single(received.get(..size)?)?;
            Some(((header.1, header.2), (name, index), PyBytes::new(buffer.py(), batch)))
        };
        let Some((header, partition, batch)) = Reader::parse(buffer, read)? else {
            return Ok(None);
        };
        Ok(self.check_batch(&batch)?.map(|checked| (header, partition, batch, checked)))
    }

    /// Encodes the response to a request from `read_single`, whose batch begins at `offset`.
    #[staticmethod]
    fn write_single(
        header: (i16, i64),
        partition: (String, i64),
        offset: i64,
        start: i64,
    ) -> Vec<u8> {
        let mut writer = Writer::new(header.0, FLEXIBLE_SINCE, header.1);
        writer.length(4, 1);
        writer.string(&partition.0);
        writer.length(4, 1);
        write_partition(&mut writer, [partition.1, offset, NO_TIME, start]);
        writer.no_tags();
        writer.number(4, 0);
        writer.finish(0)
    }

    /// Returns the `BatchInfo` of a valid uncompressed batch that is no larger than an entry.
    fn check_batch<'py>(&self, batch: &Bound<'py, PyBytes>) -> PyResult<Option<Object<'py>>> {
        let (py, size) = (batch.py(), batch.as_bytes().len());
        if !(BATCH_HEAD_BYTES..=crate::entry::ENTRY_BYTES_MAX).contains(&size) {
            return Ok(None);
        }
        let (head, records) = batch.as_bytes().split_at(BATCH_HEAD_BYTES);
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
            return Ok(None);
        }
        let range = PySlice::new(py, CHECKSUMMED_FROM, size as isize, 1);
        let checksummed = PyMemoryView::from(batch)?.get_item(range)?;
        if self.crc32c.bind(py).call1((checksummed,))?.extract::<u32>()? != checksum {
            return Ok(None);
        }
        let Some((oldest_ms, newest_ms, keyless)) = survey_records(records, 0, count, first_ms)
        else {
            return Ok(None);
        };
        let (codec, is_transactional) = (&self.no_codec, attributes == TRANSACTIONAL);
        let fields = (
            count,
            oldest_ms,
            newest_ms,
            keyless,
            producer,
            epoch,
            sequence,
            codec,
            is_transactional,
        );
        self.batch_info.bind(py).call1(fields).map(Some)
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
