//! Bindings of the client's append path, for `corfu/client/appends/fast_path.py`.

pub mod caller_path;
pub mod record_buffer;

use std::collections::VecDeque;
use std::io::Write;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use pyo3::exceptions::{PyRuntimeError, PyValueError};
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::{IntoPyDict, PyBytes, PyDict, PyFloat, PyInt, PyList};
use pyo3::{PyTraverseError, PyVisit};

use self::record_buffer::RecordBuffer;
use super::address;
use super::clock::CachedTime;
use super::endpoint::FastPathHandler;
use super::function_calls::may_be_in_function;
use super::grants::ConditionFields;
use super::labels::{OptionalArg, bytes_of, headers_of, pairs, time_us_of};
use super::panics::caught;
use super::streams::StreamTable;
use super::submitted::{CallContext, Waiting};
use super::tuples::position;
use crate::client::append::{self, Appended, Handover, Settings, View};
use crate::client::packing::{Call, Entry, EntrySize, Packed, Records};
use crate::client::relay::{RelayRoute, SMALL_ENTRY_BYTES_MAX};
use crate::client::stats::ThroughputCounter;
use crate::data_path::server::locked;
use crate::entry::ENTRY_BYTES_MAX;
use crate::labels::Label;
use crate::link::outbox::BURST_BYTES_MAX;
use crate::link::peer::LinkSettings;
use crate::shared::Shared;

type Appender = append::Client<Waiting>;

/// The number of forks between the original process and this one.
static FORKS: AtomicU32 = AtomicU32::new(0);

/// Records a fork, in the child. Clients created before it refuse every call.
#[pyfunction]
pub fn forked() {
    FORKS.fetch_add(1, Relaxed);
}

thread_local! {
    /// A variable whose address identifies the thread.
    static MARK: u8 = const { 0 };
}

/// Returns an id of the current thread. Looking up the running event loop instead would cost as
/// much as several records.
fn thread() -> usize {
    MARK.with(|mark| std::ptr::from_ref(mark).addr())
}

/// When `pump` is scheduled: not at all, after a delay, or in this iteration of the event loop.
const IDLE: u8 = 0;
const LATER: u8 = 1;
const SOON: u8 = 2;

/// A call's records, deadline, future and start time. A placeholder has no records, and neither
/// has the only call of an entry: Python needs them only to rebuild an entry without another call.
type CallFields<'py> = (Vec<Bound<'py, PyAny>>, f64, Bound<'py, PyAny>, f64);

type Futures<'py> = Vec<Bound<'py, PyAny>>;

/// An entry's serial number, id, bytes, calls and condition.
type EntryFields<'py> =
    (u64, Bound<'py, PyBytes>, Bound<'py, PyBytes>, Vec<CallFields<'py>>, Option<Py<PyAny>>);

/// The fields of a `Handover`: epoch, request in flight, token (offset, window end), stride, relay
/// state (lowest possible offset, whether a unit has the entry), the offset of a refusal, and entries.
type HandoverFields<'py> = (
    u64,
    Option<u64>,
    Option<(u64, u64)>,
    u64,
    Option<(u64, bool, bool)>,
    Option<u64>,
    Vec<EntryFields<'py>>,
);

/// Total entries, records and bytes, then each interval's number, records, bytes and latencies.
type StatsFields = (u64, u64, u64, Vec<(u64, u64, u64, Vec<(u64, u64)>)>);

/// The fast path for one log's appends; see `corfu/fastpath/src/client/append.rs`.
#[pyclass(frozen)]
pub struct Client {
    appender: Shared<Appender>,
    calls: Arc<CallContext>,
    forks: u32,
    /// The thread in which the event loop last ran.
    thread: AtomicUsize,
    bytes_target: usize,
    timeout_s: f64,
    open: AtomicBool,
    scheduled: AtomicU8,
    /// The unresolved futures of appended calls, with their offsets and record indices.
    unresolved: Mutex<VecDeque<(Py<PyAny>, u64, usize)>>,
    /// The last offset that a `CallerPath` has appended, until `resolve_completed` reports it.
    offset_of_caller: Mutex<Option<u64>>,
    stats: Mutex<ThroughputCounter>,
    streams: StreamTable,
    resolve: Py<PyAny>,
    compress: Option<Py<PyAny>>,
    in_loop: Py<PyAny>,
    clock: Py<PyAny>,
    /// None in virtual time, which must not depend on the kernel's clock.
    cached_time: Option<CachedTime>,
    pump: Py<PyAny>,
    wake: Py<PyAny>,
    fallback: Py<PyAny>,
    failed: Py<PyAny>,
    has_failed: AtomicBool,
}

#[pymethods]
impl Client {
    /// Creates a client with `open` set to false.
    ///
    /// - `settings`, `link`: the fields of `Settings` and `LinkSettings`, in order.
    /// - `timeout_s`: the default timeout of a call.
    /// - `streams`, `shapes`: stream ids and shapes by name, which Python keeps up to date.
    /// - `resolve`: starts to look up or create a stream, given its name and a deadline.
    /// - `compress`: returns the compressed form of an entry; None for no compression.
    /// - `in_loop`: returns true if the caller runs in the log's event loop.
    /// - `create_future`, `clock`: create a future of that loop, and return its time.
    /// - `is_real_time`: true if `clock` follows the kernel's clock.
    /// - `pump`: calls the method `pump`. `wake` schedules that call after a delay in seconds.
    /// - `fallback`: the Python `submit`, for records that the fast path declines.
    /// - `failed`: called once with the error after a panic. The caller must then call `abandon`.
    #[new]
    #[pyo3(signature = (settings, link, session, *, timeout_s, streams, shapes, resolve, compress, in_loop, create_future, clock, pump, wake, fallback, failed, is_real_time=false))]
    #[allow(clippy::too_many_arguments)]
    fn new(
        py: Python<'_>,
        settings: (bool, usize, usize, usize, usize, f64, f64, usize),
        link: (f64, f64, f64, usize, usize, usize),
        session: [u8; 16],
        timeout_s: f64,
        streams: Py<PyDict>,
        shapes: Py<PyDict>,
        resolve: Py<PyAny>,
        compress: Option<Py<PyAny>>,
        in_loop: Py<PyAny>,
        create_future: Py<PyAny>,
        clock: Py<PyAny>,
        pump: Py<PyAny>,
        wake: Py<PyAny>,
        fallback: Py<PyAny>,
        failed: Py<PyAny>,
        is_real_time: bool,
    ) -> PyResult<Self> {
        let settings = Settings {
            ordered: settings.0,
            entry_bytes_target: settings.1,
            entries_in_flight_max: settings.2,
            bytes_in_flight_max: settings.3,
            tokens_per_request_max: settings.4,
            linger_s: settings.5,
            gather_s: settings.6,
            queue_bytes_max: settings.7,
        };
        let link = LinkSettings {
            retransmit_s_initial: link.0,
            retransmit_s_min: link.1,
            retransmit_s_max: link.2,
            window_bytes_initial: link.3,
            window_bytes_min: link.4,
            window_bytes_max: link.5,
        };
        Ok(Self {
            appender: Shared::new(append::Client::new(settings, link, session)),
            calls: CallContext::new(create_future),
            forks: FORKS.load(Relaxed),
            thread: AtomicUsize::new(thread()),
            bytes_target: settings.entry_bytes_target,
            timeout_s,
            open: AtomicBool::new(false),
            scheduled: AtomicU8::new(IDLE),
            unresolved: Mutex::default(),
            offset_of_caller: Mutex::default(),
            stats: Mutex::default(),
            streams: StreamTable::new(py, streams, shapes)?,
            resolve,
            compress,
            in_loop,
            clock,
            cached_time: is_real_time.then(CachedTime::default),
            pump,
            wake,
            fallback,
            failed,
            has_failed: AtomicBool::new(false),
        })
    }

    /// Queue one record to be appended and return at once: the cheapest way to append many.
    ///
    /// See `corfu.Log.submit`.
    #[pyo3(signature = (data, *, timeout=None))]
    fn submit<'py>(
        slf: &Bound<'py, Self>,
        data: &Bound<'py, PyAny>,
        timeout: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let (own, py) = (slf.get(), slf.py());
        if let Some(record) = own.eligible_record(data)
            && let Some(submitted) = own.submit_one(py, record, None, timeout)?
        {
            return Ok(submitted);
        }
        let arguments = PyDict::new(py);
        arguments.set_item("timeout", timeout)?;
        own.fallback.bind(py).call((data,), Some(&arguments))
    }

    /// Returns a writer for a stream. `fallback` is the stream's Python `submit`.
    fn stream(
        slf: Py<Self>,
        name: Bound<'_, PyAny>,
        fallback: Py<PyAny>,
    ) -> PyResult<StreamWriter> {
        let (number, has_id) = (slf.get().streams.number(&name)?, AtomicBool::new(false));
        Ok(StreamWriter { client: slf, name: name.unbind(), number, has_id, fallback })
    }

    /// Like `submit`, for bytes or a `NewRecord` that Python has validated and that fits in an entry.
    fn submit_record<'py>(
        &self,
        record: &Bound<'py, PyAny>,
        deadline: f64,
    ) -> PyResult<Bound<'py, PyAny>> {
        let (py, mut has_id) = (record.py(), true);
        let stream = |name: &Bound<'py, PyAny>| {
            has_id = self.resolve(name, deadline)?;
            self.streams.number(name)
        };
        let mut one = Records::default();
        if !push_record(&mut one, record, stream)? {
            return Err(PyValueError::new_err("the record does not fit in an entry"));
        }
        let (data, label) = one.labelled().next().expect("a record was pushed");
        let label = (label.stream != 0).then_some(&label);
        match self.join_call(py, data, label, has_id, deadline)? {
            Some(submitted) => Ok(submitted),
            None => self.start_call(py, one, self.now(py)?, deadline),
        }
    }

    /// Queues one record, as `Log.append` does, and returns the future of its position. Returns
    /// None, without queueing, if the fast path declines it.
    fn begin<'py>(
        &self,
        py: Python<'py>,
        data: &Bound<'py, PyAny>,
        timeout: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Option<Bound<'py, PyAny>>> {
        self.eligible_record(data)
            .map_or(Ok(None), |record| self.begin_one(py, record, None, timeout))
    }

    /// True if `submit` and `begin` accept records: from the first layout until the log closes.
    #[getter]
    fn open(&self) -> bool {
        self.open.load(Relaxed)
    }

    #[setter]
    fn set_open(&self, open: bool) {
        self.open.store(open, Relaxed);
    }

    /// Returns the handler to attach to an endpoint.
    fn handler(&self) -> FastPathHandler {
        FastPathHandler::new(self.appender.clone())
    }

    /// Queues the records of one call, each bytes or a `NewRecord`, whose result goes to `future`.
    /// Returns false, without queueing, if they do not fit in one entry.
    fn append<'py>(
        &self,
        py: Python<'py>,
        records: Vec<Bound<'py, PyAny>>,
        deadline: f64,
        future: Py<PyAny>,
    ) -> PyResult<bool> {
        let mut packed = Records::default();
        let mut last: Option<(Bound<'py, PyAny>, u32)> = None;
        let mut stream = |name: &Bound<'py, PyAny>| match &last {
            Some((same, number)) if same.is(name) => Ok(*number),
            _ => {
                self.resolve(name, deadline)?;
                Ok(last.insert((name.clone(), self.streams.number(name)?)).1)
            }
        };
        for record in &records {
            if !push_record(&mut packed, record, &mut stream)? {
                return Ok(false);
            }
        }
        let caller = self.waiting(py, future, self.now(py)?);
        self.put(py, Call { caller, deadline, collecting: false, records: packed })?;
        Ok(true)
    }

    /// Begins a buffer with this record. Returns None if it does not fit in one entry.
    fn new_buffer(
        slf: &Bound<'_, Self>,
        first: &Bound<'_, PyAny>,
    ) -> PyResult<Option<RecordBuffer>> {
        RecordBuffer::new(slf, first)
    }

    /// Like `append`, for the records of a buffer, which this empties.
    fn append_buffer(
        &self,
        py: Python<'_>,
        buffer: &RecordBuffer,
        deadline: f64,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let records = buffer.take();
        if records.is_placeholder() {
            return Err(PyValueError::new_err("the buffer is empty"));
        }
        // A stream without an id shares a buffer with no other.
        if records.last_stream() != 0 {
            self.resolve(&self.streams.name(py, records.last_stream())?, deadline)?;
        }
        let caller = self.waiting(py, future, self.now(py)?);
        self.put(py, Call { caller, deadline, collecting: false, records })
    }

    /// Removes some, but not all, records of the call with this future. Returns false if the call
    /// is not queued here.
    fn remove_records(&self, future: &Bound<'_, PyAny>, indexes: Vec<usize>) -> PyResult<bool> {
        let matches = |waiting: &Waiting| waiting.has(future.py(), future);
        self.with(|appender| appender.queue.remove_records(matches, &indexes))
    }

    /// Queues a placeholder for a call of `packed` bytes that stays in Python.
    fn put_placeholder(
        &self,
        py: Python<'_>,
        packed: usize,
        deadline: f64,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let (caller, records) =
            (self.waiting(py, future, self.now(py)?), Records::placeholder(packed));
        self.put(py, Call { caller, deadline, collecting: false, records })
    }

    /// Adds an encoded entry, bypassing the queue. `contents` is the number of its records and their
    /// total size. With a `condition`, its token is conditional. The caller must call `pump` next.
    fn put_entry(
        &self,
        id: [u8; 16],
        body: PyBackedBytes,
        contents: (usize, usize),
        deadline: f64,
        future: Bound<'_, PyAny>,
        condition: Option<Bound<'_, PyAny>>,
    ) -> PyResult<()> {
        let py = future.py();
        let checked =
            condition.as_ref().map(|it| it.extract::<ConditionFields>()?.checked()).transpose()?;
        let mut caller = self.waiting(py, future.unbind(), self.now(py)?);
        caller.condition = condition.map(Bound::unbind);
        let call = Packed { caller, deadline, count: contents.0 };
        let mut entry = Entry::ready(Bytes::from_owner(body), id, call, contents.1);
        entry.condition = checked;
        self.with(|appender| appender.put_entry(entry))
    }

    /// Removes the call with this future from the queue, or else hands over its token request.
    fn withdraw(&self, py: Python<'_>, future: &Bound<'_, PyAny>) -> PyResult<()> {
        let matches = |waiting: &Waiting| waiting.has(py, future);
        let Some(call) = self.with(|appender| appender.queue.withdraw(matches))? else {
            return self.with(|appender| appender.hand_over_cancelled(matches));
        };
        drop(call.caller.released());
        // It may have blocked the queue while it waited for a stream id.
        self.wake_in(py, self.with(|appender| appender.batch_delay_s())?)
    }

    /// Updates the view of the cluster: the epoch, the leader if known, and the start and chain
    /// heads of the open segment. Returns true if the fast path can send requests.
    fn update_cluster(
        &self,
        epoch: u64,
        leader: Option<&Bound<'_, PyAny>>,
        start: u64,
        heads: &Bound<'_, PyList>,
    ) -> PyResult<bool> {
        let leader = leader.map(address::from_python).transpose()?.flatten();
        let heads = heads.iter().map(|head| address::from_python(&head));
        let heads: Option<Vec<SocketAddr>> = heads.collect::<PyResult<_>>()?;
        let heads = heads.filter(|heads| !heads.is_empty());
        let view = heads.map(|heads| View { epoch, leader, start, heads });
        let known = view.is_some() && leader.is_some();
        self.with(|appender| appender.update_cluster(view))?;
        Ok(known)
    }

    /// Enables relayed appends in an epoch; see `RelayRoute` for the arguments. Unless
    /// `is_supported`, the entries that would be relayed are handed over.
    fn start_relaying(
        &self,
        epoch: u64,
        chains: Vec<Vec<u64>>,
        max_rtt_s: f64,
        is_supported: bool,
        is_stalling: bool,
    ) -> PyResult<()> {
        let route = RelayRoute::new(epoch, chains, max_rtt_s, is_supported, is_stalling);
        self.with(|appender| appender.relay_route = Some(route))
    }

    /// Disables relayed appends. One that is in flight will be handed over.
    fn stop_relaying(&self) -> PyResult<()> {
        self.with(|appender| appender.relay_route = None)
    }

    /// Returns true if the leader is known to be near.
    fn is_near(&self) -> PyResult<bool> {
        self.with(|appender| appender.is_near())
    }

    /// Records that all offsets below `tail` have been granted, and no others before `seen_at`.
    /// Entries are relayed only while the known tail is at most `age_s_max` old.
    fn observe_tail(&self, tail: u64, seen_at: f64, age_s_max: f64) -> PyResult<()> {
        self.with(|appender| {
            appender.observe_tail(tail, seen_at);
            appender.tail_age_s_max = age_s_max;
        })
    }

    /// Sets the entries and bytes that Python has in flight. `ahead` is true if Python has calls
    /// that precede the queue, and `is_writing` if it has placed entries.
    fn set_python_load(
        &self,
        entries: usize,
        size: usize,
        ahead: bool,
        is_writing: bool,
    ) -> PyResult<()> {
        self.with(|appender| {
            (appender.python_load, appender.is_behind) = ((entries, size), ahead);
            appender.order.is_python_writing = is_writing;
        })
    }

    /// Sets whether several entries from the queue may be in flight.
    fn set_pipelined(&self, is_pipelined: bool) -> PyResult<()> {
        self.with(|appender| appender.order.is_pipelined = is_pipelined)
    }

    /// Returns the serial number for an entry that Python builds from its queue.
    fn take_serial(&self) -> PyResult<u64> {
        self.with(|appender| appender.order.take_serial())
    }

    /// Returns the number of entries from the queue that Python has not taken over and that are
    /// not appended yet, the highest serial number and offset of an appended one, and an offset of
    /// the chain that they use.
    fn order(&self) -> PyResult<(usize, u64, u64, u64)> {
        self.with(|appender| {
            let (serial, offset) = appender.order.appended;
            let in_flight = appender.order.in_flight + appender.queued_handovers();
            (in_flight, serial, offset, appender.order.chain_offset)
        })
    }

    /// Returns when the oldest unfinished call of the queue began; infinity if there is none.
    fn oldest_began(&self) -> PyResult<f64> {
        self.with(|appender| appender.callers().map(Waiting::began).fold(f64::INFINITY, f64::min))
    }

    /// Returns the starts and ends of the ranges of unused offsets that Python must fill.
    fn unused_ranges(&self) -> PyResult<Vec<(u64, u64)>> {
        self.with(|appender| {
            appender.unused.handed_over.drain(..).map(|range| (range.start, range.end)).collect()
        })
    }

    /// Supplies entry ids, and two request sequence numbers per id, starting at `first`.
    fn refill(&self, ids: &[u8], first: u64) -> PyResult<()> {
        let ids: Vec<[u8; 16]> =
            ids.chunks_exact(16).map(|id| id.try_into().expect("16 bytes")).collect();
        let count = 2 * ids.len() as u64;
        self.with(|appender| appender.refill(ids, first..first.wrapping_add(count)))
    }

    /// Discards the unused sequence numbers, and returns the oldest token request in flight.
    fn oldest(&self) -> PyResult<Option<u64>> {
        self.with(|appender| {
            appender.drop_requests();
            appender.oldest()
        })
    }

    /// Packs queued calls into entries, compresses them, and prepares their
    /// token requests. Returns true if the endpoint's `release` has requests to send. Returns None if
    /// ids ran out: call `refill`, and then this again.
    fn pump(
        &self,
        py: Python<'_>,
        now: f64,
        timestamp_us: u64,
        oldest: Option<u64>,
    ) -> PyResult<Option<bool>> {
        self.thread.store(thread(), Relaxed);
        self.scheduled.store(IDLE, Relaxed);
        self.calls.should_yield.store(false, Relaxed);
        if self.with(|appender| appender.needs_refill())? {
            return Ok(None);
        }
        let mut streams = self.streams.lookup(py);
        while let Some(mut entry) =
            self.with(|appender| appender.pack(timestamp_us, &mut streams))?
        {
            entry.calls.iter().for_each(|call| call.caller.set_records(call.count));
            // The codec releases the GIL, so it must run outside `with`. If it fails, the entry is
            // kept uncompressed, and the next `pump` sends it.
            let compressed = self.compress(py, &mut entry);
            self.with(|appender| appender.put_entry(entry))?;
            compressed?;
        }
        self.with(|appender| {
            let is_done = !appender.needs_refill();
            appender.request_tokens(now, oldest);
            is_done.then(|| appender.has_unsent())
        })
    }

    /// Returns true if a program may keep submitting without yielding to the event loop.
    fn accepts_more(&self) -> PyResult<bool> {
        Ok(self.is_open_here() && self.with(|appender| appender.accepts_more())?)
    }

    /// The median latency of recent writes, in seconds.
    #[getter]
    fn median_s(&self) -> PyResult<f64> {
        self.with(|appender| appender.statistics.median_s)
    }

    /// When `tick` must be called next, or None if nothing is pending.
    #[getter]
    fn deadline(&self) -> PyResult<Option<f64>> {
        self.with(|appender| appender.deadline())
    }

    /// Hands over what has timed out. Returns true if the endpoint's `release` has something to
    /// send.
    fn tick(&self, now: f64) -> PyResult<bool> {
        self.with(|appender| {
            appender.tick(now);
            appender.has_unsent()
        })
    }

    /// Hands over all queued calls.
    fn hand_over_calls(&self) -> PyResult<()> {
        self.with(append::Client::hand_over_calls)
    }

    /// Hands over all entries in flight.
    fn hand_over_entries(&self) -> PyResult<()> {
        self.with(append::Client::hand_over_entries)
    }

    /// Hands over everything that is queued or in flight.
    fn hand_over_all(&self) -> PyResult<()> {
        self.with(append::Client::hand_over_all)
    }

    /// Returns the queued bytes, the entries in flight, and the bytes in flight.
    fn load(&self) -> PyResult<(usize, usize, usize)> {
        self.with(|appender| {
            let (entries, bytes) = appender.in_flight();
            (appender.queue.packed(), entries, bytes)
        })
    }

    /// Returns true if only one small entry is unfinished, whose latency is then all that matters.
    fn has_one_small_entry(&self) -> PyResult<bool> {
        let (queued, entries, bytes) = self.load()?;
        Ok(queued == 0 && entries == 1 && bytes <= SMALL_ENTRY_BYTES_MAX)
    }

    /// Resolves the futures of appended calls. Returns the highest offset, the leader's two write
    /// statistics, and whether more is queued; or None if nothing was appended since the last call.
    fn resolve_completed(&self, py: Python<'_>) -> PyResult<Option<(u64, u64, u64, bool)>> {
        let (appended, times, queued) = self.with(|appender| {
            (appender.take_appended(), appender.write_times(), !appender.queue.is_empty())
        })?;
        let earlier = locked(&self.offset_of_caller).take();
        let last = appended.iter().map(|entry| entry.offset).max().max(earlier);
        if !appended.is_empty() {
            self.count(&appended, self.now(py)?);
        }
        for entry in appended {
            let mut index = 0;
            for call in entry.calls {
                if let Some(future) = call.caller.appended(py, entry.offset, index) {
                    self.unresolved().push_back((future, entry.offset, index));
                }
                index += call.count;
            }
        }
        // A future stays in the queue until it is resolved, so an error cannot lose one.
        loop {
            let first =
                self.unresolved().front().map(|each| (each.0.clone_ref(py), each.1, each.2));
            let Some((future, offset, index)) = first else { break };
            let future = future.bind(py);
            if !future.call_method0(intern!(py, "done"))?.is_truthy()? {
                let position = position(&offset.into_pyobject(py)?.into_any(), index)?;
                future.call_method1(intern!(py, "set_result"), (position,))?;
            }
            let resolved = self.unresolved().pop_front();
            drop(resolved);
        }
        Ok(last.map(|last| (last, times.0, times.1, queued)))
    }

    /// Returns the append counters since the log was opened, for `ThroughputCounter.plus`.
    fn stats(&self) -> StatsFields {
        let stats = self.stats.lock().unwrap_or_else(PoisonError::into_inner);
        let intervals = stats.intervals.iter().map(|interval| {
            let times = interval.times.iter().map(|(time, count)| (*time, *count));
            (interval.number, interval.records, interval.bytes, times.collect())
        });
        (stats.entries, stats.records, stats.bytes, intervals.collect())
    }

    /// Returns true if `handed_over` or `unused_ranges` has work, or if `tick` is due before `before`.
    fn needs_attention(&self, before: f64) -> PyResult<bool> {
        self.with(|appender| {
            appender.has_work_for_python()
                || appender.deadline().is_some_and(|deadline| deadline < before)
        })
    }

    /// Returns the work for Python to continue: entries, and the queued calls that follow them.
    fn handed_over<'py>(
        &self,
        py: Python<'py>,
    ) -> PyResult<(Vec<HandoverFields<'py>>, Vec<CallFields<'py>>)> {
        let (entries, calls) = self.with(append::Client::take_handed_over)?;
        let entries = entries.into_iter().map(|each| handed_over_fields(py, &self.streams, each));
        Ok((entries.collect::<PyResult<_>>()?, queued_fields(py, &self.streams, calls)?))
    }

    /// Drops all state, even after a panic. Returns the futures of the queued calls, which were
    /// never sent, and those of all other unresolved calls.
    fn abandon<'py>(&self, py: Python<'py>) -> PyResult<(Futures<'py>, Futures<'py>)> {
        self.open.store(false, Relaxed);
        let queued = self.appender.replace(Appender::fresh).queue.take_all();
        let queued = queued.into_iter().map(|call| {
            call.caller.set_records(call.records.count());
            call.caller.released().future(py).cloned()
        });
        let lost = self.calls.take_lost();
        let lost = lost.iter().map(|call_state| call_state.future(py).cloned());
        let unresolved = std::mem::take(&mut *self.unresolved());
        let unresolved = unresolved.into_iter().map(|each| Ok(each.0.into_bound(py)));
        Ok((queued.collect::<PyResult<_>>()?, lost.chain(unresolved).collect::<PyResult<_>>()?))
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.resolve)?;
        visit.call(&self.compress)?;
        visit.call(&self.in_loop)?;
        // A `Submitted`, which the collector does not track, may refer to the context too.
        if Arc::strong_count(&self.calls) == 1 {
            visit.call(&self.calls.create_future)?;
        }
        visit.call(&self.clock)?;
        visit.call(&self.pump)?;
        visit.call(&self.wake)?;
        visit.call(&self.fallback)?;
        visit.call(&self.failed)
    }
}

impl Client {
    /// Implements `submit` for an eligible record. Returns None if the timeout or the calling
    /// context needs Python.
    #[inline(always)]
    fn submit_one<'py>(
        &self,
        py: Python<'py>,
        record: &[u8],
        label: Option<(&Label<'_>, &StreamWriter)>,
        timeout: OptionalArg<'_, 'py>,
    ) -> PyResult<Option<Bound<'py, PyAny>>> {
        let Some(timeout_s) = self.timeout_s(timeout) else { return Ok(None) };
        if may_be_in_function(py)? {
            return Ok(None);
        }
        // Another event loop on this thread can run only between iterations, so check when idle.
        if self.scheduled.load(Relaxed) == IDLE && !self.in_loop.call0(py)?.is_truthy(py)? {
            return Ok(None);
        }
        // A record that joins a call takes that call's deadline, so an approximate time suffices.
        let cached = self.cached_time.as_ref().and_then(CachedTime::get);
        let now = cached.map_or_else(|| self.now(py), Ok)?;
        let has_id = label.map_or(Ok(true), |(_, writer)| writer.resolve(py, now + timeout_s))?;
        let label = label.map(|(label, _)| label);
        if let Some(submitted) = self.join_call(py, record, label, has_id, now + timeout_s)? {
            return Ok(Some(submitted));
        }
        let now = if cached.is_some() { self.now(py)? } else { now };
        self.start_call(py, one_record(record, label), now, now + timeout_s).map(Some)
    }

    /// Adds a record to a collecting call and returns its `Submitted`, or None if no call accepts it.
    #[inline(always)]
    fn join_call<'py>(
        &self,
        py: Python<'py>,
        record: &[u8],
        label: Option<&Label<'_>>,
        has_id: bool,
        deadline: f64,
    ) -> PyResult<Option<Bound<'py, PyAny>>> {
        let joined = self.with(|appender| {
            let before = appender.queue.packed();
            let (waiting, number) =
                appender.queue.submit(record, label, has_id, deadline, self.bytes_target)?;
            Some((waiting.submitted(number), self.on_queued(appender, before)))
        })?;
        let Some((submitted, wait_s)) = joined else { return Ok(None) };
        self.wake_in(py, wait_s)?;
        submitted.into_python(py).map(Some)
    }

    /// Queues a record as a new collecting call, and returns its `Submitted`.
    fn start_call<'py>(
        &self,
        py: Python<'py>,
        records: Records,
        now: f64,
        deadline: f64,
    ) -> PyResult<Bound<'py, PyAny>> {
        let (submitted, wait_s) = self.with(|appender| {
            let (before, caller) = (appender.queue.packed(), Waiting::new(&self.calls, now));
            let submitted = caller.submitted(0);
            appender.queue.put(Call { caller, deadline, collecting: true, records });
            (submitted, self.on_queued(appender, before))
        })?;
        self.wake_in(py, wait_s)?;
        submitted.into_python(py)
    }

    /// Makes the next await yield if entries are full, and returns the delay of the next `pump`.
    /// `packed_before` is the size of the queue without the new record.
    #[inline(always)]
    fn on_queued(&self, appender: &Appender, packed_before: usize) -> f64 {
        if appender.has_full_entries(appender.queue.packed() - packed_before, self.calls.count()) {
            self.calls.should_yield.store(true, Relaxed);
        }
        appender.batch_delay_s()
    }

    /// Implements `begin` for an eligible record.
    fn begin_one<'py>(
        &self,
        py: Python<'py>,
        record: &[u8],
        label: Option<(&Label<'_>, &StreamWriter)>,
        timeout: OptionalArg<'_, 'py>,
    ) -> PyResult<Option<Bound<'py, PyAny>>> {
        let Some(timeout_s) = self.timeout_s(timeout) else { return Ok(None) };
        if may_be_in_function(py)? {
            return Ok(None);
        }
        let now = self.now(py)?;
        let deadline = now + timeout_s;
        label.map(|(_, writer)| writer.resolve(py, deadline)).transpose()?;
        let future = self.calls.create_future.bind(py).call0()?;
        let caller = self.waiting(py, future.clone().unbind(), now);
        let label = label.map(|(label, _)| label);
        self.put(
            py,
            Call { caller, deadline, collecting: false, records: one_record(record, label) },
        )?;
        Ok(Some(future))
    }

    /// Returns true if a stream has an id, and otherwise has Python get one before `deadline`.
    fn resolve(&self, name: &Bound<'_, PyAny>, deadline: f64) -> PyResult<bool> {
        let has_id = self.streams.has_id(name)?;
        if !has_id {
            self.resolve.call1(name.py(), (name, deadline))?;
        }
        Ok(has_id)
    }

    fn compress(&self, py: Python<'_>, entry: &mut Entry<Waiting>) -> PyResult<()> {
        let Some(compress) = &self.compress else { return Ok(()) };
        let compressed = compress.bind(py).call1((body_of(py, entry)?,))?;
        entry.set_compressed(Bytes::from_owner(compressed.extract::<PyBackedBytes>()?));
        Ok(())
    }

    /// Returns the record's bytes if the fast path may append it now.
    fn eligible_record<'a>(&self, data: &'a Bound<'_, PyAny>) -> Option<&'a [u8]> {
        let record = data.cast_exact::<PyBytes>().ok().map(PyBytesMethods::as_bytes)?;
        (self.is_open_here() && record.len() < self.bytes_target).then_some(record)
    }

    fn is_open_here(&self) -> bool {
        self.open.load(Relaxed) && !self.is_forked() && self.thread.load(Relaxed) == thread()
    }

    /// Returns the call's timeout, or None if the argument is not a positive, finite int or float.
    fn timeout_s(&self, timeout: Option<&Bound<'_, PyAny>>) -> Option<f64> {
        let Some(timeout) = timeout else { return Some(self.timeout_s) };
        let is_number =
            timeout.is_exact_instance_of::<PyFloat>() || timeout.is_exact_instance_of::<PyInt>();
        let seconds = is_number.then(|| timeout.extract().ok()).flatten();
        seconds.filter(|s: &f64| *s > 0.0 && s.is_finite())
    }

    fn waiting(&self, py: Python<'_>, future: Py<PyAny>, now: f64) -> Waiting {
        Waiting::with_future(&self.calls, now, py, future)
    }

    fn now(&self, py: Python<'_>) -> PyResult<f64> {
        let now = self.clock.call0(py)?.extract(py)?;
        if let Some(cached) = &self.cached_time {
            cached.set(now);
        }
        Ok(now)
    }

    fn count(&self, appended: &[Appended<Waiting>], now: f64) {
        let mut stats = self.stats.lock().unwrap_or_else(PoisonError::into_inner);
        for entry in appended {
            // Calls are in the order in which they started.
            let began = entry.calls.first().map_or(now, |call| call.caller.began());
            let records: usize = entry.calls.iter().map(|call| call.count).sum();
            stats.add(now, began, records as u64, entry.bytes as u64);
        }
    }

    fn put(&self, py: Python<'_>, call: Call<Waiting>) -> PyResult<()> {
        let (wait_s, alone) = self.with(|appender| {
            appender.queue.put(call);
            (appender.batch_delay_s(), appender.is_alone())
        })?;
        if alone { self.pump.call0(py).map(drop) } else { self.wake_in(py, wait_s) }
    }

    /// Schedules `pump` after `wait_s`; 0 means in this iteration of the event loop.
    fn wake_in(&self, py: Python<'_>, wait_s: f64) -> PyResult<()> {
        let (scheduled, soon) = (self.scheduled.load(Relaxed), wait_s <= 0.0);
        // A delayed pump is brought forward at most once, when an entry is full.
        if scheduled == IDLE || scheduled == LATER && soon {
            self.wake.call1(py, (wait_s,))?;
            self.scheduled.store(if soon { SOON } else { LATER }, Relaxed);
        }
        Ok(())
    }

    fn unresolved(&self) -> MutexGuard<'_, VecDeque<(Py<PyAny>, u64, usize)>> {
        self.unresolved.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_forked(&self) -> bool {
        FORKS.load(Relaxed) != self.forks
    }

    fn with<R>(&self, step: impl FnOnce(&mut Appender) -> R) -> PyResult<R> {
        if self.is_forked() {
            return Err(PyRuntimeError::new_err(
                "this client was created before a fork: open a log in each process",
            ));
        }
        caught(|| self.appender.with(step)).inspect_err(|error| {
            // Report a panic to the caller, and once to the log.
            if !self.has_failed.swap(true, Relaxed) {
                Python::attach(|py| {
                    if let Err(error) = self.failed.call1(py, (error.value(py),)) {
                        error.write_unraisable(py, None);
                    }
                });
            }
        })
    }
}

/// The fast path for appends to one stream, through a `Client`.
#[pyclass(frozen)]
pub struct StreamWriter {
    client: Py<Client>,
    name: Py<PyAny>,
    /// The stream's local number; see `StreamTable`.
    number: u32,
    has_id: AtomicBool,
    fallback: Py<PyAny>,
}

#[pymethods]
impl StreamWriter {
    /// Queue one record to be appended and return at once.
    ///
    /// See `corfu.Stream.submit`.
    #[pyo3(signature = (data, *, key=None, headers=None, time=None, timeout=None))]
    fn submit<'py>(
        &self,
        data: &Bound<'py, PyAny>,
        key: Option<&Bound<'py, PyAny>>,
        headers: Option<&Bound<'py, PyAny>>,
        time: Option<&Bound<'py, PyAny>>,
        timeout: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let py = data.py();
        if let Some(headers) = headers_of(headers)
            && let Some((record, label)) = self.eligible_record(data, key, &headers, time)
            && let Some(submitted) =
                self.client.get().submit_one(py, record, Some((&label, self)), timeout)?
        {
            return Ok(submitted);
        }
        let arguments = [("key", key), ("headers", headers), ("time", time), ("timeout", timeout)];
        self.fallback.bind(py).call((data,), Some(&arguments.into_py_dict(py)?))
    }

    /// See `Client.begin`.
    fn begin<'py>(
        &self,
        data: &Bound<'py, PyAny>,
        key: Option<&Bound<'py, PyAny>>,
        headers: Option<&Bound<'py, PyAny>>,
        time: Option<&Bound<'py, PyAny>>,
        timeout: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Option<Bound<'py, PyAny>>> {
        let Some(headers) = headers_of(headers) else { return Ok(None) };
        let Some((record, label)) = self.eligible_record(data, key, &headers, time) else {
            return Ok(None);
        };
        self.client.get().begin_one(data.py(), record, Some((&label, self)), timeout)
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.client)?;
        visit.call(&self.fallback)
    }
}

impl StreamWriter {
    /// See `Client::resolve`.
    #[inline]
    fn resolve(&self, py: Python<'_>, deadline: f64) -> PyResult<bool> {
        if !self.has_id.load(Relaxed) {
            self.has_id.store(self.client.get().resolve(self.name.bind(py), deadline)?, Relaxed);
        }
        Ok(self.has_id.load(Relaxed))
    }

    /// Returns the record's bytes and label if the fast path may append it now.
    #[inline(always)]
    fn eligible_record<'a>(
        &self,
        data: &'a Bound<'_, PyAny>,
        key: OptionalArg<'a, '_>,
        headers: &'a [u8],
        time: OptionalArg<'_, '_>,
    ) -> Option<(&'a [u8], Label<'a>)> {
        let client = self.client.get();
        let (record, label) = labelled(self.number, data, key, headers, time)?;
        let fits = EntrySize::default().with(record, Some(&label)).fits(client.bytes_target);
        (fits && client.is_open_here()).then_some((record, label))
    }
}

/// Returns a record's bytes and label, or None if Python must validate an argument.
#[inline(always)]
fn labelled<'a>(
    stream: u32,
    data: &'a Bound<'_, PyAny>,
    key: OptionalArg<'a, '_>,
    headers: &'a [u8],
    time: OptionalArg<'_, '_>,
) -> Option<(&'a [u8], Label<'a>)> {
    let record = bytes_of(Some(data))?.unwrap_or_default();
    let (key, time_us) = (bytes_of(key)?, time_us_of(time)?);
    Some((record, Label { stream, key, headers, time_us, is_null: data.is_none() }))
}

fn one_record(record: &[u8], label: Option<&Label<'_>>) -> Records {
    let mut records = Records::default();
    records.push(record, label);
    records
}

/// Appends bytes or a `NewRecord` to `records`. `stream` returns the local number of a stream's name.
/// Returns false, without appending, if the records would no longer fit in one entry.
fn push_record<'py>(
    records: &mut Records,
    record: &Bound<'py, PyAny>,
    stream: impl FnOnce(&Bound<'py, PyAny>) -> PyResult<u32>,
) -> PyResult<bool> {
    let mut push = |data: &Bound<'py, PyBytes>, label: Option<&Label<'_>>| {
        if !records.size().with(data.as_bytes(), label).fits(ENTRY_BYTES_MAX) {
            return false;
        }
        let is_long = data.as_bytes().len() >= BURST_BYTES_MAX;
        // A subclass could run Python code when the client drops it.
        if is_long && records.count() == 0 && data.is_exact_instance_of::<PyBytes>() {
            *records = Records::shared(Bytes::from_owner(PyBackedBytes::from(data.clone())), label);
        } else {
            records.push(data.as_bytes(), label);
        }
        true
    };
    if let Ok(data) = record.cast::<PyBytes>() {
        return Ok(push(data, None));
    }
    let py = record.py();
    let (data, key) = (record.getattr(intern!(py, "data"))?, record.getattr(intern!(py, "key"))?);
    let data: Option<Bound<'py, PyBytes>> = data.extract()?;
    // The headers are valid, so only their length can be refused.
    let Some(headers) = headers_of(Some(&record.getattr(intern!(py, "headers"))?)) else {
        return Ok(false);
    };
    let label = Label {
        stream: stream(&record.getattr(intern!(py, "stream"))?)?,
        key: key.extract()?,
        headers: &headers,
        time_us: record.getattr(intern!(py, "time_us"))?.extract()?,
        is_null: data.is_none(),
    };
    Ok(push(&data.unwrap_or_else(|| PyBytes::new(py, b"")), Some(&label)))
}

/// Returns the bytes of an entry.
fn body_of<'py>(py: Python<'py>, entry: &Entry<Waiting>) -> PyResult<Bound<'py, PyBytes>> {
    PyBytes::new_with(py, entry.size(), |mut body| {
        entry.pieces().try_for_each(|piece| body.write_all(&piece)).map_err(PyErr::from)
    })
}

/// Converts a record to Python: its bytes if it has no stream, and otherwise a tuple of stream name,
/// data, key, headers and time.
fn record_fields<'py>(
    py: Python<'py>,
    streams: &StreamTable,
    (record, label): (&[u8], Label<'_>),
) -> PyResult<Bound<'py, PyAny>> {
    if label.stream == 0 {
        return Ok(PyBytes::new(py, record).into_any());
    }
    let (name, data) = (streams.name(py, label.stream)?, (!label.is_null).then_some(record));
    let fields = (name, data, label.key, pairs(py, &label)?, label.time_us);
    Ok(fields.into_pyobject(py)?.into_any())
}

fn handed_over_fields<'py>(
    py: Python<'py>,
    streams: &StreamTable,
    handed_over: Handover<Waiting>,
) -> PyResult<HandoverFields<'py>> {
    let token = handed_over.token.map(|token| (token.offset, token.window_end));
    let entries = handed_over.entries.into_iter().map(|mut entry| {
        let body = body_of(py, &entry)?;
        let condition = entry.calls.first_mut().and_then(|call| call.caller.condition.take());
        // Python encodes an entry again if it loses calls, or if the leader refuses its token.
        let may_change = entry.calls.len() > 1 || token.is_none();
        let needed = if may_change { entry.records.count() } else { 0 };
        let records = entry.records.labelled().take(needed);
        let mut records = records.map(|each| record_fields(py, streams, each));
        let calls = entry.calls.into_iter().map(|call| {
            let own = records.by_ref().take(call.count).collect::<PyResult<_>>()?;
            let call_state = call.caller.released();
            Ok((own, call.deadline, call_state.future(py)?.clone(), call_state.began))
        });
        let calls = calls.collect::<PyResult<_>>()?;
        Ok((entry.serial, PyBytes::new(py, &entry.id), body, calls, condition))
    });
    let entries = entries.collect::<PyResult<_>>()?;
    let Handover { epoch, request, stride, relayed, refused_until, .. } = handed_over;
    Ok((epoch, request, token, stride, relayed, refused_until, entries))
}

fn queued_fields<'py>(
    py: Python<'py>,
    streams: &StreamTable,
    calls: VecDeque<Call<Waiting>>,
) -> PyResult<Vec<CallFields<'py>>> {
    let fields = calls.into_iter().map(|call| {
        let records = call.records.labelled().map(|each| record_fields(py, streams, each));
        let records = records.collect::<PyResult<_>>()?;
        let call_state = call.caller.released();
        Ok((records, call.deadline, call_state.future(py)?.clone(), call_state.began))
    });
    fields.collect()
}
