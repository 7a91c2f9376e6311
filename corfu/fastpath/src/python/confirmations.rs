//! Bindings of a unit's pending confirmations.

use pyo3::prelude::*;

use crate::shared::Shared;
use crate::unit::confirmations::{self, Confirmation};

/// Native version of `Confirmations` in `storage_units/storage/confirmations.py`.
#[pyclass(frozen, module = "corfu.fastpath._native")]
pub struct Confirmations(pub Shared<confirmations::Confirmations>);

#[pymethods]
impl Confirmations {
    #[new]
    fn new() -> Self {
        Self(Shared::default())
    }

    fn put(&self, commit: i64, confirmation: Confirmation) {
        self.0.with(|confirmations| confirmations.put(commit, confirmation));
    }

    fn take(&self, done: i64) -> Vec<Confirmation> {
        self.0.with(|confirmations| confirmations.take(done))
    }
}
