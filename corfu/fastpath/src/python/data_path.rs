//! Bindings of a server's data-path thread, for `corfu.runtime.data_path`.

use std::io;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

use pyo3::prelude::*;

use super::clock::loop_time;
use super::disk_thread::{DiskThread, os_error};
use super::endpoint::{Endpoint, FastPathHandler, Socket};
use super::panics::caught;
use crate::data_path::ownership::Owner;
use crate::data_path::server::{self, Guard, locked};
use crate::scheduling;
use crate::shared::{self, Pause};

/// The thread of a data path; see `corfu/fastpath/src/data_path/server.rs`.
#[pyclass(frozen)]
pub struct DataPathThread {
    data_path: Arc<server::DataPath>,
    pause: Pause,
    /// It refers to the driver, so `close` removes it.
    on_pause: Arc<Mutex<Option<Py<PyAny>>>>,
    /// The first error of a step or of `on_pause`.
    failure: Arc<Mutex<Option<PyErr>>>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

#[pymethods]
impl DataPathThread {
    /// Starts a thread that is paused. `on_pause` is called whenever Python has paused it again.
    #[new]
    fn new(
        socket: &Socket,
        endpoint: &mut Endpoint,
        disk_thread: Option<&DiskThread>,
        on_pause: Py<PyAny>,
    ) -> PyResult<Self> {
        let failure = Arc::new(Mutex::new(None));
        let socket = socket.for_another_thread();
        let guard = recording(Arc::clone(&failure));
        let data_path = server::DataPath::new(socket, endpoint.link(), loop_time, guard)?;
        let data_path = Arc::new(data_path);
        let on_pause = Arc::new(Mutex::new(Some(on_pause)));
        let pause = pausing(Arc::clone(&data_path), Arc::clone(&on_pause), Arc::clone(&failure));
        endpoint.share_with_thread(Some(Arc::clone(&data_path)), Arc::clone(&pause));
        if let Some(disk_thread) = disk_thread {
            let data_path = Arc::clone(&data_path);
            disk_thread.complete_with(Box::new(move || data_path.complete_commit()));
        }
        let own = Arc::clone(&data_path);
        let thread = thread::Builder::new().name("data-path".into()).spawn(move || {
            shared::begin_concurrent_section();
            scheduling::run_first();
            own.run();
        })?;
        Ok(Self { data_path, pause, on_pause, failure, thread: Mutex::new(Some(thread)) })
    }

    /// Returns a descriptor that is readable while the event loop has something to do.
    fn fileno(&self) -> i32 {
        self.data_path.events()
    }

    /// Makes that descriptor unreadable. Raises the error at which the thread has stopped, if any.
    fn clear_events(&self) -> PyResult<()> {
        self.data_path.clear_events()?;
        self.raise_failure()
    }

    /// True while the thread owns the state and reads the socket.
    #[getter]
    fn is_running(&self) -> bool {
        self.data_path.owner() == Owner::Threads
    }

    /// Pauses the thread, as any use of its state does.
    fn pause(&self) {
        (self.pause)();
    }

    /// Lets a paused thread run a handler, if the traffic suits it. Returns true if it did.
    fn resume(&self, handler: &FastPathHandler) -> PyResult<bool> {
        self.raise_failure()?;
        let is_wanted = self.data_path.is_wanted();
        if is_wanted {
            let handler = handler.shared();
            locked(&handler).share_with_thread(&self.pause);
            self.data_path.give(handler)?;
        }
        Ok(is_wanted)
    }

    /// Wakes the event loop once `count` commits are done.
    fn await_commits(&self, count: u64) {
        self.data_path.await_commits(count);
    }

    /// Stops and joins the thread.
    fn close(&self, py: Python<'_>) -> PyResult<()> {
        let (on_pause, thread) = (locked(&self.on_pause).take(), locked(&self.thread).take());
        drop(on_pause);
        self.data_path.close();
        py.detach(|| thread.map_or(Ok(()), JoinHandle::join))
            .map_err(|_| io::Error::other("the data-path thread has failed").into())
    }
}

impl DataPathThread {
    fn raise_failure(&self) -> PyResult<()> {
        let failure = locked(&self.failure).take();
        failure.map_or(Ok(()), Err)
    }
}

/// Returns a guard that stores the first error or panic of a step in `failure`.
pub fn recording(failure: Arc<Mutex<Option<PyErr>>>) -> Guard {
    Box::new(move |step| {
        caught(step).and_then(|result| result.map_err(os_error)).unwrap_or_else(|error| {
            locked(&failure).get_or_insert(error);
            Owner::EventLoop
        })
    })
}

fn pausing(
    data_path: Arc<server::DataPath>,
    on_pause: Arc<Mutex<Option<Py<PyAny>>>>,
    failure: Arc<Mutex<Option<PyErr>>>,
) -> Pause {
    Arc::new(move || {
        if data_path.take() == Owner::EventLoop {
            return;
        }
        Python::attach(|py| {
            let callback = locked(&on_pause).as_ref().map(|callback| callback.clone_ref(py));
            if let Some(Err(error)) = callback.map(|callback| callback.call0(py)) {
                locked(&failure).get_or_insert(error);
            }
        });
    })
}

/// A context in which Python uses a data path's state without pausing its thread. Each call of a
/// method is atomic, but the state may change between two calls. It must not contain an `await`.
#[pyclass(frozen)]
pub struct ConcurrentSection;

#[pymethods]
impl ConcurrentSection {
    #[new]
    fn new() -> Self {
        Self
    }

    fn __enter__(&self) {
        shared::begin_concurrent_section();
    }

    #[pyo3(signature = (*_error))]
    fn __exit__(&self, _error: &Bound<'_, PyAny>) {
        shared::end_concurrent_section();
    }
}
