//! What `tools/lab/bench/jobs/tokens.py` asks with.

use std::time::Instant;

use pyo3::prelude::*;

use super::address;
use super::endpoint::PlainRole;
use crate::client::token_requester;
use crate::shared::Shared;

type Clock = Box<dyn Fn() -> u64 + Send>;

/// See `corfu/fastpath/src/client/token_requester.rs`.
#[pyclass(frozen)]
pub struct TokenAsker(Shared<token_requester::TokenAsker<Clock>>);

#[pymethods]
impl TokenAsker {
    #[new]
    fn new(session: [u8; 16], inflight: usize, repeat_ns: u64) -> Self {
        let begun = Instant::now();
        let clock: Clock = Box::new(move || begun.elapsed().as_nanos() as u64);
        Self(Shared::new(token_requester::TokenAsker::new(session, inflight, repeat_ns, clock)))
    }

    /// Returns what an endpoint may do by itself.
    fn role(&self) -> PlainRole {
        PlainRole::new(self.0.clone())
    }

    /// Asks this leader for tokens of this epoch from now on.
    fn aim(&self, leader: &Bound<'_, PyAny>, epoch: u64) -> PyResult<()> {
        let leader = address::from_python(leader)?;
        self.0.with(|asker| asker.aim = leader.map(|leader| (leader, epoch)));
        Ok(())
    }

    /// Asks no more; what is under way may still be answered.
    fn stop(&self) {
        self.0.with(|asker| asker.aim = None);
    }

    #[getter]
    fn waits(&self) -> usize {
        self.0.with(|asker| asker.waits())
    }

    #[getter]
    fn repeats(&self) -> u64 {
        self.0.with(|asker| asker.repeats)
    }

    fn give_up(&self, budget_ns: u64) -> usize {
        self.0.with(|asker| asker.give_up(budget_ns))
    }

    fn forget(&self, sequence: u64) -> bool {
        self.0.with(|asker| asker.forget(sequence))
    }

    /// Returns how long each answer took that has come since the last call.
    fn took_ns(&self) -> Vec<u64> {
        self.0.with(|asker| std::mem::take(&mut asker.took_ns))
    }
}
