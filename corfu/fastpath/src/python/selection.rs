//! Python bindings of `Selection` and of the reply that it yields.

use std::io::Write;

use bytes::Bytes;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBytes, PyType};

use super::panics::caught;
use super::tuples::named;
use crate::link::data_messages::{ENTRIES, Read};
use crate::shared::Shared;
use crate::unit::handler::Unit;
use crate::unit::reads::Part;
use crate::unit::selection;

static ENCODED: PyOnceLock<Py<PyType>> = PyOnceLock::new();

/// The parts of a reply. They refer to the entries, without copying them.
#[pyclass(frozen, module = "corfu.fastpath._native")]
pub struct EncodedReply {
    pub(super) read: Read,
    pub(super) trim_mark: u64,
    pub(super) parts: Vec<Part>,
}

#[pymethods]
impl EncodedReply {
    #[getter]
    fn sizes(&self) -> Vec<usize> {
        self.parts.iter().map(Part::size).collect()
    }

    fn messages<'py>(&self, py: Python<'py>) -> PyResult<Vec<Bound<'py, PyAny>>> {
        let (class, read) = (ENCODED.import(py, "corfu.codec", "Encoded")?, &self.read);
        let message = |part: &Part| {
            let body = part.with_body(self.trim_mark, |pieces| {
                PyBytes::new_with(py, part.size(), |mut body| {
                    Ok(pieces.iter().try_for_each(|piece| body.write_all(piece))?)
                })
            })?;
            named(class, (ENTRIES, read.request, read.epoch, part.start, (body,), part.size()))
        };
        self.parts.iter().map(message).collect()
    }
}

/// The offsets of one reply, and the file ranges that must be read for it.
#[pyclass(frozen, module = "corfu.fastpath._native")]
pub struct Selection {
    pub(super) selection: selection::Selection,
    pub(super) unit: Shared<Unit>,
}

#[pymethods]
impl Selection {
    #[getter]
    fn count(&self) -> usize {
        self.selection.count()
    }

    #[getter]
    fn size(&self) -> usize {
        self.selection.size
    }

    #[getter]
    fn durable(&self) -> bool {
        self.selection.durable
    }

    #[getter]
    fn extents(&self) -> Vec<(u64, u64, u64)> {
        self.selection.extents.iter().map(|at| (at.serial, at.position, at.length)).collect()
    }

    fn encode(
        &self,
        read: Read,
        trim_mark: u64,
        files: Vec<(PyBackedBytes, u64)>,
    ) -> PyResult<Option<EncodedReply>> {
        let shared = |(data, seed)| (Bytes::from_owner(data), seed);
        let files: Vec<_> = files.into_iter().map(shared).collect();
        caught(|| {
            let parts = self.unit.with(|unit| self.selection.parts(&unit.store, &read, &files))?;
            Some(EncodedReply { read, trim_mark, parts })
        })
    }
}
