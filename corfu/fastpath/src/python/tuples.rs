//! Conversions to and from the named tuples that the Python code uses.

use bytes::Bytes;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBytes, PyTuple, PyType};

use super::address;
use super::objects::Objects;
use crate::link::data_messages::Read;
use crate::link::frame::Request;
use crate::unit::confirmations::Confirmation;
use crate::unit::parked::ParkedRead;
use crate::unit::recent::{EntryName, StoredEntry};

const NAMES: &str = "corfu.storage_units.storage.index";

static NAME: PyOnceLock<Py<PyType>> = PyOnceLock::new();
static STORED: PyOnceLock<Py<PyType>> = PyOnceLock::new();
static CONFIRMATION: PyOnceLock<Py<PyType>> = PyOnceLock::new();
static PARKED: PyOnceLock<Py<PyType>> = PyOnceLock::new();
static READ: PyOnceLock<Py<PyType>> = PyOnceLock::new();
static RANGE: PyOnceLock<Py<PyType>> = PyOnceLock::new();
static REQUEST: PyOnceLock<Py<PyType>> = PyOnceLock::new();
static NEW: PyOnceLock<Py<PyAny>> = PyOnceLock::new();

/// Creates an instance of a named tuple class. Calling the class itself would run Python code.
pub fn named<'py>(
    class: &Bound<'py, PyType>,
    items: impl IntoPyObject<'py, Target = PyTuple, Output = Bound<'py, PyTuple>, Error = PyErr>,
) -> PyResult<Bound<'py, PyAny>> {
    let py = class.py();
    let new = NEW.get_or_try_init(py, || -> PyResult<_> {
        Ok(py.get_type::<PyTuple>().getattr("__new__")?.unbind())
    })?;
    new.bind(py).call1((class, items.into_pyobject(py)?))
}

impl<'py> IntoPyObject<'py> for EntryName {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let id = PyBytes::new(py, &self.entry_id);
        named(NAME.import(py, NAMES, "EntryName")?, (id, self.digest, self.length))
    }
}

impl<'py> FromPyObject<'_, 'py> for EntryName {
    type Error = PyErr;

    fn extract(name: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let (entry_id, digest, length) = name.extract()?;
        Ok(Self { entry_id, digest, length })
    }
}

impl<'py> IntoPyObject<'py> for StoredEntry {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let entry = PyBytes::new(py, &self.entry);
        named(STORED.import(py, NAMES, "StoredEntry")?, (self.name, entry))
    }
}

impl<'py> FromPyObject<'_, 'py> for StoredEntry {
    type Error = PyErr;

    fn extract(stored: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let (name, entry): (EntryName, Bound<'py, PyBytes>) = stored.extract()?;
        Ok(Self { name, entry: Bytes::copy_from_slice(entry.as_bytes()) })
    }
}

impl<'py> IntoPyObject<'py> for Request {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let client = PyBytes::new(py, &self.client);
        named(REQUEST.import(py, "corfu.types", "RequestId")?, (client, self.sequence))
    }
}

impl<'py> FromPyObject<'_, 'py> for Request {
    type Error = PyErr;

    fn extract(request: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let (client, sequence) = request.extract()?;
        Ok(Self { client, sequence })
    }
}

impl<'py> IntoPyObject<'py> for Confirmation {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let (to, id) = (address::to_python(py, self.to)?, PyBytes::new(py, &self.entry_id));
        let class =
            CONFIRMATION.import(py, "corfu.storage_units.storage.memory", "Confirmation")?;
        named(class, (to, self.epoch, self.offset, id, self.request))
    }
}

impl<'py> FromPyObject<'_, 'py> for Confirmation {
    type Error = PyErr;

    fn extract(confirmation: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let (to, epoch, offset, entry_id, request): (Bound<'py, PyAny>, _, _, _, _) =
            confirmation.extract()?;
        Ok(Self { to: address::of_message(&to)?, epoch, offset, entry_id, request })
    }
}

impl<'py> IntoPyObject<'py> for ParkedRead {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let Read { request, epoch, offset, end, bytes_max, wait_ms } = self.read;
        let class = READ.import(py, "corfu.messages", "Read")?;
        let message = class.call1((request, epoch, offset, end, bytes_max, wait_ms))?;
        let class = PARKED.import(py, "corfu.storage_units.storage.memory", "ParkedRead")?;
        let sender = address::to_python(py, self.sender)?;
        named(class, (message, sender, self.until, self.answered, self.pushes))
    }
}

impl<'py> FromPyObject<'_, 'py> for Read {
    type Error = PyErr;

    fn extract(message: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        Ok(Self {
            request: message.getattr("request")?.extract()?,
            epoch: message.getattr("epoch")?.extract()?,
            offset: message.getattr("offset")?.extract()?,
            end: message.getattr("end")?.extract()?,
            bytes_max: message.getattr("bytes_max")?.extract()?,
            wait_ms: message.getattr("wait_ms")?.extract()?,
        })
    }
}

impl<'py> FromPyObject<'_, 'py> for ParkedRead {
    type Error = PyErr;

    fn extract(parked: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let (read, sender, until, answered, pushes): (_, Bound<'py, PyAny>, _, _, _) =
            parked.extract()?;
        Ok(Self { read, sender: address::of_message(&sender)?, until, answered, pushes })
    }
}

/// Returns a `Range`.
pub fn range(py: Python<'_>, start: u64, end: u64) -> PyResult<Bound<'_, PyAny>> {
    named(RANGE.import(py, "corfu.types", "Range")?, (start, end))
}

/// Returns a `Position`.
pub fn position<'py>(offset: &Bound<'py, PyAny>, index: usize) -> PyResult<Bound<'py, PyAny>> {
    Objects::get(offset.py())?.position(None, offset, index)
}
