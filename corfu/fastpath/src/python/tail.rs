//! Bindings of the journal's tail.

use std::io::Write;

use pyo3::prelude::*;
use pyo3::types::PyBytes;

use super::panics::caught;
use crate::shared::Shared;
use crate::unit::tail;

/// The fields of `corfu.journal.format.JournalRecord`, in their order.
type Record<'py> = (u8, u8, u64, u64, Bound<'py, PyBytes>, Bound<'py, PyBytes>, Option<u64>);

/// Native version of `JournalTail` in `corfu/journal/tail.py`.
#[pyclass(frozen, module = "corfu.fastpath._native")]
pub struct JournalTail(pub Shared<tail::JournalTail>);

#[pymethods]
impl JournalTail {
    #[new]
    fn new() -> Self {
        Self(Shared::default())
    }

    #[getter]
    fn serial(&self) -> u64 {
        self.0.with(|tail| tail.serial)
    }

    #[getter]
    fn seed(&self) -> u64 {
        self.0.with(|tail| tail.seed)
    }

    #[getter]
    fn position(&self) -> u64 {
        self.0.with(|tail| tail.position)
    }

    #[setter]
    fn set_position(&self, position: u64) {
        self.0.with(|tail| tail.position = position);
    }

    #[getter]
    fn limit(&self) -> u64 {
        self.0.with(|tail| tail.limit)
    }

    #[setter]
    fn set_limit(&self, limit: u64) {
        self.0.with(|tail| tail.limit = limit);
    }

    #[getter]
    fn count(&self) -> u32 {
        self.0.with(|tail| tail.count)
    }

    #[getter]
    fn commits_begun(&self) -> u64 {
        self.0.with(|tail| tail.commits_begun)
    }

    #[getter]
    fn commits_done(&self) -> u64 {
        self.0.with(|tail| tail.commits_done)
    }

    #[getter]
    fn commits_needed(&self) -> u64 {
        self.0.with(|tail| tail.commits_needed)
    }

    #[getter]
    fn end(&self) -> u64 {
        self.0.with(|tail| tail.end())
    }

    fn begin(&self, serial: u64, seed: u64, head: &[u8]) -> PyResult<()> {
        caught(|| self.0.with(|tail| tail.begin(serial, seed, head)))
    }

    fn fits(&self, size: u64) -> bool {
        self.0.with(|tail| tail.fits(size))
    }

    #[pyo3(signature = (record, *, opening = false))]
    fn put(&self, record: Record<'_>, opening: bool) -> PyResult<u64> {
        let (kind, flags, offset, epoch, entry_id, body, digest) = record;
        let entry_id = entry_id.as_bytes().try_into()?;
        let body = body.as_bytes();
        let body_digest = digest.unwrap_or_else(|| tail::body_digest(body));
        let record =
            tail::Record { kind, flags, offset, epoch, entry_id, body: body.into(), body_digest };
        Ok(self.0.with(|tail| tail.put(&record, opening)))
    }

    #[pyo3(signature = (*, clean = false))]
    fn take<'py>(&self, py: Python<'py>, clean: bool) -> PyResult<(u64, Bound<'py, PyBytes>)> {
        let (position, data) = self.0.with(|tail| tail.take(clean));
        let bytes = PyBytes::new_with(py, data.len(), |mut rest| {
            Ok(data.pieces().try_for_each(|piece| rest.write_all(&piece))?)
        })?;
        Ok((position, bytes))
    }

    fn begin_commit(&self) -> PyResult<()> {
        caught(|| self.0.with(|tail| tail.begin_commit()))
    }

    fn end_commit(&self) -> PyResult<()> {
        caught(|| self.0.with(|tail| tail.end_commit()))
    }
}
