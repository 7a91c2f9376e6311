//! Consecutive plain Produce requests of one connection: decodes, validates and labels their
//! batches, and encodes their responses. See `gateway/kafka/handlers/plain_produce.py`.

use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList, PySlice};

use super::kafka_wire::{Object, Reader};
use super::produce::{CheckedBatch, PlainRequest, ProduceCodec, SharedFields, write_success};

/// Older versions have no KAFKA_STORAGE_ERROR, which the Python fallback replaces for them.
const PLAIN_SINCE: i16 = 4;
const SIZE_BYTES: usize = 4;
const SEQUENCES: i64 = 1 << 31;

/// A smaller batch is copied, because a view would keep the other received bytes in memory.
const VIEWED_BYTES_MIN: usize = 64 << 10;

/// Some fields of `BatchLimits`.
#[derive(FromPyObject)]
struct Limits {
    bytes_max: i64,
    needs_keys: bool,
    before_ms_max: i64,
    after_ms_max: i64,
}

impl Limits {
    fn allow(&self, batch: &CheckedBatch, now_ms: i64) -> bool {
        batch.size as i64 <= self.bytes_max
            && batch.oldest_ms >= now_ms.saturating_sub(self.before_ms_max)
            && batch.newest_ms <= now_ms.saturating_add(self.after_ms_max)
            && !(batch.is_transactional || self.needs_keys && batch.keyless > 0)
    }
}

/// Returns true if a batch continues `before`, so that the gateway accepts both or neither.
fn follows(batch: &CheckedBatch, before: &CheckedBatch) -> bool {
    let expected = (i64::from(before.sequence) + i64::from(before.count)) % SEQUENCES;
    (batch.producer, batch.epoch) == (before.producer, before.epoch)
        && (batch.producer < 0 || i64::from(batch.sequence) == expected)
}

fn slice<'py>(buffer: &Object<'py>, start: usize, end: usize) -> PyResult<Object<'py>> {
    buffer.get_item(PySlice::new(buffer.py(), start as isize, end as isize, 1))
}

/// Returns the end of the frame whose size prefix begins at `start`, if it is complete.
fn frame_end(received: &[u8], start: usize) -> Option<usize> {
    let size = u32::from_be_bytes(*received[start..].first_chunk()?) as usize;
    Some(start + SIZE_BYTES + size).filter(|end| *end <= received.len())
}

/// Requests with one batch each, all for one partition and from one producer.
#[pyclass(get_all)]
pub struct PlainRequests {
    /// The topic's name and the partition's index.
    partition: (String, i32),
    /// The version and correlation id of each request.
    headers: Vec<(i16, i32)>,
    /// The `BatchLabel` and the bytes of each batch.
    batches: Py<PyList>,
    /// The total size of the batches.
    size: usize,
    /// How many of the bytes after the first request belong to the others.
    following_bytes: usize,
}

#[pymethods]
impl PlainRequests {
    /// Decodes the request in a frame, but not its batch. Returns None unless it is plain.
    #[staticmethod]
    fn open(frame: &Object<'_>) -> PyResult<Option<Self>> {
        let request = Reader::parse(frame, PlainRequest::read)?;
        Ok(request.filter(|it| it.header.0 >= PLAIN_SINCE).map(|request| Self {
            partition: request.partition,
            headers: Vec::new(),
            batches: PyList::empty(frame.py()).unbind(),
            size: 0,
            following_bytes: 0,
        }))
    }

    /// Takes the request in the opened frame and the next ones among the following bytes, up to the
    /// first that is incomplete, differs or is not accepted.
    ///
    /// `route` has the shared fields of the labels, the topic's `BatchLimits` and the time. `bounds`
    /// limits the number of requests, and the total size of several batches.
    fn read(
        &mut self,
        codec: &ProduceCodec,
        received: (Object<'_>, Object<'_>),
        route: (SharedFields, Limits, i64),
        bounds: (usize, usize),
    ) -> PyResult<()> {
        assert!(self.headers.is_empty());
        let ((mut frame, following), (shared, limits, now_ms)) = (received, route);
        let (count_max, size_max) = bounds;
        let (py, mut before, mut end) = (frame.py(), None, 0);
        while let Some(request) = Reader::parse(&frame, PlainRequest::read)? {
            let view = slice(&frame, request.batch.start, request.batch.end)?;
            let is_same = request.partition == self.partition && request.header.0 >= PLAIN_SINCE;
            let fits = self.headers.is_empty() || self.size + request.batch.len() <= size_max;
            let checked = if is_same && fits { codec.checked(&view)? } else { None };
            let Some(checked) = checked.filter(|it| {
                limits.allow(it, now_ms) && before.as_ref().is_none_or(|before| follows(it, before))
            }) else {
                break;
            };
            let batch = if checked.size < VIEWED_BYTES_MIN {
                let copy = Reader::parse(&view, |batch| Some(PyBytes::new(py, batch)))?;
                copy.expect("the batch was checked").into_any()
            } else {
                view
            };
            self.batches.bind(py).append((codec.label(py, shared, &checked)?, batch))?;
            self.headers.push(request.header);
            self.size += checked.size;
            (self.following_bytes, before) = (end, Some(checked));
            let next_end = Reader::parse(&following, |received| frame_end(received, end))?;
            let Some(next_end) = next_end.filter(|_| self.headers.len() < count_max) else { break };
            (frame, end) = (slice(&following, end + SIZE_BYTES, next_end)?, next_end);
        }
        Ok(())
    }

    /// Encodes all responses, given each batch's first offset and the partition's start offset.
    fn write_responses(&self, offsets: Vec<i64>, start: i64) -> Vec<u8> {
        assert_eq!(offsets.len(), self.headers.len());
        let pairs = self.headers.iter().zip(offsets);
        pairs
            .flat_map(|(header, offset)| write_success(*header, &self.partition, offset, start))
            .collect()
    }
}
