//! Bindings of a unit's entry cache and its index of recent entries by stream.

use std::collections::HashMap;

use pyo3::exceptions::PyKeyError;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyFrozenSet, PyType};

use super::index::OffsetIndex;
use super::postings::PostingBuffer;
use crate::link::frame::Request;
use crate::shared::Shared;
use crate::unit::recent::{self, EntryName, StoredEntry};
use crate::unit::recent_streams::{self, Filter};

/// Native version of `EntryCache` in `storage_units/storage/entry_cache.py`.
#[pyclass(frozen, module = "corfu.fastpath._native")]
pub struct EntryCache(pub Shared<recent::EntryCache>);

#[pymethods]
impl EntryCache {
    #[new]
    #[pyo3(signature = (names, *, cache_bytes_max, names_loaded_max))]
    fn new(names: HashMap<u64, EntryName>, cache_bytes_max: u64, names_loaded_max: usize) -> Self {
        Self(Shared::new(recent::EntryCache::new(names, cache_bytes_max, names_loaded_max)))
    }

    #[getter]
    fn uncommitted_bytes(&self) -> u64 {
        self.0.with(|memory| memory.uncommitted_bytes)
    }

    #[pyo3(signature = (offset, stored, commit, *, closed))]
    fn put(&self, offset: u64, stored: StoredEntry, commit: i64, closed: bool) {
        self.0.with(|memory| memory.put(offset, stored, commit, closed));
    }

    fn resize(&self, cache_bytes_max: u64) {
        self.0.with(|memory| memory.resize(cache_bytes_max));
    }

    fn committed(&self, done: i64) {
        self.0.with(|memory| memory.committed(done));
    }

    fn pending(&self, offset: u64) -> bool {
        self.0.with(|memory| memory.pending(offset))
    }

    fn entry(&self, offset: u64) -> Option<StoredEntry> {
        self.0.with(|memory| memory.entry(offset).cloned())
    }

    fn length(&self, offset: u64) -> Option<u64> {
        self.0.with(|memory| memory.entry(offset).map(|stored| stored.name.length))
    }

    fn name(&self, offset: u64) -> Option<EntryName> {
        self.0.with(|memory| memory.name(offset))
    }

    fn remember(&self, offset: u64, name: EntryName) {
        self.0.with(|memory| memory.remember(offset, name));
    }

    fn forget_name(&self, offset: u64) {
        self.0.with(|memory| memory.forget_name(offset));
    }

    fn closed(&self, start: u64, end: u64) {
        self.0.with(|memory| memory.closed(start, end));
    }
}

impl<'py> FromPyObject<'_, 'py> for Filter {
    type Error = PyErr;

    fn extract(filter: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let ids = |set: Bound<'py, PyAny>| -> PyResult<Vec<u32>> {
            set.try_iter()?.map(|stream| stream?.extract()).collect()
        };
        let (streams, slots, whole, lists_open, keys, choice): (
            _,
            u64,
            Option<_>,
            bool,
            Bound<'py, PyAny>,
            _,
        ) = filter.extract()?;
        let keys = keys.try_iter()?.map(|key| key?.extract()).collect::<PyResult<_>>()?;
        let (streams, whole) = (ids(streams)?, whole.map(ids).transpose()?);
        Ok(Self { streams, slots, whole, lists_open, keys, choice })
    }
}

/// Native version of `RecentStreams` in `storage_units/storage/recent_streams.py`.
#[pyclass(frozen, module = "corfu.fastpath._native")]
pub struct RecentStreams(pub Shared<recent_streams::RecentStreams>);

#[pymethods]
impl RecentStreams {
    #[new]
    fn new(start: u64, keys_max: usize) -> Self {
        Self(Shared::new(recent_streams::RecentStreams::new(start, keys_max)))
    }

    #[getter]
    fn start(&self) -> u64 {
        self.0.with(|streams| streams.start)
    }

    fn put(&self, offset: u64, entry: &[u8]) {
        self.0.with(|streams| streams.put(offset, entry));
    }

    fn attach(&self, postings: &PostingBuffer) {
        self.0.with(|streams| streams.postings = Some(postings.0.clone()));
    }

    fn matching(&self, only: Filter, start: u64, end: u64, most: usize) -> Vec<u64> {
        self.0.with(|streams| streams.matching(&only, start, end, most))
    }

    fn put_token(&self, offset: u64, streams: Vec<u32>) {
        self.0.with(|own| own.put_token(offset, streams));
    }

    fn token_streams(&self, offset: u64) -> Option<Vec<u32>> {
        self.0.with(|streams| streams.token_streams(offset).cloned())
    }

    fn forget_tokens_below(&self, end: u64) {
        self.0.with(|streams| streams.forget_tokens_below(end));
    }

    fn may_pass(&self, only: Filter, offset: u64) -> bool {
        self.0.with(|streams| streams.may_pass(&only, offset))
    }

    fn passable_until(
        &self,
        index: &OffsetIndex,
        only: Filter,
        start: u64,
        end: u64,
        step: usize,
    ) -> u64 {
        self.0.with(|own| index.0.with(|index| own.passable_until(index, &only, start, end, step)))
    }

    fn watch(&self, request: Request, only: Filter, offset: Option<u64>) {
        self.0.with(|streams| streams.watch(request, only, offset));
    }

    fn filter_of<'py>(&self, py: Python<'py>, request: Request) -> PyResult<Bound<'py, PyAny>> {
        static FILTER: PyOnceLock<Py<PyType>> = PyOnceLock::new();
        let only = self.0.with(|streams| streams.filter_of(&request));
        let only = only.ok_or_else(|| PyKeyError::new_err("not watched"))?;
        let streams = PyFrozenSet::new(py, only.streams)?;
        let whole = only.whole.map(|whole| PyFrozenSet::new(py, whole)).transpose()?;
        FILTER.import(py, "corfu.formats.filters", "Filter")?.call1((
            streams,
            only.slots,
            whole,
            only.lists_open,
            PyFrozenSet::new(py, only.keys)?,
            only.choice,
        ))
    }

    fn unwatch(&self, request: Request) {
        self.0.with(|streams| streams.unwatch(request));
    }

    fn wake(&self, start: u64, end: u64) {
        self.0.with(|streams| streams.wake(start, end));
    }

    fn take_woken(&self) -> Vec<Request> {
        self.0.with(recent_streams::RecentStreams::take_woken)
    }
}
