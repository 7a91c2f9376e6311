//! Kafka's Fetch API: decodes requests and encodes responses.
//!
//! As in `produce.rs`, each method returns None for invalid or unusual input.

use std::ops::RangeInclusive;

use pyo3::buffer::PyBuffer;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList};

use super::kafka_wire::{Header, ITEMS_MAX, Object, Reader, STRING_BYTES_MAX, Writer};

const VERSIONS: RangeInclusive<i16> = 11..=18;
const FLEXIBLE_SINCE: i16 = 12;
const BY_ID_SINCE: i16 = 13;
const NO_REPLICA_ID_SINCE: i16 = 15;

/// Record buffers up to this size are cheaper to copy than to send separately.
const COPIED_BYTES_MAX: usize = 4096;

/// The fields of `FetchRequest.Partition`.
type Partition = (i32, i32, i64, i64, i32);

/// A topic's name, partitions and id.
type Topic<T> = (String, Vec<T>, [u8; 16]);

struct Request {
    header: Header,
    /// The fields from `max_wait_ms` to `session_epoch`.
    numbers: [i32; 6],
    topics: Vec<Topic<Partition>>,
    forgotten: Vec<Topic<i32>>,
    rack_id: String,
    items: usize,
}

fn read_partition(it: &mut Reader<'_>) -> Option<Partition> {
    let (index, leader_epoch, offset) = (it.number(4)?, it.number(4)?, it.long()?);
    if it.version >= FLEXIBLE_SINCE {
        let _last_fetched_epoch = it.number(4)?;
    }
    Some((index, leader_epoch, offset, it.long()?, it.number(4)?))
}

fn read_topic<T>(
    it: &mut Reader<'_>,
    partitions: fn(&mut Reader<'_>) -> Option<Vec<T>>,
) -> Option<Topic<T>> {
    let (name, id) = if it.version >= BY_ID_SINCE {
        (String::new(), it.take(16)?.try_into().ok()?)
    } else {
        (it.nullable_string()??, [0; 16])
    };
    Some((name, partitions(it)?, id))
}

fn read_request(frame: &[u8]) -> Option<Request> {
    let (header, mut it) = Reader::open(frame, 1, &VERSIONS, FLEXIBLE_SINCE)?;
    if it.version < NO_REPLICA_ID_SINCE {
        it.number(4)?;
    }
    let mut numbers = [0; 6];
    for (number, size) in numbers.iter_mut().zip([4, 4, 4, 1, 4, 4]) {
        *number = it.number(size)?;
    }
    let topics = it.list(|it| read_topic(it, |it| it.list(read_partition)))?;
    let forgotten =
        it.list(|it| read_topic(it, |it| (0..it.count()?).map(|_| it.number(4)).collect()))?;
    let rack_id = it.nullable_string()??;
    it.no_tags()?;
    Some(Request { header, numbers, topics, forgotten, rack_id, items: it.items })
}

/// A response that is being encoded. A method that returns false leaves it to Python.
struct Response<'py> {
    writer: Writer,
    copied_bytes_max: usize,
    /// The buffers that are not copied, each with the number of written bytes that precede it.
    shared: Vec<(usize, Object<'py>)>,
    shared_bytes: usize,
    items: usize,
}

impl<'py> Response<'py> {
    fn new(writer: Writer, copied_bytes_max: usize) -> Self {
        Self { writer, copied_bytes_max, shared: Vec::new(), shared_bytes: 0, items: 0 }
    }

    fn buffer(&mut self, buffer: Object<'py>) -> PyResult<()> {
        let (size, out) = (buffer.len()?, &mut self.writer.out);
        if size > self.copied_bytes_max {
            self.shared_bytes += size;
            self.shared.push((out.len(), buffer));
        } else if let Ok(bytes) = buffer.cast::<PyBytes>() {
            out.extend_from_slice(bytes.as_bytes());
        } else {
            let start = out.len();
            out.resize(start + size, 0);
            PyBuffer::<u8>::get(&buffer)?.copy_to_slice(buffer.py(), &mut out[start..])?;
        }
        Ok(())
    }

    /// Writes a list of structs, which may be `PartlyEncoded`.
    fn list(
        &mut self,
        items: &Object<'py>,
        write: fn(&mut Self, &Object<'py>) -> PyResult<bool>,
    ) -> PyResult<bool> {
        let (py, mut count) = (items.py(), items.len()?);
        self.items += count;
        if self.items > ITEMS_MAX {
            return Ok(false);
        }
        let is_partly_encoded =
            items.is_instance_of::<PyList>() && !items.is_exact_instance_of::<PyList>();
        if is_partly_encoded {
            count += items.getattr(intern!(py, "encoded_count"))?.extract::<usize>()?;
        }
        self.writer.length(4, count as i64);
        for item in items.try_iter()? {
            if !write(self, &item?)? {
                return Ok(false);
            }
            self.writer.no_tags();
        }
        if is_partly_encoded {
            self.buffer(items.getattr(intern!(py, "encoded"))?)?;
        }
        Ok(true)
    }

    fn topic(&mut self, topic: &Object<'py>) -> PyResult<bool> {
        let py = topic.py();
        if self.writer.version >= BY_ID_SINCE {
            self.buffer(topic.getattr(intern!(py, "topic_id"))?)?;
        } else {
            let name: String = topic.getattr(intern!(py, "topic"))?.extract()?;
            if name.len() > STRING_BYTES_MAX {
                return Ok(false);
            }
            self.writer.string(&name);
        }
        self.list(&topic.getattr(intern!(py, "partitions"))?, Self::partition)
    }

    fn partition(&mut self, partition: &Object<'py>) -> PyResult<bool> {
        let (py, writer) = (partition.py(), &mut self.writer);
        writer.field(4, partition, intern!(py, "partition_index"))?;
        writer.field(2, partition, intern!(py, "error_code"))?;
        writer.field(8, partition, intern!(py, "high_watermark"))?;
        writer.field(8, partition, intern!(py, "last_stable_offset"))?;
        writer.field(8, partition, intern!(py, "log_start_offset"))?;
        let aborted = partition.getattr(intern!(py, "aborted_transactions"))?;
        if aborted.is_truthy()? {
            return Ok(false);
        }
        writer.length(4, if aborted.is_none() { -1 } else { 0 });
        // There is no preferred read replica.
        writer.number(4, -1);
        let records: Vec<Object<'py>> = partition.getattr(intern!(py, "records"))?.extract()?;
        writer.length(4, records.iter().map(Object::len).sum::<PyResult<usize>>()? as i64);
        records.into_iter().try_for_each(|each| self.buffer(each))?;
        Ok(true)
    }

    fn finish(self, py: Python<'py>) -> Vec<Object<'py>> {
        let out = self.writer.finish(self.shared_bytes);
        let (mut buffers, mut start) = (Vec::new(), 0);
        for (end, buffer) in self.shared {
            buffers.extend([PyBytes::new(py, &out[start..end]).into_any(), buffer]);
            start = end;
        }
        buffers.push(PyBytes::new(py, &out[start..]).into_any());
        buffers
    }
}

/// Converts between bytes and the gateway's classes, which this package cannot import.
#[pyclass(frozen)]
pub struct FetchCodec {
    header: Py<PyAny>,
    request: Py<PyAny>,
    topic: Py<PyAny>,
    partition: Py<PyAny>,
    forgotten: Py<PyAny>,
}

#[pymethods]
impl FetchCodec {
    #[new]
    fn new(header: Py<PyAny>, request: Object<'_>) -> PyResult<Self> {
        Ok(Self {
            header,
            topic: request.getattr("Topic")?.unbind(),
            partition: request.getattr("Partition")?.unbind(),
            forgotten: request.getattr("ForgottenTopic")?.unbind(),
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
        let (topics, forgotten) = (PyList::empty(py), PyList::empty(py));
        for (name, listed, id) in request.topics {
            let partitions = listed.into_iter().map(|each| self.partition.call1(py, each));
            let partitions = partitions.collect::<PyResult<Vec<_>>>()?;
            topics.append(self.topic.call1(py, (name, partitions, id))?)?;
        }
        for topic in request.forgotten {
            forgotten.append(self.forgotten.call1(py, topic)?)?;
        }
        let [wait_ms, min, max, isolation, id, epoch] = request.numbers;
        let fields = (wait_ms, min, max, isolation, id, epoch, topics, forgotten, request.rack_id);
        let header = self.header.bind(py).call1(request.header)?;
        Ok(Some((header, self.request.bind(py).call1(fields)?, request.items)))
    }

    /// Encodes a topic or a partition of a response, for a `PartlyEncoded` list.
    fn write_item(
        &self,
        version: i16,
        item: &Object<'_>,
        is_topic: bool,
    ) -> PyResult<Option<Vec<u8>>> {
        let mut out = Response::new(Writer::new(version, FLEXIBLE_SINCE, 0), usize::MAX);
        out.writer.out.clear();
        let write = if is_topic { Response::topic } else { Response::partition };
        let is_written = VERSIONS.contains(&version) && write(&mut out, item)?;
        out.writer.no_tags();
        Ok(is_written.then_some(out.writer.out))
    }

    /// Encodes a response, with its size prefix, as buffers to send in order.
    fn write_response<'py>(
        &self,
        version: i16,
        correlation_id: i64,
        response: &Object<'py>,
    ) -> PyResult<Option<Vec<Object<'py>>>> {
        if !VERSIONS.contains(&version) {
            return Ok(None);
        }
        let (py, mut writer) =
            (response.py(), Writer::new(version, FLEXIBLE_SINCE, correlation_id));
        writer.field(4, response, intern!(py, "throttle_time_ms"))?;
        writer.field(2, response, intern!(py, "error_code"))?;
        writer.field(4, response, intern!(py, "session_id"))?;
        let mut out = Response::new(writer, COPIED_BYTES_MAX);
        let is_written = out.list(&response.getattr(intern!(py, "responses"))?, Response::topic)?;
        Ok(is_written.then(|| out.finish(py)))
    }
}
