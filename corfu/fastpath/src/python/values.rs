//! The common case of `ChainReader._add_entries` in `corfu/client/reads/chain_reader.py`.

use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBytes, PyDict, PyTuple, PyType};
use twox_hash::XxHash3_64;

use super::objects::call;
use super::records::Records;
use crate::entry;
use crate::unit::index::DATA;

static VALUE: PyOnceLock<Py<PyType>> = PyOnceLock::new();

type Entry<'py> =
    (Bound<'py, PyAny>, Bound<'py, PyAny>, Bound<'py, PyAny>, u64, Bound<'py, PyBytes>);

/// Returns the `Value` of each `Entry` by offset, and their total size. Returns None unless all are
/// valid, uncompressed entries in `[start, end)` that match their digests.
#[pyfunction]
pub fn decode_values<'py>(
    entries: &Bound<'py, PyTuple>,
    start: u64,
    end: u64,
) -> PyResult<Option<(Bound<'py, PyDict>, usize)>> {
    let py = entries.py();
    let class = VALUE.import(py, "corfu.formats.value", "Value")?;
    let (values, missing, mut total) = (PyDict::new(py), py.None().into_bound(py), 0);
    for listed in entries {
        let (offset, state, _, digest, data): Entry<'py> = listed.extract()?;
        let bytes = data.as_bytes();
        let is_wanted =
            state.extract::<u64>()? == DATA && (start..end).contains(&offset.extract()?);
        let Some((time_us, places)) = entry::records(bytes).filter(|_| is_wanted) else {
            return Ok(None);
        };
        if XxHash3_64::oneshot(bytes) != digest {
            return Ok(None);
        }
        total += bytes.len();
        let (size, time_us) = (bytes.len().into_pyobject(py)?, time_us.into_pyobject(py)?);
        let headers = PyBytes::new(py, entry::headers(bytes));
        let records = Bound::new(py, Records::new(data.clone().unbind(), places))?;
        let fields = [&offset, &state, records.as_any(), &size, &time_us, &missing, &headers];
        values.set_item(&offset, call(class, fields)?)?;
    }
    Ok(Some((values, total)))
}
