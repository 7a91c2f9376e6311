//! The common case of `ChainReader.add_entries` in `corfu/client/reads/chain_reader.py`.

use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBytes, PyDict, PyTuple, PyType};
use twox_hash::XxHash3_64;

use super::entries::{Entry, EntryList, states};
use super::entry_bytes::EntryBytes;
use super::objects::call;
use super::records::Records;
use crate::unit::index::{DATA, JUNK};
use crate::{entry, partial};

static VALUE: PyOnceLock<Py<PyType>> = PyOnceLock::new();

/// Python limits what a reply expands to beyond this size.
const DECODED_REPLY_BYTES_MAX: usize = 8 << 20;

/// Returns the `Value` of a partial entry, or None if it is malformed or needs a dictionary.
#[pyfunction]
pub fn partial_value<'py>(
    py: Python<'py>,
    offset: u64,
    entry: &[u8],
) -> PyResult<Option<Bound<'py, PyAny>>> {
    Ok(sized_partial_value(py, offset, entry)?.map(|(value, _)| value))
}

fn sized_partial_value<'py>(
    py: Python<'py>,
    offset: u64,
    entry: &[u8],
) -> PyResult<Option<(Bound<'py, PyAny>, usize)>> {
    let class = VALUE.import(py, "corfu.formats.value", "Value")?;
    let value = partial::decode(entry, |decoded| {
        let partial::Decoded { body, timestamp_us, headers, indexes, places } = decoded;
        let records = Records::new(EntryBytes::Object(PyBytes::new(py, body).unbind()), places);
        let (state, size, none) = (&states(py)?[DATA as usize], body.len(), &py.None());
        let indexes = PyTuple::new(py, indexes)?;
        let fields = (offset, state, records, size, timestamp_us, none, headers, none, indexes);
        Ok((class.call1(fields)?, size))
    });
    value.transpose()
}

/// Returns the `Value` of each `Entry` by offset, and their total size. Returns None unless all are
/// junk or valid entries in `[start, end)` that match their digests, and are uncompressed or partial.
/// With `accepts_heads` they may also lack their records, as in `head_value`.
#[pyfunction]
#[pyo3(signature = (entries, start, end, accepts_partial = false, accepts_heads = false))]
pub fn decode_values<'py>(
    entries: &Bound<'py, PyAny>,
    start: u64,
    end: u64,
    accepts_partial: bool,
    accepts_heads: bool,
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
        let is_in_range = (start..end).contains(&listed.offset);
        if is_in_range && u64::from(listed.state) == JUNK && bytes.is_empty() {
            let junk = states(py)?[JUNK as usize].bind(py);
            values.set_item(listed.offset, class.call1((listed.offset, junk))?)?;
            continue;
        }
        let is_wanted = u64::from(listed.state) == DATA && is_in_range;
        let whole = entry::records(bytes);
        let is_partial = accepts_partial && bytes.first() == Some(&partial::MARKER);
        let head = if accepts_heads { entry::stripped(bytes) } else { None };
        let is_decodable =
            (whole.is_some() || head.is_some() || is_partial) && total <= DECODED_REPLY_BYTES_MAX;
        if !(is_wanted && is_decodable && listed.is_intact) {
            return Ok(None);
        }
        if let Some((time_us, count, size)) = head {
            let (offset, records, headers) =
                (listed.offset, PyTuple::empty(py), entry::headers(bytes));
            let fields =
                (offset, state, records, bytes.len(), time_us, &missing, headers, (count, size));
            total += bytes.len();
            values.set_item(offset, class.call1(fields)?)?;
            continue;
        }
        let Some((time_us, places)) = whole else {
            let Some((value, size)) = sized_partial_value(py, listed.offset, bytes)? else {
                return Ok(None);
            };
            total += size;
            values.set_item(listed.offset, value)?;
            continue;
        };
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
    let entry = EntryBytes::Object(entry);
    let bytes = entry.as_bytes(listed.py());
    let (length, is_intact) = (bytes.len(), XxHash3_64::oneshot(bytes) == digest);
    Ok(Entry { offset, state, entry_id, digest, entry, length, is_intact })
}
