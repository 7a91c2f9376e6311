//! Notices that came before their entries, as Python sees them.

use pyo3::prelude::*;

use crate::shared::Shared;
use crate::unit::early_notices;

/// See `storage_units/memory.py`.
#[pyclass(frozen, module = "corfu.fastpath._native")]
pub struct EarlyNotices(pub Shared<early_notices::EarlyNotices>);

#[pymethods]
impl EarlyNotices {
    #[new]
    fn new() -> Self {
        Self(Shared::default())
    }

    fn put(&self, offset: u64, entry_id: [u8; 16]) {
        self.0.with(|early_notices| early_notices.put(offset, entry_id));
    }

    fn take(&self, offset: u64, entry_id: [u8; 16]) -> bool {
        self.0.with(|early_notices| early_notices.take(offset, &entry_id))
    }

    fn clear(&self) {
        self.0.with(early_notices::EarlyNotices::clear);
    }
}
