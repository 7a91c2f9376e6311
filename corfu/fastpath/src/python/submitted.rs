//! The result state of a call, and the object that `Log.submit` returns. A future is created only
//! when the result is awaited.
//!
//! The class `Submitted` is built with the C API. A program creates, awaits and drops one instance
//! per record, and PyO3's wrappers for these three steps cost more than packing the record.

use std::ffi::{CStr, c_void};
use std::mem::{ManuallyDrop, take};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use pyo3::ffi::{self, PyMethodDef, PyMethodDefPointer, PyObject};
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBool, PyType};

use super::objects::Objects;
use super::ready::{allocate, new_class, ready};
use super::tuples::position;

const PACKING: &str = "corfu.client.appends.packing";

/// The result of a call: the offset of its entry as a Python number, which all its positions share,
/// and the index of its first record there.
type Outcome = (Py<PyAny>, usize);

/// What all calls of a client share.
pub struct CallContext {
    /// Creates a future of the log's event loop, whichever loop asks. asyncio then rejects an await
    /// from another loop. With the argument `True`, it creates a `SubmitFuture`.
    pub create_future: Py<PyAny>,
    /// The calls that were dropped without a result, which happens only in a panic.
    lost: Mutex<Vec<Arc<CallState>>>,
    /// True while full entries wait for the event loop. The next await then yields to it, even if
    /// it has a result. A program that awaits only its oldest records would otherwise take turns
    /// with the cluster, instead of working at the same time.
    pub should_yield: AtomicBool,
}

impl CallContext {
    /// Creates the context of a new client.
    pub fn new(create_future: Py<PyAny>) -> Arc<Self> {
        Arc::new(Self { create_future, lost: Mutex::default(), should_yield: false.into() })
    }

    /// Returns the number of calls that are unfinished, or of which the program holds a record.
    pub fn count(self: &Arc<Self>) -> usize {
        Arc::strong_count(self) - 1
    }

    /// Removes and returns the lost calls.
    pub fn take_lost(&self) -> Vec<Arc<CallState>> {
        take(&mut self.lost.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

/// The state of a call, shared with the `Submitted` object of each of its records.
pub struct CallState {
    outcome: OnceLock<Outcome>,
    /// The position that was returned last. It is reused if the program has not kept it.
    last_position: Mutex<Option<Py<PyAny>>>,
    /// An `asyncio.Future[Position]`, set when the result is awaited or Python takes over the call.
    future: PyOnceLock<Py<PyAny>>,
    /// The number of records of a call of `submit`, once it has left the queue.
    records: AtomicUsize,
    /// False if the call has no `Submitted`.
    is_submitted: bool,
    context: Arc<CallContext>,
    /// When the call's first record was submitted.
    pub began: f64,
}

impl CallState {
    fn new(context: Arc<CallContext>, began: f64, is_submitted: bool) -> Self {
        let (outcome, future, records) = (OnceLock::new(), PyOnceLock::new(), AtomicUsize::new(1));
        Self {
            outcome,
            last_position: Mutex::default(),
            future,
            records,
            is_submitted,
            context,
            began,
        }
    }

    /// Creates the state of a call of `append` that needs a future only if the event loop gets it.
    pub fn without_future(context: &Arc<CallContext>, now: f64) -> Arc<Self> {
        Arc::new(Self::new(Arc::clone(context), now, false))
    }

    /// Like `future`, for a call that may have been appended before it had one.
    pub fn current_future<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let (had_future, future) = (self.future.get(py).is_some(), self.future(py)?);
        if let Some((offset, index)) = self.outcome.get().filter(|_| !had_future) {
            future
                .call_method1(intern!(py, "set_result"), (position(offset.bind(py), *index)?,))?;
        }
        Ok(future.clone())
    }

    /// Returns the position at `index` of the call's entry, which is at `offset`, or None with the
    /// error set. Moving a `PyResult` past the lock's guard would cost more than all the rest.
    #[inline]
    fn position<'py>(&self, offset: &Bound<'py, PyAny>, index: usize) -> Option<Bound<'py, PyAny>> {
        let py = offset.py();
        let objects = or_set_error(py, Objects::get(py))?;
        // An allocation may run a finalizer that asks for another position.
        let mut last = self.last_position.try_lock().ok();
        let previous = last.as_mut().and_then(|last| last.take()).map(|it| it.into_bound(py));
        let position = or_set_error(py, objects.position(previous, offset, index))?;
        if let Some(last) = &mut last {
            **last = Some(position.clone().unbind());
        }
        Some(position)
    }

    /// Returns the future, creating it if necessary.
    pub fn future<'py>(&self, py: Python<'py>) -> PyResult<&Bound<'py, PyAny>> {
        let create = || self.context.create_future.call1(py, (self.is_submitted,));
        let future = self.future.get_or_try_init(py, create)?.bind(py);
        // Python counts the records of a failed call, but a handover may omit them.
        let records = self.records.load(Relaxed);
        if self.is_submitted && records > 1 {
            future.setattr(intern!(py, "records"), records)?;
        }
        Ok(future)
    }
}

/// The handle of a call while it is queued or in flight. Dropping it marks the call as lost.
pub struct Waiting {
    call_state: Arc<CallState>,
    is_released: bool,
    /// The Python `Condition` of a conditional append, which a handover returns.
    pub condition: Option<Py<PyAny>>,
}

impl Waiting {
    /// Creates the handle for a call of `submit` that starts now.
    pub fn new(context: &Arc<CallContext>, now: f64) -> Self {
        Self::of(Arc::new(CallState::new(Arc::clone(context), now, true)))
    }

    /// Creates the handle for a call that has none yet.
    pub fn of(call_state: Arc<CallState>) -> Self {
        Self { call_state, is_released: false, condition: None }
    }

    /// Creates the handle for a call that starts now and already has a future.
    pub fn with_future(
        context: &Arc<CallContext>,
        now: f64,
        py: Python<'_>,
        future: Py<PyAny>,
    ) -> Self {
        let waiting = Self::of(CallState::without_future(context, now));
        // The state is new, so this cannot fail.
        let _ = waiting.call_state.future.set(py, future);
        waiting
    }

    /// Returns when the call started.
    pub fn began(&self) -> f64 {
        self.call_state.began
    }

    /// Stores the number of the call's records, when it leaves the queue.
    pub fn set_records(&self, records: usize) {
        self.call_state.records.store(records, Relaxed);
    }

    /// Returns the result of `submit` for the call's record with index `number`.
    pub fn submitted(&self, number: usize) -> Submitted {
        Submitted { call_state: Arc::clone(&self.call_state), number }
    }

    /// Returns true if `future` is this call's future.
    pub fn has(&self, py: Python<'_>, future: &Bound<'_, PyAny>) -> bool {
        self.call_state.future.get(py).is_some_and(|own| own.is(future))
    }

    /// Records the call's position. Returns its future, if it has one.
    pub fn appended(self, py: Python<'_>, offset: u64, index: usize) -> Option<Py<PyAny>> {
        let call_state = self.released();
        let Ok(offset) = offset.into_pyobject(py);
        // Only this method sets the outcome, so this cannot fail.
        let _ = call_state.outcome.set((offset.into_any().unbind(), index));
        call_state.future.get(py).map(|future| future.clone_ref(py))
    }

    /// Consumes the handle without marking the call as lost, and returns the call's state.
    pub fn released(mut self) -> Arc<CallState> {
        self.is_released = true;
        Arc::clone(&self.call_state)
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        if !self.is_released {
            let lost = &self.call_state.context.lost;
            lost.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::clone(&self.call_state));
        }
    }
}

/// A record whose append is in progress; see `corfu.client.appends.packing.Submitted`.
pub struct Submitted {
    call_state: Arc<CallState>,
    number: usize,
}

/// An instance of the Python class. The garbage collector does not track it: a program may keep
/// millions, and scanning them repeatedly would cost more than all other work per record.
#[repr(C)]
struct Instance {
    head: PyObject,
    submitted: ManuallyDrop<Submitted>,
}

impl Submitted {
    /// Returns the Python class.
    pub fn class(py: Python<'_>) -> PyResult<&Bound<'_, PyType>> {
        static CLASS: PyOnceLock<Py<PyType>> = PyOnceLock::new();
        let class = CLASS.get_or_try_init(py, || {
            let method = |name: &CStr, function, ml_flags, doc: &CStr| PyMethodDef {
                ml_name: name.as_ptr(),
                ml_meth: PyMethodDefPointer { PyCFunction: function },
                ml_flags,
                ml_doc: doc.as_ptr(),
            };
            let (none, one) = (ffi::METH_NOARGS, ffi::METH_O);
            // The class refers to its methods for as long as the process lives.
            let methods = Box::leak(Box::new([
                method(c"done", done, none, c"Return True if awaiting the result will not wait."),
                method(c"result", result, none, c"Return the position, or raise the error."),
                method(c"exception", exception, none, c"Return the append's error, or None."),
                method(c"add_done_callback", add_done_callback, one, c"Add a done-callback."),
                PyMethodDef::zeroed(),
            ]));
            let slots = [
                (ffi::Py_tp_dealloc, dealloc as *mut c_void),
                (ffi::Py_am_await, awaited as *mut c_void),
                (ffi::Py_tp_methods, methods.as_mut_ptr().cast()),
            ];
            // SAFETY: each slot has a value of the right type, for an `Instance`.
            unsafe { new_class::<Instance>(py, c"corfu.fastpath._native.Submitted", &slots) }
        })?;
        Ok(class.bind(py))
    }

    /// Converts this to a Python object.
    #[inline]
    pub fn into_python(self, py: Python<'_>) -> PyResult<Bound<'_, PyAny>> {
        // SAFETY: the class was made for an `Instance`, whose only field is set before it is used.
        unsafe {
            let made = allocate::<Instance>(Self::class(py)?)?;
            (&raw mut (*made).submitted).write(ManuallyDrop::new(self));
            Ok(Bound::from_owned_ptr(py, made.cast()))
        }
    }

    fn is_done(&self, py: Python<'_>) -> PyResult<bool> {
        match (self.call_state.outcome.get(), self.call_state.future.get(py)) {
            (None, Some(future)) => future.call_method0(py, "done")?.extract(py),
            (outcome, _) => Ok(outcome.is_some()),
        }
    }

    /// Returns the iterator of `await` while the fast path has no result.
    fn wait<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        static AWAITED: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
        let awaited = AWAITED.import(py, PACKING, "awaited")?;
        awaited.call1((self.call_state.future(py)?, self.number))
    }
}

/// Converts a result to what a slot returns: a new reference, or null with the error set.
fn slot_result(py: Python<'_>, result: PyResult<Bound<'_, PyAny>>) -> *mut PyObject {
    or_set_error(py, result).map_or(std::ptr::null_mut(), Bound::into_ptr)
}

/// Returns the value of a result, or None with the error set.
#[inline(always)]
fn or_set_error<T>(py: Python<'_>, result: PyResult<T>) -> Option<T> {
    result.map_err(|error| error.restore(py)).ok()
}

/// The `am_await` slot.
///
/// # Safety
///
/// `own` must be an `Instance`, and the thread must be attached to the interpreter.
unsafe extern "C" fn awaited(own: *mut PyObject) -> *mut PyObject {
    // SAFETY: as above.
    let (py, own) = unsafe { (Python::assume_attached(), &(*own.cast::<Instance>()).submitted) };
    let Some((offset, index)) = own.call_state.outcome.get() else {
        return Python::attach(|py| slot_result(py, own.wait(py)));
    };
    let Some(position) = own.call_state.position(offset.bind(py), index + own.number) else {
        return std::ptr::null_mut();
    };
    let should_yield = &own.call_state.context.should_yield;
    if !should_yield.load(Relaxed) {
        return slot_result(py, ready(position));
    }
    should_yield.store(false, Relaxed);
    static FUNCTION: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    Python::attach(|py| {
        let function = FUNCTION.import(py, PACKING, "after_one_iteration");
        slot_result(py, function.and_then(|function| function.call1((position,))))
    })
}

/// The method `done`.
///
/// # Safety
///
/// `own` must be an `Instance`.
unsafe extern "C" fn done(own: *mut PyObject, _arguments: *mut PyObject) -> *mut PyObject {
    // SAFETY: as above.
    let own = unsafe { &(*own.cast::<Instance>()).submitted };
    Python::attach(|py| {
        let is_done = own.is_done(py).map(|is_done| PyBool::new(py, is_done).to_owned().into_any());
        slot_result(py, is_done)
    })
}

/// The method `result`.
///
/// # Safety
///
/// `own` must be a valid object.
unsafe extern "C" fn result(own: *mut PyObject, _arguments: *mut PyObject) -> *mut PyObject {
    static FUNCTION: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    Python::attach(|py| {
        // SAFETY: as above.
        let own = unsafe { Bound::from_borrowed_ptr(py, own) };
        let function = FUNCTION.import(py, PACKING, "result_of");
        slot_result(py, function.and_then(|function| function.call1((own,))))
    })
}

/// The method `exception`.
///
/// # Safety
///
/// `own` must be a valid object.
unsafe extern "C" fn exception(own: *mut PyObject, _arguments: *mut PyObject) -> *mut PyObject {
    static FUNCTION: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    Python::attach(|py| {
        // SAFETY: as above.
        let own = unsafe { Bound::from_borrowed_ptr(py, own) };
        let function = FUNCTION.import(py, PACKING, "exception_of");
        slot_result(py, function.and_then(|function| function.call1((own,))))
    })
}

/// The method `add_done_callback`.
///
/// # Safety
///
/// `own` must be an `Instance`, and `callback` a valid object.
unsafe extern "C" fn add_done_callback(
    own: *mut PyObject,
    callback: *mut PyObject,
) -> *mut PyObject {
    static FUNCTION: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
    // SAFETY: as above.
    let state = unsafe { &(*own.cast::<Instance>()).submitted }.call_state.as_ref();
    Python::attach(|py| {
        // SAFETY: as above.
        let [own, callback] =
            [own, callback].map(|each| unsafe { Bound::from_borrowed_ptr(py, each) });
        let add = || {
            // A future that is created after the outcome is known would never be resolved.
            let future = state.outcome.get().is_none().then(|| state.future(py)).transpose()?;
            FUNCTION.import(py, PACKING, "add_done_callback")?.call1((own, callback, future))
        };
        slot_result(py, add())
    })
}

/// # Safety
///
/// `own` must be an `Instance` with no remaining references.
unsafe extern "C" fn dealloc(own: *mut PyObject) {
    // SAFETY: it owns its field and, like every instance of a heap type, a reference to its class.
    let submitted = unsafe {
        let submitted = ManuallyDrop::take(&mut (*own.cast::<Instance>()).submitted);
        let class = ffi::Py_TYPE(own);
        ffi::PyObject_Free(own.cast());
        ffi::Py_DECREF(class.cast());
        submitted
    };
    if let Some(call_state) = Arc::into_inner(submitted.call_state) {
        // Without `attach`, PyO3 would release the future only at its next call.
        Python::try_attach(|_| drop(call_state));
    }
}
