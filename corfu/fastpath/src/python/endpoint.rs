//! The endpoint and its socket, for `corfu.runtime.driver` and `corfu.runtime.udp`.

use std::sync::{Mutex, MutexGuard};

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList};
use pyo3::{PyTraverseError, PyVisit};

use super::cipher::Sealer;
use super::panics::caught;
use super::{address, entries};
use crate::link::data_messages::{BURST_BYTES_MAX, ENTRIES};
use crate::link::endpoint::{self, Rest};
use crate::link::frame::{Head, Request};
use crate::link::handler;
use crate::link::outbox::Datagram;
use crate::link::reassembly::Joiner;
use crate::link::socket;

/// What an endpoint may do by itself.
#[pyclass(frozen)]
pub struct PlainRole(Mutex<Box<dyn handler::PlainRole + Send>>);

impl PlainRole {
    /// Makes a role that Python can hold.
    pub fn new(role: impl handler::PlainRole + Send + 'static) -> Self {
        Self(Mutex::new(Box::new(role)))
    }

    fn locked(&self) -> MutexGuard<'_, Box<dyn handler::PlainRole + Send>> {
        self.0.lock().expect("a role that has not failed")
    }
}

/// A datagram and its address.
pub type Sent<'py> = (Bound<'py, PyBytes>, Bound<'py, PyAny>);

/// Returns datagrams for Python.
pub fn sent<'py>(py: Python<'py>, datagrams: &[Datagram]) -> PyResult<Vec<Sent<'py>>> {
    let whole = |each: &Datagram| PyBytes::new(py, &each.parts().concat());
    datagrams.iter().map(|each| Ok((whole(each), address::to_python(py, each.to)?))).collect()
}

/// See `corfu/fastpath/src/link/endpoint.rs`.
#[pyclass]
pub struct Endpoint {
    endpoint: endpoint::Endpoint,
    plain: Option<Py<PyAny>>,
    /// Called when what a socket was to send has left news at the seal.
    #[pyo3(set)]
    on_news: Option<Py<PyAny>>,
    /// Tells the seal the time when a socket sends.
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
        let joiner = Joiner::new(reassembly_bytes_max, reassembly_s_max);
        Self {
            endpoint: endpoint::Endpoint::new(cluster, datagram_bytes_max, joiner),
            plain: None,
            on_news: None,
            clock: None,
        }
    }

    #[setter]
    fn set_cluster(&mut self, cluster: [u8; 8]) {
        self.endpoint.cluster = Some(cluster);
        self.endpoint.outbox.cluster = cluster;
    }

    #[setter]
    fn set_seal(&mut self, seal: &Sealer) {
        self.endpoint.seal = Some(seal.0.clone());
    }

    /// Takes a datagram; `next` looks at it.
    fn arrived(slf: &Bound<'_, Self>, datagram: &[u8], sender: &Bound<'_, PyAny>) -> PyResult<()> {
        if let Some(sender) = address::from_python(sender)? {
            slf.borrow_mut().endpoint.arrived(datagram, sender);
        }
        Ok(())
    }

    /// Notes that an address has shown that it hears us, and until when that counts.
    fn proven(&mut self, address: &Bound<'_, PyAny>, until: f64, now: f64) -> PyResult<()> {
        if let Some(address) = address::from_python(address)? {
            self.endpoint.outbox.proven.put(address, until, now);
        }
        Ok(())
    }

    /// What may be done without Python: a role, None, or a function that returns one of these and is
    /// asked before each look.
    #[setter]
    fn set_plain(&mut self, plain: Option<Py<PyAny>>) {
        self.plain = plain;
    }

    /// Does all that has arrived: `left` takes what is not plain, frames or a message that was
    /// decoded, and says whether to go on. Returns whether Python has more to do than to let the answers leave; None if it was not to go on.
    ///
    /// With a `socket`, much that may leave does so before the commit: the next unit works meanwhile.
    #[pyo3(signature = (now, left, socket=None))]
    pub fn turn(
        slf: &Bound<'_, Self>,
        now: f64,
        left: &Bound<'_, PyAny>,
        socket: Option<&Bound<'_, Socket>>,
    ) -> PyResult<Option<bool>> {
        let mut touched = false;
        loop {
            let role = Self::role(slf)?;
            let Some(rest) = Self::rest(slf, role.as_ref(), now)? else {
                let is_much = slf.borrow().endpoint.outbox.size() > BURST_BYTES_MAX;
                if let Some(socket) = socket.filter(|_| is_much) {
                    Socket::send(socket, slf, &PyList::empty(slf.py()))?;
                }
                let news = role.map_or(Ok(false), |role| Self::end(slf, &role, now));
                return Ok(Some(news? || touched || slf.borrow().endpoint.has_news()));
            };
            touched = true;
            let message = Self::decoded(slf, &rest)?;
            let what = message.unwrap_or_else(|| PyBytes::new(slf.py(), &rest.frames()).into_any());
            let sender = address::to_python(slf.py(), rest.sender)?;
            if !left.call1((what, sender, now))?.is_truthy()? {
                return Ok(None);
            }
        }
    }

    /// Lets the role do what is plain; returns what comes next and is not, and who sent it.
    fn next<'py>(
        slf: &Bound<'py, Self>,
        role: Option<&Bound<'py, PlainRole>>,
        now: f64,
    ) -> PyResult<Option<Sent<'py>>> {
        let py = slf.py();
        Self::rest(slf, role, now)?
            .map(|rest| {
                Ok((PyBytes::new(py, &rest.frames()), address::to_python(py, rest.sender)?))
            })
            .transpose()
    }

    /// Lets an answer leave in one burst, however long: `wire` is what `corfu.codec.encode` made.
    /// False, and nothing is done: its receiver has not shown that it hears us.
    fn answer(
        &mut self,
        to: &Bound<'_, PyAny>,
        wire: (u8, Request, u64, u64, Vec<Bound<'_, PyBytes>>, usize),
        now: f64,
    ) -> PyResult<bool> {
        let (outbox, (kind, request, epoch, offset, parts, _)) = (&mut self.endpoint.outbox, wire);
        let Some(to) = address::from_python(to)?.filter(|to| outbox.proven.has(*to, now)) else {
            return Ok(false);
        };
        let parts: Vec<_> = parts.iter().map(|part| part.as_bytes()).collect();
        outbox.send(to, &Head { kind, request, epoch, offset, ..Head::default() }, &parts);
        Ok(true)
    }

    /// Lets the role begin a commit, if it may.
    fn commit(slf: &Bound<'_, Self>, role: &Bound<'_, PlainRole>, now: f64) -> PyResult<()> {
        Self::end(slf, role, now).map(drop)
    }

    /// Lets leave what the role held back and need not any more.
    fn release(slf: &Bound<'_, Self>, role: &Bound<'_, PlainRole>, now: f64) -> PyResult<()> {
        caught(|| {
            role.get().locked().release(now, &mut slf.borrow_mut().endpoint.outbox);
        })
    }

    /// Returns and forgets the datagrams that are to leave, not sealed yet.
    fn outgoing<'py>(slf: &Bound<'py, Self>) -> PyResult<Vec<Sent<'py>>> {
        let datagrams = slf.borrow_mut().endpoint.outbox.take();
        sent(slf.py(), &datagrams)
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.on_news)?;
        visit.call(&self.clock)?;
        visit.call(&self.plain)
    }

    /// Forgets what has arrived.
    fn forget(&mut self) {
        self.endpoint.forget();
    }

    /// Datagrams and bytes that arrived; frames and messages that Python has not seen; bodies that
    /// were given up; datagrams, bytes and frames that left, and frames that left again.
    fn counts(&self) -> (u64, u64, u64, u64, u64, u64, u64, u64, u64) {
        let (counted, sent) = (&self.endpoint.counters, &self.endpoint.outbox);
        (
            counted.datagrams,
            counted.bytes,
            counted.frames,
            counted.messages,
            self.endpoint.joiner.wrong + self.endpoint.joiner.evicted,
            sent.datagrams,
            sent.bytes,
            sent.frames,
            sent.again,
        )
    }
}

impl Endpoint {
    /// Returns and forgets the datagrams that are to leave, sealed if this process has a key.
    fn leaving(slf: &Bound<'_, Self>) -> PyResult<Vec<Datagram>> {
        let (py, datagrams) = (slf.py(), slf.borrow_mut().endpoint.outbox.take());
        let own = slf.borrow();
        let Some(seal) = own.endpoint.seal.as_ref().filter(|_| !datagrams.is_empty()) else {
            return Ok(datagrams);
        };
        let (Some(clock), Some(on_news)) = (&own.clock, &own.on_news) else {
            return Err(PyRuntimeError::new_err("a seal needs `clock` and `on_news`"));
        };
        let now = clock.call0(py)?.extract(py)?;
        let sealed = caught(|| seal.with(|seal| seal.seal(datagrams, now)))?;
        if own.endpoint.has_news() {
            let on_news = on_news.clone_ref(py);
            drop(own);
            on_news.call0(py)?;
        }
        Ok(sealed)
    }

    fn rest(
        slf: &Bound<'_, Self>,
        role: Option<&Bound<'_, PlainRole>>,
        now: f64,
    ) -> PyResult<Option<Rest>> {
        caught(|| {
            let endpoint = &mut slf.borrow_mut().endpoint;
            match role {
                Some(role) => {
                    let mut role = role.get().locked();
                    endpoint.next(Some(&mut **role), now)
                }
                None => endpoint.next(None, now),
            }
        })
    }

    /// Returns an answer to a Read, which is long and comes often; none: Python decodes the rest.
    fn decoded<'py>(slf: &Bound<'py, Self>, rest: &Rest) -> PyResult<Option<Bound<'py, PyAny>>> {
        let Some((head, body)) = rest.message().filter(|(head, _)| head.kind == ENTRIES) else {
            return Ok(None);
        };
        let message = entries::decode(slf.py(), &head, body)?;
        if message.is_some() {
            let counters = &mut slf.borrow_mut().endpoint.counters;
            counters.frames += 1;
            counters.messages += 1;
        }
        Ok(message)
    }

    /// Ends a commit that the role has begun, and lets it begin the next one.
    pub fn committed(slf: &Bound<'_, Self>, role: &Bound<'_, PlainRole>, now: f64) -> PyResult<()> {
        caught(|| role.get().locked().committed(now, &mut slf.borrow_mut().endpoint.outbox))?;
        match Self::role(slf)? {
            Some(plain) => Self::commit(slf, &plain, now),
            None => Ok(()),
        }
    }

    fn end(slf: &Bound<'_, Self>, role: &Bound<'_, PlainRole>, now: f64) -> PyResult<bool> {
        let committed = caught(|| {
            let mut role = role.get().locked();
            role.commit(now, &mut slf.borrow_mut().endpoint.outbox).map(|()| role.has_news())
        })?;
        Ok(committed?)
    }

    fn role<'py>(slf: &Bound<'py, Self>) -> PyResult<Option<Bound<'py, PlainRole>>> {
        let py = slf.py();
        let Some(plain) = slf.borrow().plain.as_ref().map(|plain| plain.clone_ref(py)) else {
            return Ok(None);
        };
        if let Ok(role) = plain.bind(py).cast::<PlainRole>() {
            return Ok(Some(role.clone()));
        }
        let role = plain.bind(py).call0()?;
        if role.is_none() { Ok(None) } else { Ok(Some(role.cast_into::<PlainRole>()?)) }
    }
}

/// See `corfu/fastpath/src/link/socket.rs`.
#[pyclass]
pub struct Socket {
    socket: socket::Socket,
    ipv6: bool,
    no_address: u64,
    closed: bool,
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

    /// Whether many datagrams may leave in one system call.
    #[getter]
    fn segments(&self) -> bool {
        self.socket.segments
    }

    /// Hands what has arrived to an endpoint, as much as a turn may take.
    fn receive(&mut self, endpoint: &Bound<'_, Endpoint>) -> PyResult<()> {
        caught(|| self.socket.receive(&mut endpoint.borrow_mut().endpoint))
    }

    /// Sends nothing any more: the descriptor may soon be another file's.
    fn close(&mut self) {
        self.closed = true;
    }

    /// Sends what an endpoint has to send, through its seal; then these datagrams as they are.
    pub fn send(
        slf: &Bound<'_, Self>,
        endpoint: &Bound<'_, Endpoint>,
        datagrams: &Bound<'_, PyList>,
    ) -> PyResult<()> {
        let mut outgoing = Endpoint::leaving(endpoint)?;
        let mut no_address = 0;
        let ipv6 = slf.borrow().ipv6;
        for each in datagrams {
            let (data, to): (Bound<'_, PyBytes>, Bound<'_, PyAny>) = each.extract()?;
            match address::from_python(&to)?.filter(|to| to.is_ipv6() == ipv6) {
                Some(to) => outgoing.push(Datagram::new(to, data.as_bytes().to_vec())),
                None => no_address += 1,
            }
        }
        caught(|| {
            let mut own = slf.borrow_mut();
            own.no_address += no_address;
            if !own.closed {
                own.socket.send(&outgoing);
            }
        })
    }

    /// The fields of `corfu.runtime.udp.UdpCounters`, in their order.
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

/// What an event loop calls whenever a socket has something: without Python, if all is plain.
#[pyclass(frozen)]
pub struct Readable {
    socket: Py<Socket>,
    endpoint: Py<Endpoint>,
    clock: Py<PyAny>,
    left: Py<PyAny>,
    looked: Py<PyAny>,
    failed: Py<PyAny>,
}

#[pymethods]
impl Readable {
    /// `clock` returns the time, `left` takes what is not plain and says whether to go on, `looked`
    /// is called if Python has more to do, and `failed` with what went wrong.
    #[new]
    fn new(
        socket: Py<Socket>,
        endpoint: Py<Endpoint>,
        clock: Py<PyAny>,
        left: Py<PyAny>,
        looked: Py<PyAny>,
        failed: Py<PyAny>,
    ) -> Self {
        Self { socket, endpoint, clock, left, looked, failed }
    }

    fn __call__(&self, py: Python<'_>) -> PyResult<()> {
        let done = self.read(py);
        done.or_else(|error| self.failed.bind(py).call1((error.into_value(py),)).map(drop))
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.endpoint)?;
        visit.call(&self.clock)?;
        visit.call(&self.left)?;
        visit.call(&self.looked)?;
        visit.call(&self.failed)
    }
}

impl Readable {
    fn read(&self, py: Python<'_>) -> PyResult<()> {
        let (socket, endpoint) = (self.socket.bind(py), self.endpoint.bind(py));
        socket.borrow_mut().receive(endpoint)?;
        let now = self.clock.call0(py)?.extract(py)?;
        let Some(has_news) = Endpoint::turn(endpoint, now, self.left.bind(py), Some(socket))?
        else {
            return Ok(());
        };
        // What is ready does not wait for Python.
        Socket::send(socket, endpoint, &PyList::empty(py))?;
        if has_news { self.looked.call0(py).map(drop) } else { Ok(()) }
    }
}
