//! Lazy access to the stream records of an entry: the fast path of `stream_records` in
//! `corfu/stream_records.py`. Each `StreamRecord` is created on access.

use std::ops::Range;

use pyo3::exceptions::PyIndexError;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBytes, PyDict, PyFloat, PyList, PyString, PyTuple, PyType};

use super::objects::{Objects, call};
use super::records::Records;
use crate::labels::{self, header_pairs, slot_of};

static RECORD: PyOnceLock<Py<PyType>> = PyOnceLock::new();

/// One selected record. The ranges are in the entry's columns.
struct Row {
    index: u32,
    slot: u16,
    /// The index of its stream's name in `StreamRecords::names`.
    name: u32,
    is_null: bool,
    key: Option<Range<u32>>,
    /// None if the headers equal those of the first record.
    headers: Option<Range<u32>>,
    time_us: Option<i64>,
}

/// The selected records of an entry, as a sequence of `StreamRecord`.
#[pyclass(frozen, sequence)]
pub struct StreamRecords {
    objects: &'static Objects,
    class: Py<PyType>,
    offset: Py<PyAny>,
    records: Py<PyAny>,
    columns: Py<PyBytes>,
    time: Py<PyFloat>,
    names: Vec<Py<PyAny>>,
    /// The first record's headers. Other records usually have the same names, and often the same
    /// values, and then share these objects.
    first_headers: Py<PyTuple>,
    rows: Vec<Row>,
    /// The original index of each record of a sparse or partial entry.
    indexes: Option<Vec<u32>>,
    /// Total size of the selected records' data.
    #[pyo3(get)]
    data_bytes: usize,
    /// Total number of the selected records' headers.
    #[pyo3(get)]
    header_count: usize,
    /// Size of the entry and its columns, which stay in memory.
    #[pyo3(get)]
    entry_bytes: usize,
}

/// Selects an entry's records. Returns None where the Python fallback raises an error.
#[pyfunction]
pub fn stream_records<'py>(
    value: &Bound<'py, PyAny>,
    summary: (Option<Vec<(u32, u32)>>, u64),
    columns: Bound<'py, PyBytes>,
    names: &Bound<'py, PyDict>,
    slots: &[u8],
    by_key: bool,
) -> PyResult<Option<StreamRecords>> {
    let (py, bytes) = (value.py(), columns.as_bytes());
    let records = value.getattr(intern!(py, "records"))?;
    let Some(labels) = labels::decode(summary.0, summary.1, bytes, records.len()?) else {
        return Ok(None);
    };
    let indexes: Option<Vec<u32>> = value.getattr(intern!(py, "indexes"))?.extract()?;
    if indexes.as_ref().is_some_and(|indexes| indexes.len() < labels.len()) {
        return Ok(None);
    }
    let native = records.cast_exact::<Records>().ok();
    let (mut rows, mut selected_names) = (Vec::with_capacity(labels.len()), Vec::new());
    let (mut stream, mut is_wanted, mut first_headers) = (0, false, None);
    let (mut data_bytes, mut header_count) = (0, 0);
    for (index, (stored_slot, label)) in labels.iter().enumerate() {
        if stream != label.stream {
            let name = names.get_item(label.stream)?;
            (stream, is_wanted) = (label.stream, name.is_some());
            selected_names.extend(name.map(Bound::unbind));
        }
        let slot = label.key.filter(|_| by_key && is_wanted).map_or(*stored_slot, slot_of);
        if !is_wanted || slots.get(usize::from(slot)) != Some(&1) {
            continue;
        }
        let (first, first_count) =
            *first_headers.get_or_insert_with(|| (label.headers, pairs(label.headers).len()));
        // Some `memcmp` implementations are very slow for the dangling pointer of an empty slice.
        let is_same = (first.is_empty() && label.headers.is_empty()) || label.headers == first;
        let headers = (!is_same).then(|| range_in(bytes, label.headers));
        header_count += if headers.is_some() { pairs(label.headers).len() } else { first_count };
        data_bytes += match native {
            _ if label.is_null => 0,
            Some(records) => records.get().length(index),
            None => records.get_item(index)?.len()?,
        };
        let (key, name) = (label.key.map(|key| range_in(bytes, key)), selected_names.len() - 1);
        let (index, is_null, time_us) = (index as u32, label.is_null, label.time_us);
        rows.push(Row { index, slot, name: name as u32, is_null, key, headers, time_us });
    }
    let first_headers = pairs(first_headers.unwrap_or_default().0);
    Ok(Some(StreamRecords {
        objects: Objects::get(py)?,
        class: RECORD.import(py, "corfu.stream_records", "StreamRecord")?.clone().unbind(),
        offset: value.getattr(intern!(py, "offset"))?.unbind(),
        time: PyFloat::new(py, value.getattr(intern!(py, "timestamp_us"))?.extract::<f64>()? / 1e6)
            .unbind(),
        names: selected_names,
        first_headers: PyTuple::new(py, first_headers)?.unbind(),
        rows,
        indexes,
        data_bytes,
        header_count,
        entry_bytes: value.getattr(intern!(py, "size"))?.extract::<usize>()? + bytes.len(),
        records: records.unbind(),
        columns: columns.clone().unbind(),
    }))
}

/// Like `stream_records`, but also decodes the summary. Returns None unless that lists a wanted
/// stream, and the entry has native records with uncompressed labels.
#[pyfunction]
pub fn uncompressed_stream_records<'py>(
    value: &Bound<'py, PyAny>,
    names: &Bound<'py, PyDict>,
    slots: &[u8],
    by_key: bool,
) -> PyResult<Option<StreamRecords>> {
    let py = value.py();
    let headers = value.getattr(intern!(py, "headers"))?;
    let Some(split) = headers.extract().ok().and_then(labels::split_uncompressed) else {
        return Ok(None);
    };
    for (stream, _) in &split.runs {
        if names.contains(stream)? {
            let (summary, columns) =
                ((Some(split.runs), split.groups), PyBytes::new(py, split.columns));
            return stream_records(value, summary, columns, names, slots, by_key);
        }
    }
    Ok(None)
}

fn pairs(headers: &[u8]) -> Vec<labels::Header<'_>> {
    header_pairs(headers).expect("headers that were checked")
}

/// Returns the range of `whole` that `part` borrows. An empty part may borrow nothing.
fn range_in(whole: &[u8], part: &[u8]) -> Range<u32> {
    let start = if part.is_empty() { 0 } else { part.as_ptr().addr() - whole.as_ptr().addr() };
    start as u32..(start + part.len()) as u32
}

impl StreamRecords {
    /// Creates the record at `index`, which must be in range. `fences` has the fence of each slot.
    ///
    /// `position` receives the record's position. If it holds that of an earlier record of this
    /// entry, which is no longer in use, the object is reused.
    pub fn record<'py>(
        &self,
        py: Python<'py>,
        index: usize,
        fences: Option<&Bound<'py, PyList>>,
        position: &mut Option<Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let (row, columns) = (&self.rows[index], self.columns.as_bytes(py));
        let column = |range: &Range<u32>| &columns[range.start as usize..range.end as usize];
        let (records, index) = (self.records.bind(py), row.index as usize);
        let none = py.None().into_bound(py);
        let data = match records.cast_exact::<Records>() {
            _ if row.is_null => None,
            Ok(records) => Some(records.get().record(py, index).into_any()),
            Err(_) => Some(records.get_item(index)?),
        };
        let index = self.indexes.as_ref().map_or(index, |indexes| indexes[index] as usize);
        let previous = position.take();
        let position =
            position.insert(self.objects.position(previous, self.offset.bind(py), index)?);
        let key = row.key.as_ref().map(|key| PyBytes::new(py, column(key)).into_any());
        let headers = row.headers.as_ref().map(|own| self.headers(py, column(own))).transpose()?;
        let time = row.time_us.map(|time_us| PyFloat::new(py, time_us as f64 / 1e6));
        let fence = fences.map(|fences| fences.get_item(row.slot.into())).transpose()?;
        let fields = [
            self.names[row.name as usize].bind(py),
            position,
            data.as_ref().unwrap_or(&none),
            key.as_ref().unwrap_or(&none),
            headers.as_ref().unwrap_or(self.first_headers.bind(py)),
            time.as_ref().unwrap_or(self.time.bind(py)),
            &self.objects.number(py, row.slot.into()),
            fence.as_ref().unwrap_or(&none),
        ];
        call(self.class.bind(py), fields)
    }

    fn headers<'py>(&self, py: Python<'py>, encoded: &[u8]) -> PyResult<Bound<'py, PyTuple>> {
        let first = self.first_headers.bind(py);
        let shared_name = |index: usize, name: &str| {
            let pair = first.iter_borrowed().nth(index)?.cast::<PyTuple>().ok()?;
            let known = pair.get_item(0).ok()?.cast_into::<PyString>().ok()?;
            known.to_str().is_ok_and(|known| known == name).then_some(known)
        };
        let headers = pairs(encoded).into_iter().enumerate().map(|(index, (name, value))| {
            (shared_name(index, name).unwrap_or_else(|| PyString::new(py, name)), value)
        });
        PyTuple::new(py, headers)
    }
}

#[pymethods]
impl StreamRecords {
    fn __len__(&self) -> usize {
        self.rows.len()
    }

    fn __getitem__<'py>(&self, py: Python<'py>, index: usize) -> PyResult<Bound<'py, PyAny>> {
        if index >= self.rows.len() {
            return Err(PyIndexError::new_err("record index out of range"));
        }
        self.record(py, index, None, &mut None)
    }

    /// Iterates over the records `[first, end)`, each with the fence of its slot.
    fn with_fences(
        slf: Bound<'_, Self>,
        first: usize,
        end: usize,
        fences: Py<PyList>,
    ) -> FencedRecordIter {
        let indexes = first..end.min(slf.get().rows.len());
        FencedRecordIter { records: slf.unbind(), indexes, fences, positions: [None, None] }
    }

    fn __iter__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let records = (0..self.rows.len()).map(|index| self.record(py, index, None, &mut None));
        Ok(PyList::new(py, records.collect::<PyResult<Vec<_>>>()?)?.try_iter()?.into_any())
    }
}

/// The iterator of `StreamRecords::with_fences`.
#[pyclass]
pub struct FencedRecordIter {
    records: Py<StreamRecords>,
    indexes: Range<usize>,
    fences: Py<PyList>,
    /// The positions of the last two records. A loop has usually released the older one.
    positions: [Option<Py<PyAny>>; 2],
}

#[pymethods]
impl FencedRecordIter {
    fn __iter__(slf: Bound<'_, Self>) -> Bound<'_, Self> {
        slf
    }

    fn __next__<'py>(&mut self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyAny>>> {
        let Some(index) = self.indexes.next() else { return Ok(None) };
        let mut position = self.positions[index % 2].take().map(|each| each.into_bound(py));
        let fences = Some(self.fences.bind(py));
        let record = self.records.get().record(py, index, fences, &mut position)?;
        self.positions[index % 2] = position.map(Bound::unbind);
        Ok(Some(record))
    }
}
