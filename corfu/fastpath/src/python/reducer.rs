//! Python bindings of `EntryReducer`.

use pyo3::prelude::*;

use super::panics::caught;
use crate::partial::choice::RecordChoice;
use crate::partial::reducer::{self, Client, Reader};
use crate::shared::Shared;

/// Native version of `EntryReducer` in `corfu/formats/reducer.py`.
#[pyclass(frozen, module = "corfu.fastpath._native")]
pub struct EntryReducer(pub Shared<reducer::EntryReducer>);

#[pymethods]
impl EntryReducer {
    #[new]
    fn new(cache_bytes_max: usize) -> Self {
        Self(Shared::new(reducer::EntryReducer::new(cache_bytes_max)))
    }

    #[getter]
    fn spent_us(&self) -> usize {
        self.0.with(|reducer| reducer.spent_us)
    }

    fn add_dictionary(&self, client: Client, dictionary: &[u8]) -> bool {
        self.0.with(|reducer| reducer.add_dictionary(client, dictionary)).is_some()
    }

    fn reduce(
        &self,
        offset: u64,
        digest: u64,
        entry: &[u8],
        client: Client,
        streams: Vec<u32>,
        choice: &[u8],
    ) -> PyResult<Option<Vec<u8>>> {
        caught(|| {
            let reader =
                Reader { client, streams: &streams, choice: RecordChoice::decode(choice)? };
            self.0.with(|reducer| reducer.reduce(offset, digest, entry, &reader))
        })
    }
}
