//! The common case of `ChainReader._add_entries` in `corfu/client/reads/chain_reader.py`.

use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBytes, PyDict, PyType};
use twox_hash::XxHash3_64;

use super::entries::{Entry, EntryList, states};
use super::entry_bytes::EntryBytes;
use super::objects::call;
use super::records::Records;
use crate::entry;
use crate::unit::index::DATA;

static VALUE: PyOnceLock<Py<PyType>> = PyOnceLock::new();

/// Returns the `Value` of each `Entry` by offset, and their total size. Returns None unless all are
/// valid, uncompressed entries in `[start, end)` that match their digests.
#[pyfunction]
pub fn decode_values<'py>(
    entries: &Bound<'py, PyAny>,
    start: u64,
    end: u64,
) -> PyResult<Option<(Bound<'py, PyDict>, usize)>> {
    let py = entries.py();
    let entries = match entries.cast_exact::<EntryList>() {
        Ok(list) => &list.get().entries,
        Err(_) => &entries.try_iter()?.map(|each| extract(&each?)).collect::<PyResult<_>>()?,
    };
    let class = VALUE.import(py, "corfu.formats.value", "Value")?;
    let state = states(py)?[DATA as usize].bind(py);
    let (values, missing, mut total) = (PyDict::new(py), py.None().into_bound(py), 0);
    for listed in entries {
        let bytes = listed.entry.as_bytes(py);
        let is_wanted = u64::from(listed.state) == DATA && (start..end).contains(&listed.offset);
        let Some((time_us, places)) = entry::records(bytes).filter(|_| is_wanted) else {
            return Ok(None);
        };
        if XxHash3_64::oneshot(bytes) != listed.digest {
            return Ok(None);
        }
        total += bytes.len();
        let (size, time_us) = (bytes.len().into_pyobject(py)?, time_us.into_pyobject(py)?);
        let headers = PyBytes::new(py, entry::headers(bytes));
        let records = Bound::new(py, Records::new(listed.entry.clone_ref(py), places))?;
        let offset = listed.offset.into_pyobject(py)?.into_any();
        let fields = [&offset, state, records.as_any(), &size, &time_us, &missing, &headers];
        values.set_item(&offset, call(class, fields)?)?;
    }
    Ok(Some((values, total)))
}

fn extract(listed: &Bound<'_, PyAny>) -> PyResult<Entry> {
    let (offset, state, entry_id, digest, entry) = listed.extract()?;
    Ok(Entry { offset, state, entry_id, digest, entry: EntryBytes::Object(entry) })
}
