//! Bindings of the state behind the leader's token handler.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::PyTuple;

use super::address;
use super::endpoint::FastPathHandler;
use super::panics::caught;
use crate::link::frame::Request;
use crate::link::token_messages::{Condition, GetToken, Grant};
use crate::sequencer::open_tokens::OpenGrant;
use crate::sequencer::relay::{Relayed, Relayer};
use crate::sequencer::{grant_times, grants, relay, write_reports};
use crate::shared::Shared;

#[derive(FromPyObject)]
struct RequestId([u8; 16], u64);

impl From<RequestId> for Request {
    fn from(RequestId(client, sequence): RequestId) -> Self {
        Self { client, sequence }
    }
}

/// The fields read from a Python `GetToken`.
#[derive(FromPyObject)]
struct TokenRequest {
    request: RequestId,
    epoch: u64,
    count: u64,
    oldest: u64,
    write_p99_us: u64,
    tokens_lost: u64,
    tokens_used: u64,
}

impl From<TokenRequest> for GetToken {
    fn from(request: TokenRequest) -> Self {
        Self {
            request: request.request.into(),
            epoch: request.epoch,
            count: request.count,
            oldest: request.oldest,
            write_p99_us: request.write_p99_us,
            tokens_lost: request.tokens_lost,
            tokens_used: request.tokens_used,
        }
    }
}

/// The fields read from a Python `GetTokenIf` or `Condition`.
#[derive(FromPyObject)]
pub struct ConditionFields {
    snapshot: u64,
    reads: u64,
    hashes: PyBackedBytes,
}

impl ConditionFields {
    /// Returns the condition, with its hashes in an `H`. Raises ValueError if it is malformed.
    pub fn checked<'a, H: AsRef<[u8]> + From<&'a [u8]>>(&'a self) -> PyResult<Condition<H>> {
        Condition::new(self.snapshot, self.reads, H::from(&self.hashes))
            .ok_or_else(|| PyValueError::new_err("the condition is malformed"))
    }
}

/// The fields read from `SequencerSettings`.
#[derive(FromPyObject)]
struct Settings {
    window_s: f64,
    window_offsets_min: u64,
    window_offsets_steady: u64,
    clients_max: usize,
    answers_max: usize,
    written_hashes_max: usize,
}

/// A grant's offset, count, window end, p99 write latency and lost tokens per thousand.
type GrantFields = (u64, u64, u64, u64, u64);

fn granted(grant: &Grant) -> GrantFields {
    (grant.offset, grant.count, grant.window_end, grant.write_p99_us, grant.lost_permille)
}

/// Native version of `WriteReports` in `sequencer/handlers/grants.py`.
#[pyclass(frozen)]
#[derive(Default)]
pub struct WriteReports(Shared<write_reports::WriteReports>);

#[pymethods]
impl WriteReports {
    #[new]
    fn new() -> Self {
        Self::default()
    }

    fn add(&self, write_p99_us: u64, tokens_lost: u64, tokens_used: u64, now: f64) {
        self.0.with(|reports| reports.add(write_p99_us, tokens_lost, tokens_used, now));
    }

    fn p99_us(&self, now: f64) -> u64 {
        self.0.with(|reports| reports.p99_us(now))
    }

    fn lost_permille(&self) -> u64 {
        self.0.with(|reports| reports.lost_permille())
    }
}

/// Native version of `GrantTimes` in `sequencer/handlers/grants.py`.
#[pyclass(frozen)]
#[derive(Default)]
pub struct GrantTimes(Shared<grant_times::GrantTimes>);

#[pymethods]
impl GrantTimes {
    #[new]
    fn new() -> Self {
        Self::default()
    }

    fn record(&self, tail: u64, now: f64) {
        self.0.with(|times| times.record(tail, now));
    }

    fn forget_below(&self, closed_until: u64) {
        self.0.with(|times| times.forget_below(closed_until));
    }

    fn samples(&self, now: f64) -> Vec<(u64, u64)> {
        self.0.with(|times| times.samples(now))
    }

    fn past_tails(&self) -> Vec<(f64, u64)> {
        self.0.with(|times| times.history.samples.clone())
    }
}

/// A relay's offset, window end, p99 write latency and lost tokens per thousand.
type RelayedFields = (u64, u64, u64, u64);

/// Native version of `RelayState` in `sequencer/handlers/grants.py`.
#[pyclass(frozen)]
pub struct RelayState(Shared<relay::RelayState>);

#[pymethods]
impl RelayState {
    #[new]
    fn new(now: f64) -> Self {
        Self(Shared::new(relay::RelayState::new(now)))
    }

    fn is_forgotten(&self, request: RequestId) -> bool {
        self.0.with(|state| state.is_forgotten(request.into()))
    }

    fn relayed(&self, request: RequestId) -> Option<RelayedFields> {
        let relayed = self.0.with(|state| state.relayed(request.into()))?;
        Some((relayed.offset, relayed.window_end, relayed.write_p99_us, relayed.lost_permille))
    }

    fn begin(&self, request: RequestId, oldest: u64) -> bool {
        self.0.with(|state| state.begin(request.into(), oldest))
    }

    fn record(&self, request: RequestId, relayed: RelayedFields) {
        let (offset, window_end, write_p99_us, lost_permille) = relayed;
        let relayed = Relayed { offset, window_end, write_p99_us, lost_permille };
        self.0.with(|state| state.record(request.into(), relayed));
    }

    fn try_consume(&self, size: usize, now: f64) -> bool {
        self.0.with(|state| state.try_consume(size, now))
    }
}

/// Native version of `Grants` in `sequencer/handlers/grants.py`.
#[pyclass(frozen)]
pub struct Grants(Shared<grants::Grants>);

#[pymethods]
impl Grants {
    #[new]
    fn new(
        epoch: u64,
        first: u64,
        window_end: u64,
        settings: Settings,
        reports: &WriteReports,
        times: &GrantTimes,
    ) -> Self {
        let settings = grants::Settings {
            window_s: settings.window_s,
            window_offsets_min: settings.window_offsets_min,
            window_offsets_steady: settings.window_offsets_steady,
            clients_max: settings.clients_max,
            answers_max: settings.answers_max,
            written_hashes_max: settings.written_hashes_max,
        };
        let (reports, times) = (reports.0.clone(), times.0.clone());
        let made = grants::Grants::new(epoch, first, window_end, settings, reports, times);
        Self(Shared::new(made))
    }

    #[getter]
    fn epoch(&self) -> u64 {
        self.0.with(|grants| grants.epoch)
    }

    #[getter]
    fn next(&self) -> u64 {
        self.0.with(|grants| grants.next)
    }

    #[getter]
    fn window_end(&self) -> u64 {
        self.0.with(|grants| grants.window_end)
    }

    #[setter]
    fn set_window_end(&self, window_end: u64) {
        self.0.with(|grants| grants.window_end = window_end);
    }

    #[getter]
    fn reserving(&self) -> bool {
        self.0.with(|grants| grants.reserving)
    }

    #[setter]
    fn set_reserving(&self, reserving: bool) {
        self.0.with(|grants| grants.reserving = reserving);
    }

    #[getter]
    fn window_min(&self) -> u64 {
        self.0.with(|grants| grants.window_min)
    }

    #[setter]
    fn set_window_min(&self, window_min: u64) {
        self.0.with(|grants| grants.window_min = window_min);
    }

    fn cached_grant(&self, request: RequestId) -> Option<GrantFields> {
        self.0.with(|grants| grants.cached_grant(request.into())).as_ref().map(granted)
    }

    fn is_forgotten(&self, request: RequestId) -> bool {
        self.0.with(|grants| grants.is_forgotten(request.into()))
    }

    fn record_request(&self, request: TokenRequest, now: f64) {
        self.0.with(|grants| grants.record_request(&request.into(), now));
    }

    fn has_room(&self, count: u64) -> bool {
        self.0.with(|grants| grants.has_room(count))
    }

    fn grant(
        &self,
        request: RequestId,
        count: u64,
        streams: Option<Vec<u32>>,
        sender: &Bound<'_, PyAny>,
        now: f64,
    ) -> PyResult<GrantFields> {
        let (request, sender) = (request.into(), address::of_message(sender)?);
        caught(|| granted(&self.0.with(|it| it.grant(request, count, streams, sender, now))))
    }

    fn open_tokens<'py>(
        &self,
        py: Python<'py>,
        start: u64,
        most: usize,
    ) -> PyResult<Vec<Bound<'py, PyTuple>>> {
        let fields = |grant: OpenGrant| {
            let streams = grant.streams.map(|streams| PyTuple::new(py, streams)).transpose()?;
            let address = address::to_python(py, grant.address)?;
            (grant.start, grant.end, streams, grant.client, address, grant.granted_at)
                .into_pyobject(py)
        };
        self.0.with(|grants| grants.open.from_offset(start, most)).into_iter().map(fields).collect()
    }

    fn forget_below(&self, closed_until: u64) {
        self.0.with(|grants| grants.open.forget_below(closed_until));
    }

    fn watch_locked(&self, added: Vec<u64>, removed: Vec<u64>) {
        self.0.with(|grants| {
            grants.watched.locked.extend(added);
            for hash in removed {
                grants.watched.locked.remove(&hash);
            }
        });
    }

    fn watch_paused(&self, added: Vec<u32>, removed: Vec<u32>) {
        self.0.with(|grants| {
            grants.watched.paused.extend(added);
            for stream in removed {
                grants.watched.paused.remove(&stream);
            }
        });
    }

    fn add_guarded(&self, stream: u32, hashes: Vec<u64>) {
        self.0.with(|grants| grants.plain.guarded.extend(hashes.iter().map(|&it| (it, stream))));
    }

    fn streams_read(&self, reads: Vec<u64>) -> Vec<u32> {
        self.0.with(|grants| reads.iter().filter_map(|&it| grants.plain.stream_of(it)).collect())
    }

    fn mark_plain(&self, streams: Option<Vec<u32>>, end: u64) {
        self.0.with(|grants| grants.plain.mark(&streams, end));
    }

    fn watch_dropped(&self, added: Vec<u64>) {
        self.0.with(|grants| grants.watched.dropped.extend(added));
    }

    fn watch_released(&self, streams: Vec<u32>) {
        self.0.with(|grants| grants.watched.released.ids = streams.into_iter().collect());
    }

    fn find_released(&self, request: RequestId, streams: Option<Vec<u32>>) -> Option<u32> {
        self.0.with(|grants| grants.watched.released.find(request.into(), &streams))
    }

    fn is_watched(&self, request: ConditionFields) -> PyResult<bool> {
        let condition = request.checked()?;
        Ok(self.0.with(|grants| grants.watched.matches(&condition)))
    }

    fn admits(&self, request: ConditionFields, now: f64) -> PyResult<bool> {
        let condition = request.checked()?;
        caught(|| self.0.with(|grants| grants.admits(&condition, now)))
    }

    fn snapshot_needed(&self, request: ConditionFields) -> PyResult<u64> {
        let condition = request.checked()?;
        caught(|| self.0.with(|grants| grants.snapshot_needed(&condition)))
    }

    fn write_marks(&self, hashes: Vec<u64>) -> PyResult<Vec<u64>> {
        caught(|| self.0.with(|grants| grants.write_marks(hashes)))
    }

    fn mark(&self, request: ConditionFields, offset: u64) -> PyResult<()> {
        let condition = request.checked()?;
        caught(|| self.0.with(|grants| grants.mark(&condition, offset)))
    }

    fn skip(&self, count: u64, now: f64) -> PyResult<()> {
        caught(|| self.0.with(|grants| grants.skip(count, now)))
    }

    fn window(&self, now: f64) -> u64 {
        self.0.with(|grants| grants.window(now))
    }

    /// Lets the handler relay entries to these chains. Relaying stays in Python if a unit's address
    /// is a host name.
    #[allow(clippy::needless_pass_by_value)]
    fn enable_relay(&self, state: &RelayState, chains: Vec<Vec<Bound<'_, PyAny>>>) -> PyResult<()> {
        let chains: Option<Vec<Vec<_>>> = chains
            .iter()
            .map(|chain| chain.iter().map(address::from_python).collect::<PyResult<_>>())
            .collect::<PyResult<Option<_>>>()?;
        let state = state.0.clone();
        let relayer = chains.filter(|chains| !chains.is_empty());
        self.0.with(|grants| {
            grants.relayer = relayer.map(|chains| Relayer { state, chains });
        });
        Ok(())
    }

    /// Returns the handler for token requests. It may be used only while no request waits in
    /// Python.
    fn handler(&self) -> FastPathHandler {
        FastPathHandler::new(self.0.clone())
    }
}
