//! Python binding of `Selection`.

use pyo3::prelude::*;
use pyo3::types::PyBytes;

use super::panics::caught;
use crate::link::data_messages::Read;
use crate::shared::Shared;
use crate::unit::handler::Unit;
use crate::unit::selection;

/// The first offset of a part of a reply, and its encoded body.
type EncodedPart<'py> = (u64, Bound<'py, PyBytes>);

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

    fn encode<'py>(
        &self,
        py: Python<'py>,
        read: Read,
        trim_mark: u64,
        files: Vec<(Bound<'py, PyBytes>, u64)>,
    ) -> PyResult<Option<Vec<EncodedPart<'py>>>> {
        let files: Vec<_> = files.iter().map(|(data, seed)| (data.as_bytes(), *seed)).collect();
        caught(|| {
            let parts = self.unit.with(|unit| self.selection.parts(&unit.store, &read, &files))?;
            let encoded = parts.iter().map(|part| {
                (part.start, part.with_body(trim_mark, |body| PyBytes::new(py, &body.concat())))
            });
            Some(encoded.collect())
        })
    }
}
