//! Native versions of the functions of the same names in `corfu/formats/batches.py`. They return None where
//! those raise.

use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyString, PyTuple};

use crate::batches::{self, Record, decode_records, encode_record};

type Bytes<'py> = Option<Bound<'py, PyBytes>>;
type Row<'py> = (Bytes<'py>, Bytes<'py>, Vec<(Bound<'py, PyString>, Bytes<'py>)>, i64);
type Fields<'py> = (Vec<Bytes<'py>>, Vec<Bytes<'py>>, Vec<Bound<'py, PyTuple>>, Vec<i64>);

#[pyfunction]
pub fn survey_records(
    data: &[u8],
    at: usize,
    count: u32,
    first_ms: i64,
) -> Option<(i64, i64, u32)> {
    let (mut oldest_ms, mut newest_ms, mut keyless) = (i64::MAX, i64::MIN, 0);
    decode_records(data.get(at..)?, count, first_ms, |record| {
        oldest_ms = oldest_ms.min(record.time_ms);
        newest_ms = newest_ms.max(record.time_ms);
        keyless += u32::from(record.key.is_none());
    })?;
    Some((oldest_ms, newest_ms, keyless))
}

#[pyfunction]
pub fn record_fields<'py>(
    py: Python<'py>,
    data: &[u8],
    at: usize,
    count: u32,
    first_ms: i64,
) -> Option<Fields<'py>> {
    let mut found = Fields::default();
    decode_records(data.get(at..)?, count, first_ms, |record| {
        let headers = record.headers.iter().map(|each| (String::from_utf8_lossy(each.0), each.1));
        found.0.push(record.key.map(|key| PyBytes::new(py, key)));
        found.1.push(record.data.map(|data| PyBytes::new(py, data)));
        found.2.push(PyTuple::new(py, headers).expect("Python has text and bytes"));
        found.3.push(record.time_ms);
    })?;
    Some(found)
}

#[pyfunction]
pub fn longest_record(data: &[u8], at: usize, count: u32) -> Option<usize> {
    batches::longest_record(data.get(at..)?, count)
}

#[pyfunction]
#[pyo3(signature = (records, deltas = Vec::new()))]
pub fn encode_records(records: &Bound<'_, PyAny>, deltas: Vec<i64>) -> PyResult<(Vec<u8>, i64)> {
    let (mut own, mut out) = (Vec::new(), Vec::new());
    let (mut first_ms, mut newest_ms) = (None, i64::MIN);
    for (index, row) in records.try_iter()?.enumerate() {
        let number = deltas.get(index).copied().unwrap_or(index as i64);
        let (key, data, pairs, time_ms): Row<'_> = row?.extract()?;
        let headers = pairs.iter().map(|each| Ok((each.0.to_str()?.as_bytes(), slice(&each.1))));
        let headers = &headers.collect::<PyResult<Vec<_>>>()?;
        let record = Record { key: slice(&key), data: slice(&data), headers, time_ms };
        encode_record(&record, number, *first_ms.get_or_insert(time_ms), &mut own, &mut out);
        newest_ms = newest_ms.max(time_ms);
    }
    Ok((out, newest_ms))
}

fn slice<'a>(bytes: &'a Bytes<'_>) -> Option<&'a [u8]> {
    bytes.as_ref().map(|bytes| bytes.as_bytes())
}
