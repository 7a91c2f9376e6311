//! Bindings of the durability notices that arrived before their entries.

use pyo3::prelude::*;

use crate::shared::Shared;
use crate::unit::early_notices;

/// Native version of `EarlyNotices` in `storage_units/storage/confirmations.py`.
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
