//! Bindings of a blocking log's data path, for `corfu.sync.appender`.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use pyo3::prelude::*;
use pyo3::types::PyBool;
use pyo3::{PyTraverseError, PyVisit};

use super::{Appender, Client, labelled, one_record, thread};
use crate::client::packing::{Call, EntrySize};
use crate::client::relay::SMALL_ENTRY_BYTES_MAX;
use crate::data_path::caller::{self, Outcome, WAIT_S_MAX};
use crate::data_path::ownership::Owner;
use crate::data_path::server::locked;
use crate::python::clock::loop_time;
use crate::python::data_path::recording;
use crate::python::endpoint::{Endpoint, Socket};
use crate::python::function_calls::may_be_in_function;
use crate::python::labels::{OptionalArg, headers_of};
use crate::python::submitted::{CallState, Waiting};
use crate::python::tuples::position;
use crate::shared::Pause;

/// An unfinished call, and the object through which its caller expects the result.
type Unfinished = (Arc<CallState>, Arc<Py<PyAny>>);

/// The mailbox and future of an unfinished call, and since when the event loop should have had it.
type UnfinishedFields<'py> = (Py<PyAny>, Bound<'py, PyAny>, f64);

type Path = caller::CallerPath<Waiting, Unfinished>;

/// See `corfu/fastpath/src/data_path/caller.rs`. Only `append` is for the program's threads.
#[pyclass(frozen)]
pub struct CallerPath {
    client: Py<Client>,
    /// None once closed, which frees its descriptors.
    path: Mutex<Option<Arc<Path>>>,
    /// The first error of a step.
    failure: Arc<Mutex<Option<PyErr>>>,
    is_wanted: AtomicBool,
}

#[pymethods]
impl CallerPath {
    /// Creates the data path of a client, in the event loop's thread.
    #[new]
    fn new(socket: &Socket, endpoint: &mut Endpoint, client: Py<Client>) -> PyResult<Self> {
        let (failure, appender) = (Arc::default(), &client.get().appender);
        let (socket, guard) = (socket.for_another_thread(), recording(Arc::clone(&failure)));
        let path =
            Arc::new(Path::new(socket, endpoint.link(), appender.clone(), loop_time, guard)?);
        let (weak, loop_thread) = (Arc::downgrade(&path), thread());
        let pause: Pause = Arc::new(move || {
            // Other threads use the client only in steps, or to read its statistics.
            if thread() == loop_thread
                && let Some(path) = weak.upgrade()
            {
                path.pause();
            }
        });
        appender.share_with_thread(Some(&pause));
        endpoint.share_with_thread(None, pause);
        Ok(Self { client, path: Mutex::new(Some(path)), failure, is_wanted: false.into() })
    }

    /// Appends a record in the calling thread, and returns its position.
    ///
    /// Returns False if nothing was done. Returns True if the event loop continues the append, for
    /// which `take` returns `mailbox`. It runs no signal handler, so Ctrl-C interrupts no step.
    #[allow(clippy::too_many_arguments)]
    fn append<'py>(
        &self,
        mailbox: Py<PyAny>,
        timestamp_us: u64,
        stream: OptionalArg<'_, 'py>,
        data: &Bound<'py, PyAny>,
        key: OptionalArg<'_, 'py>,
        headers: OptionalArg<'_, 'py>,
        time: OptionalArg<'_, 'py>,
        timeout: OptionalArg<'_, 'py>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let (py, client) = (data.py(), self.client.get());
        let flag = |value| Ok(PyBool::new(py, value).to_owned().into_any());
        let (Some(path), Some(headers), Some(timeout_s)) =
            (self.path(), headers_of(headers), client.timeout_s(timeout))
        else {
            return flag(false);
        };
        let number = stream.map_or(Ok(0), |name| client.streams.number(name))?;
        let (Some((record, label)), Some(found)) =
            (labelled(number, data, key, &headers, time), client.streams.lookup(py)(number))
        else {
            return flag(false);
        };
        let label = stream.map(|_| &label);
        let bytes_max = client.bytes_target.min(SMALL_ENTRY_BYTES_MAX);
        let is_valid = stream.is_some() || !data.is_none();
        let is_small = EntrySize::default().with(record, label).fits(bytes_max);
        if !(is_valid && is_small) || client.is_forked() || may_be_in_function(py)? {
            return flag(false);
        }
        if path.owner() == Owner::EventLoop {
            // Releasing the GIL for nothing would slow down the threads that share the log.
            self.is_wanted.store(true, Relaxed);
            return flag(false);
        }

        let (now, mailbox) = (loop_time(), Arc::new(mailbox));
        let state = CallState::without_future(&client.calls, now);
        let (unfinished, records) =
            ((Arc::clone(&state), Arc::clone(&mailbox)), one_record(record, label));
        let begin = |appender: &mut Appender| {
            let (caller, deadline) = (Waiting::of(state), now + timeout_s);
            appender.queue.put(Call { caller, deadline, collecting: false, records });
            let entry = appender.pack(timestamp_us, &mut |_| Some(found));
            appender.put_entry(entry.expect("an idle client has room for an entry"));
        };
        match py.detach(|| path.append(now + timeout_s.min(WAIT_S_MAX), unfinished, begin)) {
            Outcome::Declined => {
                self.is_wanted.store(true, Relaxed);
                flag(false)
            }
            Outcome::Unfinished => flag(true),
            Outcome::Appended(appended) => {
                client.count(std::slice::from_ref(&appended), loop_time());
                appended.calls.into_iter().for_each(|call| drop(call.caller.released()));
                position(&appended.offset.into_pyobject(py)?.into_any(), 0)
            }
        }
    }

    /// Returns true if, since the last call, `append` has declined a record only for lack of `give`.
    fn take_wanted(&self) -> bool {
        self.is_wanted.swap(false, Relaxed)
    }

    /// Returns true if the client's next append could run and end in its caller, given entry ids.
    fn is_suitable(&self) -> PyResult<bool> {
        let client = self.client.get();
        let is_usable = client.open.load(Relaxed) && client.compress.is_none();
        Ok(is_usable
            && client
                .with(|it| it.is_idle_and_direct() && it.statistics.median_s < WAIT_S_MAX / 2.0)?)
    }

    /// Returns the number of entries for which the client has ids.
    fn spare_entries(&self) -> PyResult<usize> {
        self.client.get().with(|appender| appender.spare_entries())
    }

    /// Returns the descriptors of which one is readable when `take` is due.
    fn descriptors(&self) -> [i32; 2] {
        self.open_path().events()
    }

    /// Lets callers use a suitable client. Returns false if the last caller still does.
    fn give(&self) -> PyResult<bool> {
        Ok(self.open_path().give()?)
    }

    /// Takes the client back. Returns whether a caller has appended an entry, and any unfinished call.
    fn take<'py>(&self, py: Python<'py>) -> PyResult<(bool, Option<UnfinishedFields<'py>>)> {
        let report = self.open_path().take()?;
        *locked(&self.client.get().offset_of_caller) = report.last_offset;
        let unfinished = report.unfinished.map(|(state, mailbox)| {
            let due = loop_time().min(state.began + WAIT_S_MAX);
            state.current_future(py).map(|future| (mailbox.clone_ref(py), future, due))
        });
        Ok((report.last_offset.is_some(), unfinished.transpose()?))
    }

    /// Returns the error at which a step has stopped, if any.
    fn take_failure(&self) -> Option<PyErr> {
        locked(&self.failure).take()
    }

    /// Frees the descriptors. The event loop must be the owner.
    fn close(&self) {
        locked(&self.path).take();
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.client)
    }
}

impl CallerPath {
    fn path(&self) -> Option<Arc<Path>> {
        locked(&self.path).clone()
    }

    fn open_path(&self) -> Arc<Path> {
        self.path().expect("the event loop does not use a closed path")
    }
}
