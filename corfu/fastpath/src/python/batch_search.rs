//! The fast path of `corfu/formats/batch_search.py`. Each function returns None if the records are
//! malformed.

use pyo3::prelude::*;

use crate::batches::decode_records;

const NO_TIME: i64 = -1;

#[pyfunction]
pub fn find_time(
    data: &[u8],
    at: usize,
    count: u32,
    first_ms: i64,
    start: u32,
    time_ms: i64,
) -> Option<(u32, i64)> {
    let (mut found, mut index) = ((start, i64::MIN), 0);
    decode_records(data.get(at..)?, count, first_ms, |record| {
        if index >= start && found.1 < time_ms.min(record.time_ms) {
            found = (index, record.time_ms);
        }
        index += 1;
    })?;
    Some(found)
}

#[pyfunction]
pub fn find_invalid_records(
    data: &[u8],
    at: usize,
    count: u32,
    first_ms: i64,
    count_max: usize,
    times_ms: (i64, i64),
    needs_keys: bool,
) -> Option<Vec<u32>> {
    let (mut found, mut index, allowed) = (Vec::new(), 0, times_ms.0..=times_ms.1);
    decode_records(data.get(at..)?, count, first_ms, |record| {
        let is_in_range = record.time_ms == NO_TIME || allowed.contains(&record.time_ms);
        if found.len() < count_max && (!is_in_range || needs_keys && record.key.is_none()) {
            found.push(index);
        }
        index += 1;
    })?;
    Some(found)
}
