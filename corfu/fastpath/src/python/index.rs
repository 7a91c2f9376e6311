//! Bindings of a unit's offset index.

use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBytes, PyRange, PyRangeMethods, PyType};

use crate::shared::Shared;
use crate::unit::index;

mod errors {
    pyo3::import_exception!(corfu.storage_units.storage.index, PagedOutError);
}

/// Raises `PagedOutError` if the block of an offset is paged out.
fn require(index: &index::OffsetIndex, offset: u64) -> PyResult<()> {
    if index.is_paged_out(offset) { Err(errors::PagedOutError::new_err(offset)) } else { Ok(()) }
}

/// Native version of `OffsetIndex` in `storage_units/storage/index.py`.
#[pyclass(frozen, module = "corfu.fastpath._native")]
pub struct OffsetIndex(pub Shared<index::OffsetIndex>);

#[pymethods]
impl OffsetIndex {
    #[new]
    #[pyo3(signature = (block_offsets = index::BLOCK_OFFSETS))]
    fn new(block_offsets: u64) -> Self {
        Self(Shared::new(index::OffsetIndex::new(block_offsets)))
    }

    fn is_paged_out(&self, offset: u64) -> bool {
        self.0.with(|index| index.is_paged_out(offset))
    }

    fn page_out(&self, number: u64) {
        self.0.with_paused(|index| index.page_out(number));
    }

    fn page_in(&self, py: Python<'_>, number: u64, cells: &Bound<'_, PyAny>) -> PyResult<()> {
        let cells = column(py, cells)?;
        self.0.with_paused(|index| index.page_in(number, cells.into()));
        Ok(())
    }

    fn resident_bytes(&self) -> usize {
        self.0.with(|index| index.resident_bytes())
    }

    fn resident_numbers(&self) -> Vec<u64> {
        self.0.with(|index| index.resident_numbers().collect())
    }

    #[getter]
    fn end(&self) -> u64 {
        self.0.with(|index| index.end)
    }

    fn expect_step(&self, step: u64) {
        self.0.with(|index| index.expect_step(step));
    }

    fn get(&self, offset: u64) -> PyResult<u64> {
        self.0.with(|index| match index.get(offset) {
            0 => require(index, offset).map(|()| 0),
            cell => Ok(cell),
        })
    }

    fn set(&self, offset: u64, cell: u64) -> PyResult<u64> {
        self.0.with(|index| require(index, offset).map(|()| index.set(offset, cell)))
    }

    fn stored_until(&self, start: u64, end: u64, step: usize) -> u64 {
        self.0.with(|index| index.stored_until(start, end, step))
    }

    fn load(
        &self,
        py: Python<'_>,
        serial: u64,
        offsets: &Bound<'_, PyAny>,
        cells: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        let (offsets, cells) = (column(py, offsets)?, column(py, cells)?);
        if offsets.len() != cells.len() {
            return Err(PyValueError::new_err("offsets and cells must have the same length"));
        }
        self.0.with(|index| {
            offsets
                .chunk_by(|one, next| index.number_of(*one) == index.number_of(*next))
                .try_for_each(|part| require(index, part[0]))?;
            index.load(serial, &offsets, &cells);
            Ok(())
        })
    }

    fn live_in(&self, serial: u64) -> u64 {
        self.0.with(|index| index.live_in(serial))
    }

    fn take_emptied(&self) -> Vec<u64> {
        self.0.with(|index| index.take_emptied().into_iter().collect())
    }

    fn numbers(&self) -> Vec<u64> {
        self.0.with(|index| index.numbers().collect())
    }

    fn block<'py>(
        &self,
        py: Python<'py>,
        number: u64,
    ) -> PyResult<Option<(Bound<'py, PyRange>, Bound<'py, PyAny>)>> {
        let span = self.0.with(|index| index.span());
        self.0.with(|index| require(index, number.saturating_mul(span)))?;
        let found = self.0.with(|index| {
            let block = index.block(number)?;
            Some((block.first as isize, block.step as isize, block.cells.clone()))
        });
        let Some((first, step, cells)) = found else { return Ok(None) };
        let start = (number * span) as isize;
        let offsets = PyRange::new_with_step(py, start + first, start + span as isize, step)?;
        Ok(Some((offsets, array(py, &cells)?)))
    }

    fn entries_in<'py>(
        &self,
        py: Python<'py>,
        number: u64,
        serial: u64,
    ) -> PyResult<(Bound<'py, PyAny>, Bound<'py, PyAny>)> {
        self.0.with(|index| require(index, number.saturating_mul(index.span())))?;
        let (offsets, cells) = self.0.with(|index| index.entries_in(number, serial));
        Ok((array(py, &offsets)?, array(py, &cells)?))
    }

    fn items(&self, start: u64) -> Items {
        Items { index: self.0.clone(), next: start }
    }

    fn without_cell(&self, offsets: &Bound<'_, PyRange>) -> PyResult<WithoutCell> {
        let (next, end) = (offsets.start()? as u64, offsets.stop()? as u64);
        Ok(WithoutCell { index: self.0.clone(), next, end, step: offsets.step()? as u64 })
    }

    fn drop_below(&self, mark: u64, blocks_max: u64) -> PyResult<bool> {
        self.0.with(|index| require(index, mark).map(|()| index.drop_below(mark, blocks_max)))
    }
}

/// Returns an `array("Q")` of these items.
fn array<'py>(py: Python<'py>, items: &[u64]) -> PyResult<Bound<'py, PyAny>> {
    static ARRAY: PyOnceLock<Py<PyType>> = PyOnceLock::new();
    let bytes = PyBytes::new_with(py, size_of_val(items), |bytes| {
        for (place, item) in bytes.as_chunks_mut().0.iter_mut().zip(items) {
            *place = item.to_ne_bytes();
        }
        Ok(())
    })?;
    ARRAY.import(py, "array", "array")?.call1(("Q", bytes))
}

/// Returns the items of an `array("Q")`.
fn column(py: Python<'_>, array: &Bound<'_, PyAny>) -> PyResult<Vec<u64>> {
    // The buffer of an empty array may be misaligned for 8-byte numbers.
    if array.len()? == 0 { Ok(Vec::new()) } else { PyBuffer::get(array)?.to_vec(py) }
}

/// A lazy iterator over offsets and their cells.
#[pyclass]
struct Items {
    index: Shared<index::OffsetIndex>,
    next: u64,
}

#[pymethods]
impl Items {
    fn __iter__(slf: PyRef<'_, Self>) -> PyRef<'_, Self> {
        slf
    }

    fn __next__(&mut self) -> Option<(u64, u64)> {
        let (offset, cell) = self.index.with(|index| index.items(self.next).next())?;
        self.next = offset + 1;
        Some((offset, cell))
    }
}

/// A lazy iterator over the offsets that have no cell.
#[pyclass]
struct WithoutCell {
    index: Shared<index::OffsetIndex>,
    next: u64,
    end: u64,
    step: u64,
}

#[pymethods]
impl WithoutCell {
    fn __iter__(slf: PyRef<'_, Self>) -> PyRef<'_, Self> {
        slf
    }

    fn __next__(&mut self) -> PyResult<Option<u64>> {
        let found = self.index.with(|index| index.without_cell(self.next, self.end, self.step));
        if let Some(offset) = found {
            self.index.with(|index| require(index, offset))?;
            self.next = offset + self.step;
        }
        Ok(found)
    }
}
