//! Bindings of the token load generator, for `tools/lab/bench/jobs/tokens.py`.

use std::time::Instant;

use pyo3::prelude::*;

use super::address;
use super::endpoint::FastPathHandler;
use crate::client::token_requester;
use crate::shared::Shared;

type Clock = Box<dyn Fn() -> u64 + Send>;

/// Keeps token requests in flight; see `corfu/fastpath/src/client/token_requester.rs`.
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

    /// Returns the handler to attach to an endpoint.
    fn handler(&self) -> FastPathHandler {
        FastPathHandler::new(self.0.clone())
    }

    /// Sets the leader and epoch to request tokens from, and the streams to name.
    fn set_leader(
        &self,
        leader: &Bound<'_, PyAny>,
        epoch: u64,
        streams: Option<Vec<u32>>,
    ) -> PyResult<()> {
        let leader = address::from_python(leader)?;
        self.0.with(|requester| {
            requester.leader_epoch = leader.map(|leader| (leader, epoch));
            requester.streams = streams;
        });
        Ok(())
    }

    /// Stops sending requests. Those in flight may still be answered.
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

    /// Returns the latency of each request answered since the last call.
    fn take_latencies_ns(&self) -> Vec<u64> {
        self.0.with(|requester| std::mem::take(&mut requester.latencies_ns))
    }
}
