//! Conversions of record labels: from a writer's arguments, and back.

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBytes, PyDict, PyFloat, PyInt, PyList, PyString, PyTuple, PyType};

use crate::labels::{Label, header_pairs, push_header};

/// Python validates timestamps at or above this, and those before 1970.
const TIME_S_MAX: f64 = 2e11;

/// The headers of most records fit in this size, so their buffer is allocated only once.
const HEADERS_BYTES_USUAL: usize = 256;

/// An argument that may be None.
pub type OptionalArg<'a, 'py> = Option<&'a Bound<'py, PyAny>>;

/// Converts optional bytes, or a string as UTF-8. The outer None means that Python must validate
/// the argument.
pub fn bytes_of<'a>(given: OptionalArg<'a, '_>) -> Option<Option<&'a [u8]>> {
    let Some(given) = given.filter(|given| !given.is_none()) else { return Some(None) };
    Some(Some(match given.cast_exact::<PyBytes>() {
        Ok(bytes) => bytes.as_bytes(),
        Err(_) => given.cast_exact::<PyString>().ok()?.to_str().ok()?.as_bytes(),
    }))
}

/// Converts optional seconds, or a datetime, to microseconds. The outer None means that Python must
/// validate the argument.
pub fn time_us_of(given: OptionalArg<'_, '_>) -> Option<Option<i64>> {
    let Some(time) = given else { return Some(None) };
    let is_number = time.is_exact_instance_of::<PyFloat>() || time.is_exact_instance_of::<PyInt>();
    let seconds = if is_number { time.extract().ok()? } else { seconds_of_datetime(time)? };
    (0.0..TIME_S_MAX).contains(&seconds).then(|| Some((seconds * 1e6).round_ties_even() as i64))
}

/// Returns the Unix seconds of a datetime, or None unless the argument is one with a time zone.
fn seconds_of_datetime(time: &Bound<'_, PyAny>) -> Option<f64> {
    static DATETIME: PyOnceLock<Py<PyType>> = PyOnceLock::new();
    let py = time.py();
    let is_datetime = time.is_exact_instance(DATETIME.import(py, "datetime", "datetime").ok()?);
    if !is_datetime || time.getattr(intern!(py, "tzinfo")).ok()?.is_none() {
        return None;
    }
    time.call_method0(intern!(py, "timestamp")).ok()?.extract().ok()
}

/// Encodes record headers as in an entry. Returns None if they need Python. It never consumes an
/// iterator, so the fallback can still read the argument.
#[inline]
pub fn headers_of(given: OptionalArg<'_, '_>) -> Option<Vec<u8>> {
    given.map_or(Some(Vec::new()), packed_headers)
}

fn packed_headers(given: &Bound<'_, PyAny>) -> Option<Vec<u8>> {
    let mut headers = Vec::with_capacity(HEADERS_BYTES_USUAL);
    let mut push = |(name, value): (Bound<'_, PyAny>, Bound<'_, PyAny>)| {
        let name = name.cast::<PyString>().ok()?.to_str().ok()?;
        push_header(&mut headers, name, bytes_of(Some(&value))?)
    };
    if let Ok(pairs) = given.cast_exact::<PyDict>() {
        pairs.iter().try_for_each(push)?;
    } else if given.is_exact_instance_of::<PyList>() || given.is_exact_instance_of::<PyTuple>() {
        given.try_iter().ok()?.try_for_each(|pair| push(pair.ok()?.extract().ok()?))?;
    } else {
        return None;
    }
    Some(headers)
}

/// Returns a label's headers, which must be valid, as a tuple of pairs.
pub fn pairs<'py>(py: Python<'py>, label: &Label<'_>) -> PyResult<Bound<'py, PyTuple>> {
    PyTuple::new(py, header_pairs(label.headers).expect("headers that were checked"))
}

/// Native version of `select_labels` in `corfu/formats/sparse.py`. None leaves the entry to that.
#[pyfunction]
pub fn select_labels(
    runs: Option<Vec<(u32, u32)>>,
    columns: &[u8],
    count: usize,
    hashes: Vec<u64>,
    mask: u64,
) -> Option<(Vec<usize>, Vec<u8>)> {
    crate::labels::select(runs, columns, count, |hash| hashes.contains(&(hash & mask)))
}
