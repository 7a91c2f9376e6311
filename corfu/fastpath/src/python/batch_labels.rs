//! Decodes the labels of Kafka batches. The Python fallback is `corfu.formats.labels.batch_labels`.

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::types::{PyList, PyTuple};

use crate::labels::SLOTS;

const FORM: u8 = 1;
const SUMMARY_BYTES: usize = 12;
const CODEC_NONE: u8 = 0;
const BATCHES_COLUMN: u8 = 7;
const BATCH_RECORDS_MAX: u64 = 1 << 20;

/// The sizes of the fields of `BatchLabel`.
const FIELD_BYTES: [usize; 14] = [4, 2, 4, 8, 2, 8, 4, 4, 8, 8, 2, 4, 1, 8];
const ROW_BYTES: usize = 67;
const SLOT_FIELD: usize = 1;
pub const COUNT_FIELD: usize = 6;
const SIGNED_FIELDS: std::ops::Range<usize> = 8..12;

fn number(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte))
}

/// Returns the rows of the labels, if the columns ascend and end with them.
fn rows_of(headers: &[u8]) -> Option<&[u8]> {
    let at = number(headers.get(2..4)?) as usize;
    if headers[0] != FORM || at < SUMMARY_BYTES {
        return None;
    }
    let mut columns = headers.get(at..)?.strip_prefix(&[CODEC_NONE])?;
    let mut previous = 0;
    loop {
        let (head, rest) = columns.split_at_checked(5)?;
        let (column, rest) = rest.split_at_checked(number(&head[1..]) as usize)?;
        if head[0] <= previous {
            return None;
        }
        if head[0] == BATCHES_COLUMN {
            return column.strip_prefix(&[ROW_BYTES as u8]).filter(|_| rest.is_empty());
        }
        (previous, columns) = (head[0], rest);
    }
}

/// Returns the fields of each label, with signed ones extended to 64 bits.
///
/// Returns None unless the headers are the usual ones of an entry with `count` valid batches.
pub fn label_fields(headers: &[u8], count: usize) -> Option<Vec<[u64; 14]>> {
    let rows = rows_of(headers).filter(|rows| count > 0 && rows.len() == count * ROW_BYTES)?;
    let decode = |mut row: &[u8]| {
        let mut numbers = FIELD_BYTES.map(|size| {
            let (field, rest) = row.split_at(size);
            row = rest;
            number(field)
        });
        for index in SIGNED_FIELDS {
            let unused_bits = 64 - 8 * FIELD_BYTES[index];
            numbers[index] = (((numbers[index] << unused_bits) as i64) >> unused_bits) as u64;
        }
        let is_valid = numbers[SLOT_FIELD] < u64::from(SLOTS)
            && (1..=BATCH_RECORDS_MAX).contains(&numbers[COUNT_FIELD]);
        is_valid.then_some(numbers)
    };
    rows.chunks_exact(ROW_BYTES).map(decode).collect()
}

/// Returns the total records and the labels of an entry with `count` batches.
///
/// Returns None for other entries, and for malformed or unusual headers.
#[pyfunction]
pub fn decode_batches<'py>(
    headers: &[u8],
    count: usize,
    label: &Bound<'py, PyAny>,
) -> PyResult<Option<(u64, Bound<'py, PyList>)>> {
    let Some(rows) = label_fields(headers, count) else { return Ok(None) };
    let py = label.py();
    let labels = PyList::empty(py);
    let mut records = 0;
    for numbers in rows {
        records += numbers[COUNT_FIELD];
        let mut fields = Vec::with_capacity(numbers.len());
        for (index, number) in numbers.into_iter().enumerate() {
            fields.push(if SIGNED_FIELDS.contains(&index) {
                (number as i64).into_bound_py_any(py)?
            } else {
                number.into_bound_py_any(py)?
            });
        }
        labels.append(label.call1(PyTuple::new(py, fields)?)?)?;
    }
    Ok(Some((records, labels)))
}
