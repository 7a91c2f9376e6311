//! Copies Kafka batches from their entries into one part of a Fetch response. The Python fallback is
//! in `gateway/kafka/broker/batch_runs.py`.

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use super::kafka_wire::{BATCH_HEAD_BYTES, Object, TRANSACTIONAL, UNCOUNTED_BYTES};
use super::records::Records;

/// A batch's offset, length and leader epoch, which its checksum does not cover.
const PREFIX_BYTES: usize = 16;
const ATTRIBUTES_AT: usize = 21;
const NO_LEADER_EPOCH: i32 = -1;

/// The records of a `Value`, and for a partial one their indexes in the stored entry.
struct Entry<'py> {
    records: Object<'py>,
    indexes: Option<Vec<usize>>,
}

impl<'py> Entry<'py> {
    fn find(value_at: &Object<'py>, at: u64) -> PyResult<Option<Self>> {
        let (py, value) = (value_at.py(), value_at.call1((at,))?);
        if value.is_none() {
            return Ok(None);
        }
        let records = value.getattr(intern!(py, "records"))?;
        Ok(Some(Self { records, indexes: value.getattr(intern!(py, "indexes"))?.extract()? }))
    }

    /// Copies a record into `out`. Returns false unless it exists and has exactly that length.
    fn copy_record(&self, index: usize, out: &mut [u8]) -> PyResult<bool> {
        let own = self.indexes.as_ref().map_or(Ok(index), |indexes| indexes.binary_search(&index));
        let count = self.records.len()?;
        let Some(own) = own.ok().filter(|own| *own < count) else { return Ok(false) };
        let mut copy = |record: &[u8]| {
            let is_complete = record.len() == out.len();
            if is_complete {
                out.copy_from_slice(record);
            }
            is_complete
        };
        Ok(match self.records.cast_exact::<Records>() {
            Ok(records) => copy(records.get().bytes(records.py(), own)),
            Err(_) => copy(self.records.get_item(own)?.extract()?),
        })
    }
}

/// The fields of a `BatchExtent`.
struct Extent {
    offset: i64,
    at: u64,
    index: usize,
    size: usize,
}

impl Extent {
    fn of(extent: &Object<'_>) -> PyResult<Self> {
        let py = extent.py();
        Ok(Self {
            offset: extent.getattr(intern!(py, "offset"))?.extract()?,
            at: extent.getattr(intern!(py, "at"))?.extract()?,
            index: extent.getattr(intern!(py, "index"))?.extract()?,
            size: extent.getattr(intern!(py, "size"))?.extract()?,
        })
    }
}

/// Fills `out`. Returns whether any batch is transactional, or None if one is missing.
fn copy_batches(
    extents: &[Extent],
    value_at: &Object,
    mut out: &mut [u8],
) -> PyResult<Option<bool>> {
    let mut has_transactions = false;
    for shared in extents.chunk_by(|first, second| first.at == second.at) {
        let Some(entry) = Entry::find(value_at, shared[0].at)? else { return Ok(None) };
        for extent in shared {
            let (batch, rest) = out.split_at_mut(extent.size);
            out = rest;
            if extent.size < BATCH_HEAD_BYTES || !entry.copy_record(extent.index, batch)? {
                return Ok(None);
            }
            let length = u32::try_from(extent.size - UNCOUNTED_BYTES)?;
            batch[..8].copy_from_slice(&extent.offset.to_be_bytes());
            batch[8..UNCOUNTED_BYTES].copy_from_slice(&length.to_be_bytes());
            batch[UNCOUNTED_BYTES..PREFIX_BYTES].copy_from_slice(&NO_LEADER_EPOCH.to_be_bytes());
            let attributes = u16::from_be_bytes([batch[ATTRIBUTES_AT], batch[ATTRIBUTES_AT + 1]]);
            has_transactions |= attributes & TRANSACTIONAL != 0;
        }
    }
    assert!(out.is_empty());
    Ok(Some(has_transactions))
}

/// Native version of `join_batches`.
#[pyfunction]
pub fn join_batches<'py>(
    batches: &Object<'py>,
    value_at: &Object<'py>,
) -> PyResult<Option<(Bound<'py, PyBytes>, bool)>> {
    let extents = batches.try_iter()?.map(|each| Extent::of(&each?));
    let extents = extents.collect::<PyResult<Vec<_>>>()?;
    let mut has_transactions = None;
    let size = extents.iter().map(|each| each.size).sum();
    let joined = PyBytes::new_with(batches.py(), size, |out| {
        has_transactions = copy_batches(&extents, value_at, out)?;
        Ok(())
    })?;
    Ok(has_transactions.map(|has_transactions| (joined, has_transactions)))
}
