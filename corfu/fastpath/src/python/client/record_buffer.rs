//! Records that a program's threads pack for the blocking API; see `corfu/sync/submitter.py`.
//!
//! Any thread may call these classes. The interpreter lock makes each step atomic, provided that
//! the step runs no Python code and allocates no object that could start a garbage collection.

mod futures;

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};

use pyo3::prelude::*;
use pyo3::types::{IntoPyDict, PyBytes, PyDict, PyFloat, PyInt, PyTuple};
use pyo3::{PyTraverseError, PyVisit};

use self::futures::FutureClasses;
use super::{Client, push_record, record_fields};
use crate::client::packing::Records;
use crate::labels::Label;
use crate::python::function_calls::may_be_in_function;
use crate::python::labels::{OptionalArg, bytes_of, headers_of, time_us_of};

/// The records of one call; see `corfu.client.appends.record_buffer.RecordBuffer`.
#[pyclass(frozen)]
pub struct RecordBuffer {
    client: Py<Client>,
    records: Mutex<Records>,
    is_full: AtomicBool,
}

impl RecordBuffer {
    /// Begins a buffer with bytes or a `NewRecord`. Returns None if that does not fit in an entry.
    pub fn new(client: &Bound<'_, Client>, first: &Bound<'_, PyAny>) -> PyResult<Option<Self>> {
        Ok(packed_alone(client.get(), first)?.map(|records| Self {
            client: client.clone().unbind(),
            records: Mutex::new(records),
            is_full: AtomicBool::new(false),
        }))
    }

    /// Removes and returns all records.
    pub fn take(&self) -> Records {
        std::mem::take(&mut self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, Records> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[inline]
    fn push(&self, py: Python<'_>, data: &[u8], label: Option<&Label<'_>>) -> Option<usize> {
        let (client, mut records) = (self.client.get(), self.lock());
        let has_id = |stream| client.streams.lookup(py)(stream).is_some();
        let (last, stream) = (records.last_stream(), label.map_or(0, |label| label.stream));
        if stream != last && !(has_id(stream) && has_id(last)) {
            return None;
        }
        if !records.size().with(data, label).fits(client.bytes_target) {
            self.is_full.store(true, Relaxed);
            return None;
        }
        records.push(data, label);
        Some(records.count() - 1)
    }
}

#[pymethods]
impl RecordBuffer {
    #[getter]
    fn packed(&self) -> usize {
        self.lock().packed()
    }

    #[getter]
    fn is_full(&self) -> bool {
        self.is_full.load(Relaxed)
    }

    #[getter]
    fn records<'py>(&self, py: Python<'py>) -> PyResult<Vec<Bound<'py, PyAny>>> {
        let new_record = py.import("corfu.formats.labels")?.getattr("new_record")?;
        // The conversion runs Python code, so it works on a copy, without the lock.
        let records = self.lock().without(&[]);
        let convert = |each| {
            let fields = record_fields(py, &self.client.get().streams, each)?;
            fields.cast::<PyTuple>().map_or(Ok(fields.clone()), |fields| new_record.call1(fields))
        };
        records.labelled().map(convert).collect()
    }

    fn __len__(&self) -> usize {
        self.lock().count()
    }

    fn add(&self, record: &Bound<'_, PyAny>) -> PyResult<Option<usize>> {
        let Some(one) = packed_alone(self.client.get(), record)? else {
            self.is_full.store(true, Relaxed);
            return Ok(None);
        };
        let (data, label) = one.labelled().next().expect("a record was pushed");
        Ok(self.push(record.py(), data, (label.stream != 0).then_some(&label)))
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.client)
    }
}

fn packed_alone(client: &Client, record: &Bound<'_, PyAny>) -> PyResult<Option<Records>> {
    let mut one = Records::default();
    Ok(push_record(&mut one, record, |name| client.streams.number(name))?.then_some(one))
}

/// The blocking `submit` of a log or a stream. It adds records to the open batches of a
/// `Submitter`, and leaves everything else to Python.
#[pyclass(frozen)]
pub struct BatchWriter {
    open: Py<PyDict>,
    name: Py<PyAny>,
    /// The stream's local number; 0 before its first record.
    number: AtomicU32,
    classes: &'static FutureClasses,
    fallback: Py<PyAny>,
}

#[pymethods]
impl BatchWriter {
    /// Creates the writer of the stream `name`, or of the log if that is None.
    ///
    /// - `open`: the open batches, by stream name or under None.
    /// - `fallback`: the Python `submit`.
    #[new]
    fn new(open: Bound<'_, PyDict>, name: Py<PyAny>, fallback: Py<PyAny>) -> PyResult<Self> {
        let classes = FutureClasses::get(open.py())?;
        Ok(Self { open: open.unbind(), name, number: AtomicU32::new(0), classes, fallback })
    }

    /// Start appending one record, and return a future of its position.
    ///
    /// See `corfu.sync.SyncLog.submit`.
    #[pyo3(signature = (data, *, timeout=None))]
    fn submit_bare<'py>(
        &self,
        data: &Bound<'py, PyAny>,
        timeout: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let py = data.py();
        if let Ok(record) = data.cast_exact::<PyBytes>()
            && let Some(future) = self.add(py, record.as_bytes(), None, timeout)?
        {
            return Ok(future);
        }
        self.fallback.bind(py).call((data,), Some(&[("timeout", timeout)].into_py_dict(py)?))
    }

    /// Start appending one record, and return a future of its position.
    ///
    /// See `corfu.sync.SyncStream.submit`.
    #[pyo3(signature = (data, *, key=None, headers=None, time=None, timeout=None))]
    fn submit<'py>(
        &self,
        data: &Bound<'py, PyAny>,
        key: Option<&Bound<'py, PyAny>>,
        headers: Option<&Bound<'py, PyAny>>,
        time: Option<&Bound<'py, PyAny>>,
        timeout: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let py = data.py();
        if let Some(headers) = headers_of(headers)
            && let (Some(record), Some(key), Some(time_us)) =
                (bytes_of(Some(data)), bytes_of(key), time_us_of(time))
            && let label =
                (Label { stream: 0, key, headers: &headers, time_us, is_null: record.is_none() })
            && let Some(future) = self.add(py, record.unwrap_or_default(), Some(label), timeout)?
        {
            return Ok(future);
        }
        let arguments = [("key", key), ("headers", headers), ("time", time), ("timeout", timeout)];
        self.fallback.bind(py).call((data,), Some(&arguments.into_py_dict(py)?))
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.open)?;
        visit.call(&self.fallback)
    }
}

impl BatchWriter {
    /// Adds a record to its open batch and returns its future, or returns None if it needs Python.
    #[inline(always)]
    fn add<'py>(
        &self,
        py: Python<'py>,
        data: &[u8],
        mut label: Option<Label<'_>>,
        timeout: OptionalArg<'_, 'py>,
    ) -> PyResult<Option<Bound<'py, PyAny>>> {
        if may_be_in_function(py)? {
            return Ok(None);
        }
        let open = self.open.bind(py);
        let batch = match open.get_item(py.None())? {
            None => open.get_item(&self.name)?,
            shared => shared,
        };
        // No Python code runs from here to `push`, so the batch cannot be closed in between.
        let Some(batch) = batch else { return Ok(None) };
        let Some((buffer, batch_timeout)) = self.classes.buffer_and_timeout(&batch) else {
            return Ok(None);
        };
        let Ok(buffer) = buffer.cast_exact::<RecordBuffer>().map(Bound::get) else {
            return Ok(None);
        };
        if !is_same(&batch_timeout, timeout)? {
            return Ok(None);
        }
        if let Some(label) = &mut label {
            if self.number.load(Relaxed) == 0 {
                self.number.store(buffer.client.get().streams.number(self.name.bind(py))?, Relaxed);
            }
            label.stream = self.number.load(Relaxed);
        }
        let Some(index) = buffer.push(py, data, label.as_ref()) else { return Ok(None) };
        self.classes.future(batch, index).map(Some)
    }
}

/// Returns true if a record's `timeout` is that of a batch.
fn is_same(of_batch: &Bound<'_, PyAny>, timeout: OptionalArg<'_, '_>) -> PyResult<bool> {
    let Some(timeout) = timeout else { return Ok(of_batch.is_none()) };
    let is_number =
        timeout.is_exact_instance_of::<PyFloat>() || timeout.is_exact_instance_of::<PyInt>();
    Ok(is_number && timeout.get_type().is(of_batch.get_type()) && timeout.eq(of_batch)?)
}
