//! Python bindings of `EntryReducer`.

use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;

use super::panics::caught;
use crate::partial::choice::RecordChoice;
use crate::partial::reducer::{self, Client, PartialReader};
use crate::shared::Shared;

/// Decompresses bytes that begin with their size fields. Returns None if they are malformed, or
/// need a dictionary.
#[pyfunction]
pub fn decompress(codec: u8, packed: &[u8]) -> Option<Vec<u8>> {
    crate::compression::decompress(codec, packed, None).map(Into::into)
}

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

    fn encode_block(&self, entries: Vec<(u64, PyBackedBytes)>) -> Vec<u8> {
        self.0.with(|reducer| reducer.encode_block(&entries))
    }

    fn reduce(
        &self,
        offset: u64,
        digest: u64,
        entry: &[u8],
        reader: (Client, Vec<u32>, PyBackedBytes, bool),
    ) -> PyResult<Option<(Vec<u8>, bool)>> {
        let (client, streams, choice, uses_blocks) = reader;
        caught(|| {
            let reader = PartialReader {
                client,
                streams: &streams,
                choice: RecordChoice::decode(&choice)?,
                uses_blocks,
            };
            self.0.with(|reducer| reducer.reduce(offset, digest, entry, &reader))
        })
    }
}
