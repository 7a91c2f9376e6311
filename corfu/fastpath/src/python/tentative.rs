//! Bindings of a unit's tentative entries.

use std::collections::BTreeMap;

use pyo3::exceptions::PyAssertionError;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyType;

use super::address;
use super::tuples;
use crate::shared::Shared;
use crate::unit::tentative::{self, ConfirmTo, TentativeEntry};

const MODULE: &str = "corfu.storage_units.storage.memory";

static ENTRY: PyOnceLock<Py<PyType>> = PyOnceLock::new();
static CONFIRM_TO: PyOnceLock<Py<PyType>> = PyOnceLock::new();

/// Native version of `TentativeEntries` in `storage_units/storage/tentative.py`.
#[pyclass(frozen, module = "corfu.fastpath._native")]
pub struct TentativeEntries(pub Shared<tentative::TentativeEntries>);

#[pymethods]
impl TentativeEntries {
    #[new]
    fn new(recovered: BTreeMap<u64, TentativeEntry>) -> Self {
        Self(Shared::new(tentative::TentativeEntries::new(recovered)))
    }

    #[getter]
    fn flushed_commit(&self) -> i64 {
        self.0.with(|table| table.flushed_commit)
    }

    #[setter]
    fn set_flushed_commit(&self, commit: i64) {
        self.0.with(|table| table.flushed_commit = commit);
    }

    fn __contains__(&self, offset: u64) -> bool {
        self.0.with(|table| table.get(offset).is_some())
    }

    fn get(&self, offset: u64) -> Option<TentativeEntry> {
        self.0.with(|table| table.get(offset).copied())
    }

    fn has_entries_in(&self, serial: u64) -> bool {
        self.0.with(|table| table.has_entries_in(serial))
    }

    fn add(&self, offset: u64, entry: TentativeEntry) {
        self.0.with(|table| table.add(offset, entry));
    }

    fn wait(&self, offset: u64, confirm_to: ConfirmTo) {
        self.0.with(|table| table.wait(offset, confirm_to));
    }

    fn drop(&self, offset: u64) -> Option<TentativeEntry> {
        self.0.with(|table| table.drop(offset))
    }

    fn confirm(&self, offset: u64) -> PyResult<TentativeEntry> {
        let entry = self.0.with(|table| table.confirm(offset));
        entry.ok_or_else(|| PyAssertionError::new_err(format!("{offset} is not tentative")))
    }

    fn offsets(&self) -> Vec<u64> {
        self.0.with(|table| table.offsets().collect())
    }

    fn in_range(&self, start: u64, end: u64) -> Vec<u64> {
        self.0.with(|table| table.in_range(start, end).collect())
    }

    fn end_waiting(&self) {
        self.0.with(tentative::TentativeEntries::end_waiting);
    }

    #[getter]
    fn unjournalled(&self) -> bool {
        self.0.with(|table| table.unjournalled())
    }

    fn take_confirmed<'py>(
        &self,
        py: Python<'py>,
        runs_max: usize,
    ) -> PyResult<Vec<(Bound<'py, PyAny>, u64)>> {
        let found = self.0.with(|table| table.take_confirmed(runs_max));
        found
            .into_iter()
            .map(|(start, end, step)| Ok((tuples::range(py, start, end)?, step)))
            .collect()
    }
}

impl<'py> IntoPyObject<'py> for ConfirmTo {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let next = self.next.map(|next| address::to_python(py, next)).transpose()?;
        CONFIRM_TO.import(py, MODULE, "ConfirmTo")?.call1((
            self.request,
            address::to_python(py, self.client)?,
            next,
        ))
    }
}

impl<'py> FromPyObject<'_, 'py> for ConfirmTo {
    type Error = PyErr;

    fn extract(confirm_to: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let next = confirm_to.getattr("next")?;
        Ok(Self {
            request: confirm_to.getattr("request")?.extract()?,
            client: address::of_message(&confirm_to.getattr("client")?)?,
            next: if next.is_none() { None } else { Some(address::of_message(&next)?) },
        })
    }
}

impl<'py> IntoPyObject<'py> for TentativeEntry {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let class = ENTRY.import(py, MODULE, "TentativeEntry")?;
        let Self { name, epoch, serial, commit, confirm_to, offered } = self;
        class.call1((name, epoch, serial, commit, confirm_to, offered))
    }
}

impl<'py> FromPyObject<'_, 'py> for TentativeEntry {
    type Error = PyErr;

    fn extract(entry: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        Ok(Self {
            name: entry.getattr("name")?.extract()?,
            epoch: entry.getattr("epoch")?.extract()?,
            serial: entry.getattr("serial")?.extract()?,
            commit: entry.getattr("commit")?.extract()?,
            confirm_to: entry.getattr("confirm_to")?.extract()?,
            offered: entry.getattr("offered")?.extract()?,
        })
    }
}
