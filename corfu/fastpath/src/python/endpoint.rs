//! Bindings of the endpoint and its socket, for `corfu.runtime.driver` and `direct_udp`.

use std::cell::Cell;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::{PyBytes, PyDict, PyList};
use pyo3::{PyTraverseError, PyVisit};

use super::cipher::DatagramCipher;
use super::panics::caught;
use super::range_stream::RangeStream;
use super::selection::EncodedReply;
use super::{address, entries};
use crate::data_path::ownership::Owner;
use crate::data_path::server::{DataPath, SharedHandler, locked};
use crate::link::data_messages::ENTRIES;
use crate::link::datagrams::Datagrams;
use crate::link::endpoint::{self, PARTS_MAX, Unhandled};
use crate::link::frame::{Head, Request};
use crate::link::handler;
use crate::link::outbox::LARGE_PART_BYTES;
use crate::link::peer::{LinkSettings, Peer};
use crate::link::reassembly::Reassembler;
use crate::link::socket;
use crate::link::transfers::TransferSettings;
use crate::shared::Pause;

/// A `corfu.codec.Encoded`.
type Wire = (u8, Request, u64, u64, Vec<PyBackedBytes>, usize);

fn split_wire((kind, request, epoch, offset, parts, _): Wire) -> (Head, Vec<Bytes>) {
    let head = Head { kind, request, epoch, offset, ..Head::default() };
    (head, parts.into_iter().map(Bytes::from_owner).collect())
}

/// An opaque fast-path handler, which Python passes to an `Endpoint`.
#[pyclass(frozen)]
pub struct FastPathHandler(SharedHandler);

impl FastPathHandler {
    /// Wraps a handler for Python.
    pub fn new(handler: impl handler::FastPathHandler + Send + 'static) -> Self {
        Self(Arc::new(Mutex::new(Box::new(handler))))
    }

    /// Returns the handler for use on another thread.
    pub fn shared(&self) -> SharedHandler {
        Arc::clone(&self.0)
    }

    fn locked(&self) -> MutexGuard<'_, Box<dyn handler::FastPathHandler + Send>> {
        self.0.lock().expect("the handler has not panicked")
    }
}

/// A datagram and its destination.
pub type OutgoingDatagram<'py> = (Bound<'py, PyBytes>, Bound<'py, PyAny>);

/// The request, sender and arrival time of a fragment, and whether it belongs to a transfer.
type ReplyFragment<'py> = (Request, Bound<'py, PyAny>, f64, bool);

/// Converts datagrams to Python.
pub fn sent<'py>(py: Python<'py>, datagrams: &[Datagrams]) -> PyResult<Vec<OutgoingDatagram<'py>>> {
    let mut all = Vec::new();
    for each in datagrams {
        let to = address::to_python(py, each.to)?;
        all.extend(each.split().iter().map(|data| (PyBytes::new(py, data), to.clone())));
    }
    Ok(all)
}

/// The fast path of one socket; see `corfu/fastpath/src/link/endpoint.rs`.
#[pyclass]
pub struct Endpoint {
    /// A call that may run Python code with this lock held borrows the object mutably, so that a
    /// reentry raises an error.
    link: Arc<Mutex<endpoint::Endpoint>>,
    data_path: Option<Arc<DataPath>>,
    pause: Option<Pause>,
    selector: Option<Py<PyAny>>,
    /// The attached stream, which gets the replies to its Reads.
    #[pyo3(get)]
    stream: Option<Py<RangeStream>>,
    /// Called when encrypting outgoing datagrams has produced cipher events.
    #[pyo3(set)]
    on_events: Option<Py<PyAny>>,
    /// Called with the time at which `tick_transfers` is due, after a send that has changed it.
    #[pyo3(set)]
    on_deadline: Option<Py<PyAny>>,
    /// Returns the time, which the cipher and the transfers need when a socket sends.
    #[pyo3(set)]
    clock: Option<Py<PyAny>>,
}

#[pymethods]
impl Endpoint {
    #[new]
    #[pyo3(signature = (cluster, *, datagram_bytes_max, reassembly_bytes_max, reassembly_s_max))]
    fn new(
        cluster: Option<[u8; 8]>,
        datagram_bytes_max: usize,
        reassembly_bytes_max: usize,
        reassembly_s_max: f64,
    ) -> Self {
        let reassembler = Reassembler::new(reassembly_bytes_max, reassembly_s_max);
        let link = endpoint::Endpoint::new(cluster, datagram_bytes_max, reassembler);
        Self {
            link: Arc::new(Mutex::new(link)),
            data_path: None,
            pause: None,
            selector: None,
            stream: None,
            on_events: None,
            on_deadline: None,
            clock: None,
        }
    }

    #[setter]
    fn set_cluster(&mut self, cluster: [u8; 8]) {
        let mut link = self.locked();
        (link.cluster, link.outbox.cluster) = (Some(cluster), cluster);
    }

    #[setter]
    fn set_cipher(&mut self, cipher: &DatagramCipher) {
        self.locked().cipher = Some(cipher.0.clone());
    }

    /// Queues a received datagram for `process` or `next`.
    fn receive(slf: &Bound<'_, Self>, datagram: &[u8], sender: &Bound<'_, PyAny>) -> PyResult<()> {
        if let Some(sender) = address::from_python(sender)? {
            slf.borrow().locked().receive(datagram, sender);
        }
        Ok(())
    }

    /// Records that an address has proved that it receives our datagrams, valid until `until`.
    fn proven(&mut self, address: &Bound<'_, PyAny>, until: f64, now: f64) -> PyResult<()> {
        if let Some(address) = address::from_python(address)? {
            self.locked().outbox.proven.put(address, until, now);
        }
        Ok(())
    }

    /// Sets the reply route of a client behind NAT, or removes it.
    fn set_reply_route(
        &mut self,
        client: [u8; 16],
        address: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<()> {
        let address = address.map(address::from_python).transpose()?.flatten();
        self.locked().outbox.reply_routes.set(client, address);
        Ok(())
    }

    /// Sets the size above which a datagram is large.
    fn set_base_size(&mut self, size: usize) {
        self.locked().outbox.sizes.base = size;
    }

    /// Sets the size of datagrams to a peer, or with None restores the configured size.
    fn set_path_size(
        &mut self,
        py: Python<'_>,
        address: &Bound<'_, PyAny>,
        size: Option<usize>,
    ) -> PyResult<()> {
        let Some(address) = address::from_python(address)? else { return Ok(()) };
        let now = self.now(py)?;
        caught(|| self.locked().outbox.set_path_size(address, size, now))
    }

    /// See `ReceiveBuffers.on_change` in `corfu/link/receive_buffers.py`.
    fn set_receive_buffer(
        &mut self,
        address: Option<&Bound<'_, PyAny>>,
        size: Option<usize>,
    ) -> PyResult<()> {
        let to = address.map(address::from_python).transpose()?;
        if to != Some(None) {
            self.locked().outbox.transfers.receive_buffers.set(to.flatten(), size);
        }
        Ok(())
    }

    /// True if `take_large_sent` would return anything.
    #[getter]
    fn has_large_sent(&self) -> bool {
        !self.locked().outbox.sizes.large_sent.is_empty()
    }

    /// Returns and forgets the size and prefix of the largest large datagram to each peer.
    fn take_large_sent<'py>(slf: &Bound<'py, Self>) -> PyResult<Bound<'py, PyDict>> {
        let py = slf.py();
        let sent = std::mem::take(&mut slf.borrow().locked().outbox.sizes.large_sent);
        let found = PyDict::new(py);
        for (to, (size, prefix)) in sent {
            found.set_item(address::to_python(py, to)?, (size, PyBytes::new(py, &prefix)))?;
        }
        Ok(found)
    }

    /// Sets the handler. It may also be None, or a function that returns a handler or None and is
    /// called each time that processing starts or resumes.
    #[setter]
    fn set_handler(&mut self, selector: Option<Py<PyAny>>) {
        self.selector = selector;
    }

    /// Processes all queued datagrams. `fallback` gets what the handler declines, as frames or a
    /// decoded message, and returns whether to continue.
    ///
    /// While a data-path thread runs, only `fallback` is called, with what that thread has declined.
    ///
    /// Returns true if Python has more to do than send the replies, and None if `fallback` stopped
    /// the processing. With a `socket`, a large outbox is sent before the commit starts, so that
    /// the next unit can work in parallel.
    #[pyo3(signature = (now, fallback, socket=None))]
    pub fn process(
        slf: &Bound<'_, Self>,
        now: f64,
        fallback: &Bound<'_, PyAny>,
        socket: Option<&Bound<'_, Socket>>,
    ) -> PyResult<Option<bool>> {
        let py = slf.py();
        let (mut touched, mut reply) = (false, None::<entries::Entries>);
        let (mut parts, mut expects_more) = (0, false);
        let now = Cell::new(now);
        let deliver = |item: Bound<'_, PyAny>, sender| {
            fallback.call1((item, address::to_python(py, sender)?, now.get()))?.is_truthy()
        };
        let deliver_reply = |reply: Option<entries::Entries>| match reply {
            Some(reply) => {
                let sender = reply.sender;
                deliver(reply.into_message(py)?, sender)
            }
            None => Ok(true),
        };
        let mut handler = Self::handler(slf)?;
        // A running thread signals later messages again. Handling them now could starve the timers.
        let mut declined_left = slf.borrow().locked().declined.len();
        loop {
            if touched {
                handler = Self::handler(slf)?;
            }
            let is_owner = slf.borrow().is_owner();
            let is_due = is_owner || declined_left > 0;
            let mut unhandled =
                if is_due { slf.borrow().locked().declined.pop_front() } else { None };
            if unhandled.is_some() {
                declined_left = declined_left.saturating_sub(1);
                // It may have arrived during this call.
                now.set(slf.borrow().now(py)?);
            } else if is_owner {
                unhandled = Self::next_unhandled(slf, handler.as_ref(), now.get())?;
            } else {
                // The callback of the thread's events always ends with Python's follow-up work.
                return Ok(deliver_reply(reply)?.then_some(false));
            }
            let Some(unhandled) = unhandled else {
                if std::mem::take(&mut slf.borrow().locked().expects_fragments) {
                    parts += 1;
                    expects_more = parts < PARTS_MAX;
                }
                if let Some(socket) = socket.filter(|_| std::mem::take(&mut expects_more)) {
                    if !slf.borrow().is_server() && slf.borrow().locked().has_small_buffer() {
                        // The sender waits for acks or Reads, and can work while the rest is received.
                        Socket::send(socket, slf, &PyList::empty(py))?;
                    }
                    let (mut socket, own) = (socket.borrow_mut(), slf.borrow());
                    if !socket.closed && socket.socket.receive_next(&mut own.locked()) {
                        // No message is handled at a time before its arrival.
                        now.set(own.now(py)?);
                        continue;
                    }
                }
                if reply.is_some() {
                    if deliver_reply(reply.take())? {
                        continue;
                    }
                    return Ok(None);
                }
                let is_large = slf.borrow().locked().outbox.is_large();
                if let Some(socket) = socket.filter(|_| is_large) {
                    Socket::send(socket, slf, &PyList::empty(slf.py()))?;
                }
                let needs_python = handler
                    .map_or(Ok(false), |handler| Self::begin_commit(slf, &handler, now.get()));
                return Ok(Some(
                    needs_python? || touched || slf.borrow().locked().has_cipher_events(),
                ));
            };
            let mut decoded = Self::decoded(slf, &unhandled)?;
            let size = unhandled.head.map_or(0, |head| head.total as usize);
            parts += 1;
            expects_more = decoded.is_some() && size >= LARGE_PART_BYTES && parts < PARTS_MAX;
            if Self::pass_to_stream(slf, &mut decoded)? {
                continue;
            }
            touched = true;
            let continues = match (decoded, &mut reply) {
                (Some(next), Some(first)) => {
                    deliver_reply(first.extend(next).map(|next| std::mem::replace(first, next)))?
                }
                (Some(first), None) => {
                    reply = Some(first);
                    true
                }
                (None, _) => {
                    let frames = PyBytes::new(py, &unhandled.frames()).into_any();
                    deliver_reply(reply.take())? && deliver(frames, unhandled.sender)?
                }
            };
            if !continues {
                return Ok(None);
            }
        }
    }

    /// Dispatches messages to `handler` until one needs Python. Returns its frames and sender.
    fn next<'py>(
        slf: &Bound<'py, Self>,
        handler: Option<&Bound<'py, FastPathHandler>>,
        now: f64,
    ) -> PyResult<Option<OutgoingDatagram<'py>>> {
        let py = slf.py();
        Self::next_unhandled(slf, handler, now)?
            .map(|unhandled| {
                Ok((
                    PyBytes::new(py, &unhandled.frames()),
                    address::to_python(py, unhandled.sender)?,
                ))
            })
            .transpose()
    }

    /// Queues a short request. `wire` is the result of `corfu.codec.encode`. Returns false, without
    /// queueing, if the address is not numeric.
    fn send_request(&mut self, to: &Bound<'_, PyAny>, wire: Wire) -> PyResult<bool> {
        let Some(to) = address::from_python(to)? else { return Ok(false) };
        let (head, parts) = split_wire(wire);
        self.locked().outbox.send_pieces(to, &head, &parts.iter().collect::<Vec<_>>());
        Ok(true)
    }

    /// Queues a reply. `wire` is the result of `corfu.codec.encode`. Returns false, without
    /// queueing, if the address is not proven.
    fn send_reply(&mut self, to: &Bound<'_, PyAny>, wire: Wire, now: f64) -> PyResult<bool> {
        let outbox = &mut self.locked().outbox;
        let Some(to) = address::from_python(to)?.filter(|to| outbox.proven.has(*to, now)) else {
            return Ok(false);
        };
        let (head, parts) = split_wire(wire);
        outbox.send_pieces(to, &head, &parts.iter().collect::<Vec<_>>());
        Ok(true)
    }

    /// Attaches a stream and queues its Reads that are due. None detaches it.
    fn run_stream(&mut self, stream: Option<Bound<'_, RangeStream>>) -> PyResult<()> {
        self.stream = stream.clone().map(Bound::unbind);
        stream.map_or(Ok(()), |stream| stream.borrow_mut().send_reads(&mut self.locked().outbox))
    }

    /// Enables transfers, with a `corfu.config.LinkSettings` and the first attempt number.
    fn enable_transfers(
        &mut self,
        settings: &Bound<'_, PyAny>,
        reply_kinds: Vec<u8>,
        attempt: u8,
    ) -> PyResult<()> {
        let transfers = &mut self.locked().outbox.transfers;
        transfers.attempt = attempt;
        transfers.settings = TransferSettings {
            link: LinkSettings {
                retransmit_s_initial: settings.getattr("retransmit_s_initial")?.extract()?,
                retransmit_s_min: settings.getattr("retransmit_s_min")?.extract()?,
                retransmit_s_max: settings.getattr("retransmit_s_max")?.extract()?,
                window_bytes_initial: settings.getattr("window_bytes_initial")?.extract()?,
                window_bytes_min: settings.getattr("window_bytes_min")?.extract()?,
                window_bytes_max: settings.getattr("window_bytes_max")?.extract()?,
            },
            s_max: settings.getattr("transfer_s_max")?.extract()?,
            bytes_max: settings.getattr("transfers_bytes_max")?.extract()?,
            reply_kinds,
        };
        Ok(())
    }

    /// Starts a transfer. With `budget_s` it is a request, whose end `tick_transfers` reports.
    /// Returns false, without starting it, if the address is not numeric.
    fn transfer(
        &mut self,
        to: &Bound<'_, PyAny>,
        wire: Wire,
        budget_s: Option<f64>,
        now: f64,
    ) -> PyResult<bool> {
        let Some(to) = address::from_python(to)? else { return Ok(false) };
        let ((head, parts), outbox) = (split_wire(wire), &mut self.locked().outbox);
        caught(|| {
            let message = outbox.fragment(to, &head, parts.iter().map(Into::into));
            match budget_s {
                Some(budget_s) => outbox.transfers.put_request(message, budget_s, now),
                None => outbox.transfers.put(message),
            }
            true
        })
    }

    /// Stops the transfer of a request.
    fn cancel_transfer(&mut self, request: Request) -> PyResult<()> {
        caught(|| self.locked().outbox.transfers.cancel(request))
    }

    /// Runs the timers of the transfers. Returns the requests whose transfer has ended, each with
    /// its duration, or with None if it has expired.
    fn tick_transfers(&mut self, now: f64) -> PyResult<Vec<(Request, Option<f64>)>> {
        let outbox = &mut self.locked().outbox;
        caught(|| outbox.transfers.tick(now, &mut outbox.queue))
    }

    /// Returns the congestion window of the transfers to a peer, or None if it has had none.
    fn transfer_window(&self, to: &Bound<'_, PyAny>) -> PyResult<Option<usize>> {
        self.of_transfer_peer(to, |peer| Some(peer.window()))
    }

    /// Returns the smoothed round-trip time of the transfers to a peer, or None without a sample.
    fn transfer_round_trip(&self, to: &Bound<'_, PyAny>) -> PyResult<Option<f64>> {
        self.of_transfer_peer(to, Peer::round_trip_s)
    }

    /// Returns and forgets the latest fragment of a burst and of a transfer in each peer's replies.
    fn take_reply_progress<'py>(slf: &Bound<'py, Self>) -> PyResult<Vec<ReplyFragment<'py>>> {
        let progress = std::mem::take(&mut slf.borrow().locked().reply_progress);
        progress
            .into_iter()
            .map(|((sender, is_transfer), (request, at))| {
                Ok((request, address::to_python(slf.py(), sender)?, at, is_transfer))
            })
            .collect()
    }

    /// Queues all parts of a reply. Returns false, without queueing, if the address is not proven.
    fn send_parts(
        &mut self,
        to: &Bound<'_, PyAny>,
        reply: &EncodedReply,
        now: f64,
    ) -> PyResult<bool> {
        let outbox = &mut self.locked().outbox;
        let Some(to) = address::from_python(to)?.filter(|to| outbox.proven.has(*to, now)) else {
            return Ok(false);
        };
        for part in &reply.parts {
            part.send(to, (reply.read.request, reply.read.epoch), reply.trim_mark, outbox);
        }
        Ok(true)
    }

    /// Lets the handler start a commit, if it can.
    fn commit(
        slf: &Bound<'_, Self>,
        handler: &Bound<'_, FastPathHandler>,
        now: f64,
    ) -> PyResult<()> {
        Self::begin_commit(slf, handler, now).map(drop)
    }

    /// Queues the handler's deferred messages that are now ready.
    fn release(
        slf: &Bound<'_, Self>,
        handler: &Bound<'_, FastPathHandler>,
        now: f64,
    ) -> PyResult<()> {
        Self::pause(slf);
        caught(|| {
            handler.get().locked().release(now, &mut slf.borrow_mut().locked().outbox);
        })
    }

    /// Removes and returns the outgoing datagrams, not yet encrypted.
    fn outgoing<'py>(slf: &Bound<'py, Self>) -> PyResult<Vec<OutgoingDatagram<'py>>> {
        let mut datagrams = Self::take(slf)?;
        while slf.borrow().locked().has_more_to_send() {
            datagrams.append(&mut Self::take(slf)?);
        }
        Self::report_deadline(slf)?;
        sent(slf.py(), &datagrams)
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.on_events)?;
        visit.call(&self.on_deadline)?;
        visit.call(&self.clock)?;
        visit.call(&self.stream)?;
        visit.call(&self.selector)
    }

    /// Discards all received datagrams.
    fn clear(&mut self) {
        self.locked().clear();
    }

    /// Returns the counters: datagrams and bytes received; frames and messages consumed without
    /// Python; reassembly drops; datagrams, bytes and frames sent; frames retransmitted; probes;
    /// abandoned transfers.
    fn counts(&self) -> [u64; 11] {
        let link = self.locked();
        let (counted, sent) = (&link.counters, &link.outbox);
        [
            counted.datagrams,
            counted.bytes,
            counted.frames,
            counted.messages,
            link.reassembler.inconsistent + link.reassembler.evicted,
            sent.datagrams,
            sent.bytes,
            sent.queue.frames,
            sent.queue.retransmits,
            sent.transfers.probes,
            sent.transfers.abandoned,
        ]
    }
}

impl Endpoint {
    /// Returns the endpoint for use on another thread.
    pub fn link(&self) -> Arc<Mutex<endpoint::Endpoint>> {
        Arc::clone(&self.link)
    }

    /// Makes this endpoint leave the socket and the handler to a data-path thread while that runs.
    /// Without a `data_path`, as in a blocking log, each read of the socket pauses the other thread.
    pub fn share_with_thread(&mut self, data_path: Option<Arc<DataPath>>, pause: Pause) {
        if let Some(cipher) = &self.locked().cipher {
            cipher.share_with_thread(None);
        }
        (self.data_path, self.pause) = (data_path, Some(pause));
    }

    fn locked(&self) -> MutexGuard<'_, endpoint::Endpoint> {
        locked(&self.link)
    }

    fn is_server(&self) -> bool {
        self.data_path.is_some()
    }

    fn is_owner(&self) -> bool {
        self.data_path.as_ref().is_none_or(|data_path| data_path.owner() == Owner::EventLoop)
    }

    fn is_thread_wanted(&self) -> bool {
        self.is_owner() && self.data_path.as_ref().is_some_and(|it| it.is_wanted())
    }

    /// Must precede a call of the handler, since a step of the data path needs the endpoint's lock.
    fn pause(slf: &Bound<'_, Self>) {
        let pause = slf.borrow().pause.clone();
        if let Some(pause) = pause {
            pause();
        }
    }

    fn of_transfer_peer<T>(
        &self,
        to: &Bound<'_, PyAny>,
        read: impl FnOnce(&Peer) -> Option<T>,
    ) -> PyResult<Option<T>> {
        let to = address::from_python(to)?;
        Ok(to.and_then(|to| self.locked().outbox.transfers.peer(to).and_then(read)))
    }

    fn now(&self, py: Python<'_>) -> PyResult<f64> {
        let missing = || PyRuntimeError::new_err("the endpoint needs a `clock`");
        self.clock.as_ref().ok_or_else(missing)?.call0(py)?.extract(py)
    }

    /// Removes and returns the next outgoing datagrams. Only transfers need the clock.
    fn take(slf: &Bound<'_, Self>) -> PyResult<Vec<Datagrams>> {
        if !slf.borrow().locked().has_more_to_send() {
            return Ok(slf.borrow().locked().outbox.take());
        }
        let now = slf.borrow().now(slf.py())?;
        caught(|| slf.borrow().locked().take(now))
    }

    fn report_deadline(slf: &Bound<'_, Self>) -> PyResult<()> {
        let Some(deadline) = slf.borrow().locked().outbox.transfers.take_deadline() else {
            return Ok(());
        };
        let on_deadline = slf.borrow().on_deadline.as_ref().map(|it| it.clone_ref(slf.py()));
        let missing = || PyRuntimeError::new_err("the endpoint needs `on_deadline`");
        on_deadline.ok_or_else(missing)?.call1(slf.py(), (deadline,)).map(drop)
    }

    /// Removes and returns the next outgoing datagrams, encrypted if this process has a key.
    fn take_encrypted(slf: &Bound<'_, Self>) -> PyResult<Vec<Datagrams>> {
        let (py, own) = (slf.py(), slf.borrow());
        if own.locked().cipher.is_none() {
            return Self::take(slf);
        }
        let now = own.now(py)?;
        let encrypted = caught(|| own.locked().take_encrypted(now))?;
        if !encrypted.is_empty() && own.locked().has_cipher_events() {
            let missing = || PyRuntimeError::new_err("the endpoint needs `on_events`");
            let on_events = own.on_events.as_ref().ok_or_else(missing)?.clone_ref(py);
            drop(own);
            on_events.call0(py)?;
        }
        Ok(encrypted)
    }

    fn next_unhandled(
        slf: &Bound<'_, Self>,
        handler: Option<&Bound<'_, FastPathHandler>>,
        now: f64,
    ) -> PyResult<Option<Unhandled>> {
        caught(|| {
            let own = slf.borrow_mut();
            let mut endpoint = own.locked();
            match handler {
                Some(handler) => {
                    let mut handler = handler.get().locked();
                    endpoint.next(Some(&mut **handler), now)
                }
                None => endpoint.next(None, now),
            }
        })
    }

    /// Decodes an `Entries` message, which is large and frequent. Returns None for anything else,
    /// which Python decodes.
    fn decoded(slf: &Bound<'_, Self>, unhandled: &Unhandled) -> PyResult<Option<entries::Entries>> {
        let Some((head, body)) = unhandled.message().filter(|(head, _)| head.kind == ENTRIES)
        else {
            return Ok(None);
        };
        let message = entries::decode(
            slf.py(),
            head,
            &body,
            unhandled.sender,
            unhandled.has_verified_entries,
        )?;
        if message.is_some() {
            let own = slf.borrow();
            let counters = &mut own.locked().counters;
            counters.frames += 1;
            counters.messages += 1;
        }
        Ok(message)
    }

    /// Takes a reply if it belongs to the attached stream, and returns true if so.
    fn pass_to_stream(
        slf: &Bound<'_, Self>,
        reply: &mut Option<entries::Entries>,
    ) -> PyResult<bool> {
        let Some(stream) = slf.borrow().stream.as_ref().map(|it| it.bind(slf.py()).clone()) else {
            return Ok(false);
        };
        let Some(reply) = reply.take_if(|reply| stream.borrow().awaits(reply)) else {
            return Ok(false);
        };
        let on_ready =
            stream.borrow_mut().on_reply(reply, &mut slf.borrow_mut().locked().outbox)?;
        if let Some(on_ready) = on_ready {
            on_ready.call0(slf.py())?;
        }
        Ok(true)
    }

    /// Completes the handler's commit, and lets the active handler start the next one.
    pub fn committed(
        slf: &Bound<'_, Self>,
        handler: &Bound<'_, FastPathHandler>,
        now: f64,
    ) -> PyResult<()> {
        Self::pause(slf);
        caught(|| handler.get().locked().committed(now, &mut slf.borrow_mut().locked().outbox))?;
        match Self::handler(slf)? {
            Some(selector) => Self::commit(slf, &selector, now),
            None => Ok(()),
        }
    }

    fn begin_commit(
        slf: &Bound<'_, Self>,
        handler: &Bound<'_, FastPathHandler>,
        now: f64,
    ) -> PyResult<bool> {
        Self::pause(slf);
        let committed = caught(|| {
            let mut handler = handler.get().locked();
            handler
                .commit(now, &mut slf.borrow_mut().locked().outbox)
                .map(|()| handler.needs_python())
        })?;
        let needs_python = committed?;
        if needs_python {
            slf.borrow().locked().end_streak();
        }
        Ok(needs_python)
    }

    fn handler<'py>(slf: &Bound<'py, Self>) -> PyResult<Option<Bound<'py, FastPathHandler>>> {
        let py = slf.py();
        let Some(selector) = slf.borrow().selector.as_ref().map(|selector| selector.clone_ref(py))
        else {
            return Ok(None);
        };
        if let Ok(handler) = selector.bind(py).cast::<FastPathHandler>() {
            return Ok(Some(handler.clone()));
        }
        let handler = selector.bind(py).call0()?;
        if handler.is_none() { Ok(None) } else { Ok(Some(handler.cast_into::<FastPathHandler>()?)) }
    }
}

/// Batched system calls on a UDP socket; see `corfu/fastpath/src/link/socket.rs`.
#[pyclass]
pub struct Socket {
    socket: socket::Socket,
    ipv6: bool,
    no_address: u64,
    closed: bool,
}

impl Socket {
    /// See `socket::Socket::for_another_thread`.
    pub fn for_another_thread(&self) -> socket::Socket {
        self.socket.for_another_thread()
    }
}

#[pymethods]
impl Socket {
    #[new]
    fn new(descriptor: i32, segments: bool, ipv6: bool) -> Self {
        Self {
            socket: socket::Socket::new(descriptor, segments),
            ipv6,
            no_address: 0,
            closed: false,
        }
    }

    /// True if several datagrams may be sent in one system call.
    #[getter]
    fn segments(&self) -> bool {
        self.socket.segments
    }

    /// Resumes or suspends segmentation for a peer.
    fn set_segmentation(&mut self, to: &Bound<'_, PyAny>, is_enabled: bool) -> PyResult<()> {
        if let Some(to) = address::from_python(to)? {
            self.socket.suspended.with(|suspended| {
                if is_enabled { suspended.remove(&to) } else { suspended.insert(to) }
            });
        }
        Ok(())
    }

    /// Receives pending datagrams into an endpoint, up to the limits of one call.
    fn receive(&mut self, endpoint: &Bound<'_, Endpoint>) -> PyResult<()> {
        let endpoint = endpoint.borrow();
        caught(|| {
            self.socket.receive(&mut endpoint.locked());
            if endpoint.is_server() {
                self.socket.empty_small_buffer(&mut endpoint.locked());
            }
        })
    }

    /// Stops all sending, because the descriptor may soon be reused for another file.
    fn close(&mut self) {
        self.closed = true;
    }

    /// Sends the endpoint's outbox through its cipher, and then `datagrams` unchanged.
    pub fn send(
        slf: &Bound<'_, Self>,
        endpoint: &Bound<'_, Endpoint>,
        datagrams: &Bound<'_, PyList>,
    ) -> PyResult<()> {
        let mut outgoing = Endpoint::take_encrypted(endpoint)?;
        let mut no_address = 0;
        let ipv6 = slf.borrow().ipv6;
        for each in datagrams {
            let (data, to): (Bound<'_, PyBytes>, Bound<'_, PyAny>) = each.extract()?;
            match address::from_python(&to)?.filter(|to| to.is_ipv6() == ipv6) {
                Some(to) => outgoing.push(Datagrams::new(to, data.as_bytes().to_vec())),
                None => no_address += 1,
            }
        }
        slf.borrow_mut().no_address += no_address;
        while !slf.borrow().closed {
            caught(move || slf.borrow_mut().socket.send(&outgoing))?;
            if !endpoint.borrow().locked().has_more_to_send() {
                return Endpoint::report_deadline(endpoint);
            }
            outgoing = Endpoint::take_encrypted(endpoint)?;
        }
        Ok(())
    }

    /// The fields of `corfu.runtime.sockets.UdpCounters`, in their order.
    fn counts(&self) -> (u64, u64, u64, u64, u64, u64, u64, u64) {
        let counted = &self.socket.counters;
        (
            counted.sent,
            counted.calls,
            counted.received,
            counted.errors_in,
            counted.errors_out,
            counted.oversize,
            self.no_address,
            counted.blocked,
        )
    }
}

/// The event loop callback for a readable socket. It runs no Python code if the handler accepts
/// every message.
#[pyclass(frozen)]
pub struct ReadCallback {
    socket: Py<Socket>,
    endpoint: Py<Endpoint>,
    clock: Py<PyAny>,
    fallback: Py<PyAny>,
    on_processed: Py<PyAny>,
    failed: Py<PyAny>,
}

#[pymethods]
impl ReadCallback {
    /// `clock` returns the time, and `fallback` is as in `Endpoint.process`. `on_processed` is
    /// called if Python has follow-up work, and `failed` is called with any error.
    #[new]
    fn new(
        socket: Py<Socket>,
        endpoint: Py<Endpoint>,
        clock: Py<PyAny>,
        fallback: Py<PyAny>,
        on_processed: Py<PyAny>,
        failed: Py<PyAny>,
    ) -> Self {
        Self { socket, endpoint, clock, fallback, on_processed, failed }
    }

    fn __call__(&self, py: Python<'_>) -> PyResult<()> {
        let done = self.read(py);
        done.or_else(|error| self.failed.bind(py).call1((error.into_value(py),)).map(drop))
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.endpoint)?;
        visit.call(&self.clock)?;
        visit.call(&self.fallback)?;
        visit.call(&self.on_processed)?;
        visit.call(&self.failed)
    }
}

impl ReadCallback {
    fn read(&self, py: Python<'_>) -> PyResult<()> {
        let (socket, endpoint) = (self.socket.bind(py), self.endpoint.bind(py));
        if endpoint.borrow().data_path.is_none() {
            Endpoint::pause(endpoint);
        }
        if endpoint.borrow().is_owner() {
            socket.borrow_mut().receive(endpoint)?;
        }
        let now = self.clock.call0(py)?.extract(py)?;
        let Some(needs_python) =
            Endpoint::process(endpoint, now, self.fallback.bind(py), Some(socket))?
        else {
            return Ok(());
        };
        // Send the replies before running Python's follow-up work.
        Socket::send(socket, endpoint, &PyList::empty(py))?;
        let is_due = needs_python || endpoint.borrow().is_thread_wanted();
        if is_due { self.on_processed.call0(py).map(drop) } else { Ok(()) }
    }
}
