//! Lazy access to the records of an entry. Each Python object is created on access, so a record
//! that the program does not keep never leaves the CPU cache.

mod pool;

use std::mem::take;

use pyo3::basic::CompareOp;
use pyo3::exceptions::PyIndexError;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBytes, PyDict, PySlice, PyTuple, PyType};

use self::pool::RecordPool;
use super::entry_bytes::EntryBytes;
use super::objects::Objects;
use crate::{entry, prefetch};

static BODY: PyOnceLock<Py<PyType>> = PyOnceLock::new();

/// Native version of `decode_entry` in `corfu/formats/entry.py`.
#[pyfunction]
pub fn decode_entry<'py>(data: &Bound<'py, PyBytes>) -> PyResult<Bound<'py, PyAny>> {
    let py = data.py();
    match entry::records(data.as_bytes()) {
        Some((timestamp_us, places)) => {
            let records = Records::new(EntryBytes::Object(data.clone().unbind()), places);
            BODY.import(py, "corfu.formats.entry", "EntryBody")?.call1((timestamp_us, records))
        }
        // The Python version raises the specific error.
        None => py.import("corfu.formats.entry")?.getattr("decode_entry")?.call1((data,)),
    }
}

/// The records of an entry, as a sequence that behaves like a tuple of bytes.
#[pyclass(frozen, sequence)]
pub struct Records {
    entry: EntryBytes,
    /// The start of each record, and the end of the last.
    places: Vec<u32>,
}

impl Records {
    /// Wraps a valid entry, given the result of `entry::records`.
    pub fn new(entry: EntryBytes, places: Vec<u32>) -> Self {
        Self { entry, places }
    }

    /// Returns the record at `index`, which must be in range.
    pub fn record<'py>(&self, py: Python<'py>, index: usize) -> Bound<'py, PyBytes> {
        let bytes = self.bytes(py, index);
        let record = PyBytes::new(py, bytes);
        prefetch::after(bytes);
        record
    }

    /// Borrows the record at `index`, which must be in range.
    pub fn bytes(&self, py: Python<'_>, index: usize) -> &[u8] {
        &self.entry.as_bytes(py)[self.places[index] as usize..self.places[index + 1] as usize]
    }

    /// Returns the length of the record at `index`, which must be in range.
    pub fn length(&self, index: usize) -> usize {
        (self.places[index + 1] - self.places[index]) as usize
    }

    fn all<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyTuple>> {
        PyTuple::new(py, (0..self.__len__()).map(|index| self.record(py, index)))
    }
}

#[pymethods]
impl Records {
    fn __len__(&self) -> usize {
        self.places.len() - 1
    }

    fn __getitem__<'py>(&self, index: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
        let py = index.py();
        if index.is_instance_of::<PySlice>() {
            return self.all(py)?.as_any().get_item(index);
        }
        let (index, length): (isize, _) = (index.extract()?, self.__len__());
        let index = if index < 0 { index + length as isize } else { index };
        match usize::try_from(index) {
            Ok(index) if index < length => Ok(self.record(py, index).into_any()),
            _ => Err(PyIndexError::new_err("record index out of range")),
        }
    }

    /// Returns a `memoryview` of the record at `index`, without copying it.
    fn view<'py>(&self, py: Python<'py>, index: usize) -> PyResult<Bound<'py, PyAny>> {
        let Some(&[start, end]) = self.places.get(index..).and_then(<[u32]>::first_chunk) else {
            return Err(PyIndexError::new_err("record index out of range"));
        };
        let range = PySlice::new(py, start as isize, end as isize, 1);
        self.entry.view(py)?.get_item(range)
    }

    fn __iter__(slf: Bound<'_, Self>) -> RecordIter {
        RecordIter { records: slf.unbind(), next: 0 }
    }

    /// Returns an empty pool for `placed`.
    #[staticmethod]
    fn new_pool() -> RecordPool {
        RecordPool::default()
    }

    /// Iterates over the records as `Record` objects at `offset`, numbered from `first`. `details`
    /// becomes the `__dict__` of each. The iterator has the contents of `pool` until its end.
    fn placed(
        slf: Bound<'_, Self>,
        offset: Bound<'_, PyAny>,
        first: usize,
        details: Bound<'_, PyDict>,
        pool: Option<Bound<'_, RecordPool>>,
    ) -> PyResult<PositionedIter> {
        Ok(PositionedIter {
            objects: Objects::get(slf.py())?,
            records: slf.unbind(),
            offset: offset.unbind(),
            details: details.unbind(),
            first,
            next: 0,
            pool: pool.as_ref().map(|pool| take(&mut *pool.borrow_mut())).unwrap_or_default(),
            shared_pool: pool.map(Bound::unbind),
        })
    }

    fn __richcmp__<'py>(
        &self,
        other: &Bound<'py, PyAny>,
        compared: CompareOp,
    ) -> PyResult<Bound<'py, PyAny>> {
        let own = self.all(other.py())?;
        match other.cast::<Self>() {
            Ok(other) => own.rich_compare(other.get().all(other.py())?, compared),
            Err(_) => own.rich_compare(other, compared),
        }
    }
}

/// An iterator over the records as bytes.
#[pyclass]
pub struct RecordIter {
    records: Py<Records>,
    next: usize,
}

#[pymethods]
impl RecordIter {
    fn __iter__(slf: Bound<'_, Self>) -> Bound<'_, Self> {
        slf
    }

    fn __next__<'py>(&mut self, py: Python<'py>) -> Option<Bound<'py, PyBytes>> {
        let records = self.records.get();
        let index = self.next;
        (index < records.__len__()).then(|| {
            self.next += 1;
            records.record(py, index)
        })
    }
}

/// An iterator over the records with their positions.
#[pyclass]
struct PositionedIter {
    objects: &'static Objects,
    records: Py<Records>,
    offset: Py<PyAny>,
    details: Py<PyDict>,
    first: usize,
    next: usize,
    pool: RecordPool,
    shared_pool: Option<Py<RecordPool>>,
}

#[pymethods]
impl PositionedIter {
    fn __iter__(slf: Bound<'_, Self>) -> Bound<'_, Self> {
        slf
    }

    fn __next__<'py>(&mut self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyAny>>> {
        let records = self.records.get();
        if self.next == records.__len__() {
            if let Some(shared) = self.shared_pool.take() {
                std::mem::swap(&mut *shared.borrow_mut(py), &mut self.pool);
            }
            return Ok(None);
        }
        let (index, size) = (self.first + self.next, records.length(self.next));
        let (data, unused) = (records.record(py, self.next), self.pool.take_unused());
        self.next += 1;
        let (offset, details) = (self.offset.bind(py), self.details.bind(py));
        // SAFETY: the pool returns only unused records.
        let record = unsafe { self.objects.record(unused, (offset, index), data, details) }?;
        self.pool.add(record.clone().unbind(), size);
        Ok(Some(record))
    }
}
