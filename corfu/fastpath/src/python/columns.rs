//! Native version of `ColumnBuilder` in `corfu/scans/columns.py`. Its methods add nothing and return
//! false where those of the Python fallback raise an error.

use std::collections::BTreeSet;

use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyString};

use super::records::Records;
use crate::batches::decode_records;
use crate::columns::{BinaryColumn, Columns, Row};
use crate::labels::{self, Label, header_pairs};

/// The end of `TIME_RANGE_US` in `corfu/stream_records.py`, in milliseconds.
const TIME_END_MS: i64 = 253_402_300_799_000;

type Summary = (Option<Vec<(u32, u32)>>, u64);
type Buffers<'py> = Vec<Bound<'py, PyBytes>>;

/// An `EntrySpan`: the entry's offset and timestamp, and the first and the end index to select.
type Span = (i64, i64, i64, i64);

/// Collects records in Arrow buffers.
#[pyclass]
pub struct ColumnBuilder {
    columns: Columns,
    /// The wanted record keys, or None for all records.
    keys: Option<Vec<Vec<u8>>>,
}

impl ColumnBuilder {
    fn wants(&self, key: Option<&[u8]>) -> bool {
        self.keys.as_ref().is_none_or(|keys| keys.iter().any(|each| Some(&each[..]) == key))
    }
}

#[pymethods]
impl ColumnBuilder {
    #[new]
    #[pyo3(signature = (keys=None))]
    fn new(keys: Option<Vec<Vec<u8>>>) -> Self {
        Self { columns: Columns::default(), keys }
    }

    fn __len__(&self) -> usize {
        self.columns.offsets.len()
    }

    #[getter]
    fn size(&self) -> usize {
        self.columns.size()
    }

    #[getter]
    fn data_bytes(&self) -> usize {
        self.columns.data.bytes.len()
    }

    fn stream_ids(&self) -> BTreeSet<u32> {
        self.columns.runs.iter().map(|run| run.0).collect()
    }

    fn add_entry(
        &mut self,
        span: Span,
        records: &Bound<'_, PyAny>,
        labels: Option<(Summary, Bound<'_, PyBytes>)>,
        streams: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<bool> {
        let ((offset, append_us, first, end), count) = (span, records.len()?);
        let decoded = match &labels {
            None => Some(vec![(0, Label::default()); count]),
            Some(((runs, groups), bytes)) => {
                labels::decode(runs.clone(), *groups, bytes.as_bytes(), count)
            }
        };
        let Some(decoded) = decoded else {
            return Ok(false);
        };
        let native = records.cast_exact::<Records>().ok();
        let (mut stream, mut is_wanted) = (None, false);
        let (mut encoded_headers, mut headers): (&[u8], _) = (&[], Vec::new());
        for (index, (_, label)) in (0..end).zip(&decoded).skip(first as usize) {
            if stream.replace(label.stream) != Some(label.stream) {
                is_wanted = streams.map_or(Ok(true), |streams| streams.contains(label.stream))?;
            }
            if !is_wanted || !self.wants(label.key) {
                continue;
            }
            let object;
            let data = match native {
                Some(native) => native.get().bytes(records.py(), index as usize),
                None => {
                    object = records.get_item(index)?.cast_into::<PyBytes>()?;
                    object.as_bytes()
                }
            };
            if label.headers != encoded_headers {
                encoded_headers = label.headers;
                headers = header_pairs(encoded_headers).expect("headers that were checked");
            }
            headers.iter().for_each(|(name, value)| self.columns.push_header(name, *value));
            let (stream, key, data) = (label.stream, label.key, (!label.is_null).then_some(data));
            let time_us = label.time_us.unwrap_or(append_us);
            self.columns.push(&Row { offset, index, stream, key, time_us, append_us, data });
        }
        Ok(true)
    }

    fn add_batch(
        &mut self,
        span: Span,
        stream: u32,
        mut index: i64,
        batch: (Bound<'_, PyBytes>, usize, u32, i64, Option<i64>),
    ) -> bool {
        let ((offset, append_us, first, end), (bytes, at, count, first_ms, stamp_ms)) =
            (span, batch);
        let is_valid = |bytes: &&[u8]| decode_records(bytes, count, first_ms, |_| ()).is_some();
        let Some(bytes) = bytes.as_bytes().get(at..).filter(is_valid) else {
            return false;
        };
        decode_records(bytes, count, first_ms, |record| {
            if (first..end).contains(&index) && self.wants(record.key) {
                for (name, value) in record.headers {
                    self.columns.push_header(&String::from_utf8_lossy(name), *value);
                }
                let (key, data, ms) = (record.key, record.data, stamp_ms.unwrap_or(record.time_ms));
                let time_us = if (0..TIME_END_MS).contains(&ms) { ms * 1000 } else { append_us };
                self.columns.push(&Row { offset, index, stream, key, time_us, append_us, data });
            }
            index += 1;
        })
        .is_some()
    }

    fn take<'py>(&mut self, names: &Bound<'py, PyDict>) -> PyResult<Vec<Buffers<'py>>> {
        let (py, columns) = (names.py(), &self.columns);
        let mut streams = BinaryColumn::default();
        for (stream, count) in &columns.runs {
            let name = names.get_item(stream)?.map(Bound::cast_into::<PyString>).transpose()?;
            let name = name.as_ref().map(|name| name.to_str()).transpose()?;
            (0..*count).for_each(|_| streams.push(name.map(str::as_bytes)));
        }
        let numbers = |column: &[[u8; 8]]| vec![PyBytes::new(py, column.as_flattened())];
        let offsets = |ends: &[[u8; 4]]| PyBytes::new(py, &[&[0; 4], ends.as_flattened()].concat());
        let binary = |column: &BinaryColumn| {
            let validity = PyBytes::new(py, &column.validity);
            vec![validity, offsets(&column.ends), PyBytes::new(py, &column.bytes)]
        };
        let buffers = vec![
            numbers(&columns.offsets),
            numbers(&columns.indexes),
            binary(&streams),
            binary(&columns.keys),
            vec![offsets(&columns.header_ends)],
            binary(&columns.header_names),
            binary(&columns.header_values),
            numbers(&columns.times),
            numbers(&columns.append_times),
            binary(&columns.data),
        ];
        self.columns.clear();
        Ok(buffers)
    }
}
