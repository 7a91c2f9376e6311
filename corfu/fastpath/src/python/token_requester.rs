//! What `tools/lab/bench/jobs/tokens.py` asks with.

use std::time::Instant;

use pyo3::prelude::*;

use super::address;
use super::endpoint::FastPathHandler;
use crate::client::token_requester;
use crate::shared::Shared;

type Clock = Box<dyn Fn() -> u64 + Send>;

/// See `corfu/fastpath/src/client/token_requester.rs`.
#[pyclass(frozen)]
pub struct TokenRequester(Shared<token_requester::TokenRequester<Clock>>);

#[pymethods]
impl TokenRequester {
    #[new]
    fn new(session: [u8; 16], inflight: usize, repeat_ns: u64) -> Self {
        let begun = Instant::now();
        let clock: Clock = Box::new(move || begun.elapsed().as_nanos() as u64);
        Self(Shared::new(token_requester::TokenRequester::new(session, inflight, repeat_ns, clock)))
    }

    /// Returns what an endpoint may do by itself.
    fn handler(&self) -> FastPathHandler {
        FastPathHandler::new(self.0.clone())
    }

    /// Asks this leader for tokens of this epoch from now on.
    fn set_leader(&self, leader: &Bound<'_, PyAny>, epoch: u64) -> PyResult<()> {
        let leader = address::from_python(leader)?;
        self.0.with(|requester| requester.leader_epoch = leader.map(|leader| (leader, epoch)));
        Ok(())
    }

    /// Asks no more; what is under way may still be answered.
    fn stop(&self) {
        self.0.with(|requester| requester.leader_epoch = None);
    }

    #[getter]
    fn in_flight(&self) -> usize {
        self.0.with(|requester| requester.in_flight())
    }

    #[getter]
    fn retransmits(&self) -> u64 {
        self.0.with(|requester| requester.retransmits)
    }

    fn expire(&self, budget_ns: u64) -> usize {
        self.0.with(|requester| requester.expire(budget_ns))
    }

    fn cancel(&self, sequence: u64) -> bool {
        self.0.with(|requester| requester.cancel(sequence))
    }

    /// Returns how long each answer took that has come since the last call.
    fn take_latencies_ns(&self) -> Vec<u64> {
        self.0.with(|requester| std::mem::take(&mut requester.latencies_ns))
    }
}
