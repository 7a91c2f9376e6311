//! Kafka's Produce API: decodes requests, validates uncompressed batches, and encodes responses.
//!
//! Each method returns None for invalid or unusual input. The Python fallback then handles it and
//! reports any error; see `gateway/kafka/wire.py`. Nothing here depends on gateway state.

use std::ops::RangeInclusive;

use pyo3::buffer::PyBuffer;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList, PyMemoryView, PySlice, PyString};

use super::batches::survey_records;
use crate::link::frame::Fields;

const VERSIONS: RangeInclusive<i16> = 3..=12;
const START_OFFSET_SINCE: i16 = 5;
const RECORD_ERRORS_SINCE: i16 = 8;
const FLEXIBLE_SINCE: i16 = 9;

/// A message with more topics and partitions is left to Python, which works in steps.
const ITEMS_MAX: usize = 128;
/// Longer strings are left to Python too. A topic name has at most 249 characters.
const STRING_BYTES_MAX: usize = 1024;

const BATCH_HEAD_BYTES: usize = 61;
/// The size of a batch's offset and length, which the length does not include.
const UNCOUNTED_BYTES: usize = 12;
const CHECKSUMMED_FROM: isize = 21;
const TRANSACTIONAL: u16 = 16;

type Object<'py> = Bound<'py, PyAny>;

/// A partition's index, and the start and end of its records in the frame.
type Partition = (i32, usize, usize);

struct Request {
    /// The fields of `RequestHeader`.
    header: (i16, i16, i32, String, usize),
    transactional_id: Option<String>,
    acks: i16,
    timeout_ms: i32,
    topics: Vec<(String, Vec<Partition>)>,
    /// The number of topics and partitions.
    items: usize,
}

struct Reader<'a> {
    frame: &'a [u8],
    at: usize,
    is_flexible: bool,
    items: usize,
}

impl Reader<'_> {
    fn take(&mut self, size: usize) -> Option<&[u8]> {
        let taken = self.frame[self.at..].get(..size)?;
        self.at += size;
        Some(taken)
    }

    /// Reads a signed big-endian number of 1 to 4 bytes.
    fn number(&mut self, size: usize) -> Option<i32> {
        let (first, rest) = self.take(size)?.split_first()?;
        let first = i32::from(*first as i8);
        Some(rest.iter().fold(first, |value, byte| value << 8 | i32::from(*byte)))
    }

    /// Reads a length, which is negative for null. It has `size` bytes unless it is a varint.
    fn length(&mut self, size: usize) -> Option<i32> {
        if !self.is_flexible {
            return self.number(size);
        }
        let mut value = 0;
        for shift in [0, 7, 14, 21] {
            let byte = self.number(1)?;
            value |= (byte & 127) << shift;
            if byte >= 0 {
                return Some(value - 1);
            }
        }
        None
    }

    fn nullable_string(&mut self) -> Option<Option<String>> {
        match usize::try_from(self.length(2)?) {
            Ok(size @ ..=STRING_BYTES_MAX) => {
                String::from_utf8(self.take(size)?.to_vec()).ok().map(Some)
            }
            Ok(_) => None,
            Err(_) => Some(None),
        }
    }

    fn no_tags(&mut self) -> Option<()> {
        (!self.is_flexible || self.number(1)? == 0).then_some(())
    }

    /// Reads a list of structs.
    fn list<T>(&mut self, read: fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let count = usize::try_from(self.length(4)?).ok()?;
        self.items += count;
        if self.items > ITEMS_MAX {
            return None;
        }
        (0..count).map(|_| read(self).filter(|_| self.no_tags().is_some())).collect()
    }

    fn partition(&mut self) -> Option<Partition> {
        let (index, size) = (self.number(4)?, usize::try_from(self.length(4)?).ok()?);
        self.take(size)?;
        Some((index, self.at - size, self.at))
    }

    fn request(mut self) -> Option<Request> {
        let (api_key, version) = (self.number(2)? as i16, self.number(2)? as i16);
        if api_key != 0 || !VERSIONS.contains(&version) {
            return None;
        }
        let (correlation_id, client_id) = (self.number(4)?, self.nullable_string()?);
        let header = (api_key, version, correlation_id, client_id.unwrap_or_default(), self.at);
        self.is_flexible = version >= FLEXIBLE_SINCE;
        self.no_tags()?;
        let transactional_id = self.nullable_string()?;
        let (acks, timeout_ms) = (self.number(2)? as i16, self.number(4)?);
        let topics = self.list(|it| Some((it.nullable_string()??, it.list(Self::partition)?)))?;
        self.no_tags()?;
        Some(Request { header, transactional_id, acks, timeout_ms, topics, items: self.items })
    }
}

struct Writer {
    out: Vec<u8>,
    version: i16,
}

impl Writer {
    /// Writes a big-endian number of `size` bytes.
    fn number(&mut self, size: usize, value: i64) {
        self.out.extend_from_slice(&value.to_be_bytes()[8 - size..]);
    }

    fn field(&mut self, size: usize, of: &Object<'_>, name: &Bound<'_, PyString>) -> PyResult<()> {
        self.number(size, of.getattr(name)?.extract()?);
        Ok(())
    }

    /// The counterpart of `Reader::length`.
    fn length(&mut self, size: usize, length: i64) {
        if self.version < FLEXIBLE_SINCE {
            return self.number(size, length);
        }
        let mut left = length + 1;
        while left > 127 {
            self.out.push(left as u8 | 128);
            left >>= 7;
        }
        self.out.push(left as u8);
    }

    fn no_tags(&mut self) {
        if self.version >= FLEXIBLE_SINCE {
            self.out.push(0);
        }
    }

    /// Writes the result of a partition that has no error.
    fn partition(&mut self, partition: &Object<'_>) -> PyResult<()> {
        let py = partition.py();
        self.field(4, partition, intern!(py, "index"))?;
        self.number(2, 0);
        self.field(8, partition, intern!(py, "base_offset"))?;
        self.field(8, partition, intern!(py, "log_append_time_ms"))?;
        if self.version >= START_OFFSET_SINCE {
            self.field(8, partition, intern!(py, "log_start_offset"))?;
        }
        if self.version >= RECORD_ERRORS_SINCE {
            self.length(4, 0);
            self.length(2, -1);
        }
        self.no_tags();
        Ok(())
    }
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
        let (py, buffer) = (frame.py(), PyBuffer::<u8>::get(frame)?);
        let Some(bytes) = buffer.as_slice_ptr() else { return Ok(None) };
        // SAFETY: `buffer` keeps the memory alive. Only this thread writes to a connection's
        // buffers, and it runs no Python code until the reader has been consumed.
        let bytes = unsafe { bytes.as_ref() };
        let reader = Reader { frame: bytes, at: 0, is_flexible: false, items: 0 };
        let Some(request) = reader.request() else { return Ok(None) };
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
        let (py, mut writer) = (response.py(), Writer { out: Vec::with_capacity(128), version });
        writer.number(4, 0);
        writer.number(4, correlation_id);
        writer.no_tags();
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
            writer.length(2, name.len() as i64);
            writer.out.extend_from_slice(name.as_bytes());
            writer.length(4, partitions.len()? as i64);
            for partition in partitions.try_iter()? {
                let partition = partition?;
                if partition.getattr(intern!(py, "error_code"))?.is_truthy()? {
                    return Ok(None);
                }
                writer.partition(&partition)?;
            }
            writer.no_tags();
        }
        writer.field(4, response, intern!(py, "throttle_time_ms"))?;
        writer.no_tags();
        let size = writer.out.len() as u32 - 4;
        writer.out[..4].copy_from_slice(&size.to_be_bytes());
        Ok(Some(writer.out))
    }
}
