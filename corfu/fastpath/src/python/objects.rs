//! Cheap construction of the objects that readers create for each record.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use pyo3::exceptions::PyImportError;
use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyBytes, PyDict, PyTuple, PyType};

/// Numbers below this are cached. That covers all hash slots and most record indexes.
const CACHED_NUMBERS: usize = 2048;

static OBJECTS: PyOnceLock<Objects> = PyOnceLock::new();

/// True if a tuple stores its hash after its header, as it does from Python 3.14 on.
static CACHES_HASH: AtomicBool = AtomicBool::new(false);

/// The value of that field before the hash is computed.
const NO_HASH: ffi::Py_hash_t = -1;

/// Finds out whether tuples store their hash, which `set_item` must then reset.
///
/// It fails for an unknown layout, so that the package uses its Python fallback.
pub fn detect_tuple_layout(py: Python<'_>) -> PyResult<()> {
    let size: usize = py.get_type::<PyTuple>().getattr("__basicsize__")?.extract()?;
    if size == size_of::<ffi::PyVarObject>() {
        return Ok(());
    }
    let sample = PyTuple::new(py, [1, 2])?;
    // SAFETY: this runs only if a tuple has room for the field.
    let stored = || unsafe { *hash_field(sample.as_ptr()) };
    let has_one_field = size == size_of::<ffi::PyVarObject>() + size_of::<ffi::Py_hash_t>();
    if !(has_one_field && stored() == NO_HASH && sample.hash()? == stored()) {
        return Err(PyImportError::new_err("the fast path does not support this Python's tuples"));
    }
    CACHES_HASH.store(true, Relaxed);
    Ok(())
}

fn hash_field(tuple: *mut ffi::PyObject) -> *mut ffi::Py_hash_t {
    tuple.wrapping_byte_add(size_of::<ffi::PyVarObject>()).cast()
}

unsafe extern "C" {
    /// Python 3.11 exports this function, and it is in the stable ABI from 3.12 on.
    pub fn PyObject_Vectorcall(
        callable: *mut ffi::PyObject,
        args: *const *mut ffi::PyObject,
        count: usize,
        keywords: *mut ffi::PyObject,
    ) -> *mut ffi::PyObject;
}

/// Calls a Python object without building a tuple of its arguments.
pub fn call<'py, const N: usize>(
    callable: &Bound<'py, PyAny>,
    args: [&Bound<'py, PyAny>; N],
) -> PyResult<Bound<'py, PyAny>> {
    let args = args.map(Bound::as_ptr);
    // SAFETY: the `N` arguments are alive during the call, which returns a new reference or null.
    unsafe {
        let result = PyObject_Vectorcall(callable.as_ptr(), args.as_ptr(), N, std::ptr::null_mut());
        Bound::from_owned_ptr_or_err(callable.py(), result)
    }
}

/// The classes and cached numbers from which positions and records are built.
pub struct Objects {
    position: Py<PyType>,
    record: Py<PyType>,
    numbers: Vec<Py<PyAny>>,
}

impl Objects {
    /// Returns the process's instance.
    pub fn get(py: Python<'_>) -> PyResult<&'static Self> {
        OBJECTS.get_or_try_init(py, || {
            let types = py.import("corfu.types")?;
            let class = |name| PyResult::Ok(types.getattr(name)?.cast_into::<PyType>()?.unbind());
            let numbers = (0..CACHED_NUMBERS).map(|number| new_number(py, number).unbind());
            let (position, record) = (class("Position")?, class("Record")?);
            Ok(Self { position, record, numbers: numbers.collect() })
        })
    }

    /// Returns a number as a Python object.
    pub fn number<'py>(&self, py: Python<'py>, number: usize) -> Bound<'py, PyAny> {
        self.numbers.get(number).map_or_else(|| new_number(py, number), |it| it.bind(py).clone())
    }

    /// Returns a `Position`. It reuses `previous`, a position at the same offset, if nothing else
    /// refers to that.
    pub fn position<'py>(
        &self,
        previous: Option<Bound<'py, PyAny>>,
        offset: &Bound<'py, PyAny>,
        index: usize,
    ) -> PyResult<Bound<'py, PyAny>> {
        let py = offset.py();
        let index = self.number(py, index);
        // SAFETY: the object is alive.
        match previous.filter(|position| unsafe { ffi::Py_REFCNT(position.as_ptr()) } == 1) {
            // SAFETY: there is no other reference to the tuple, which has two items.
            Some(position) => unsafe { set_item(position.as_ptr(), 1, index).map(|()| position) },
            None => pair(self.position.bind(py), [offset.clone(), index]),
        }
    }

    /// Returns true if a `Record` and its position have no other reference than the caller's.
    pub fn is_unused(record: &Py<PyAny>) -> bool {
        // SAFETY: the first item of a record is a position, which lives as long as the record.
        unsafe {
            ffi::Py_REFCNT(record.as_ptr()) == 1
                && ffi::Py_REFCNT(ffi::PyTuple_GetItem(record.as_ptr(), 0)) == 1
        }
    }

    /// Returns a `Record` whose `__dict__` is `details`.
    ///
    /// # Safety
    ///
    /// `unused`, which is reused, must be a record for which `is_unused` is true.
    pub unsafe fn record<'py>(
        &self,
        unused: Option<Py<PyAny>>,
        (offset, index): (&Bound<'py, PyAny>, usize),
        data: Bound<'py, PyBytes>,
        details: &Bound<'py, PyDict>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let py = offset.py();
        let record = match unused {
            // SAFETY: both tuples have two items, and no other reference.
            Some(record) => unsafe {
                let position = ffi::PyTuple_GetItem(record.as_ptr(), 0);
                set_item(position, 0, offset.clone())?;
                set_item(position, 1, self.number(py, index))?;
                set_item(record.as_ptr(), 1, data.into_any())?;
                record.into_bound(py)
            },
            None => {
                pair(self.record.bind(py), [self.position(None, offset, index)?, data.into_any()])?
            }
        };
        // SAFETY: both objects are alive, and a record has a `__dict__`. Any other object would be
        // refused.
        let set = unsafe {
            ffi::PyObject_GenericSetDict(record.as_ptr(), details.as_ptr(), std::ptr::null_mut())
        };
        if set == 0 { Ok(record) } else { Err(PyErr::fetch(py)) }
    }
}

fn new_number(py: Python<'_>, number: usize) -> Bound<'_, PyAny> {
    let Ok(number) = number.into_pyobject(py);
    number.into_any()
}

/// Creates an instance of a tuple subclass that adds only names for its two items and a `__dict__`,
/// which stays unset. The cycle collector does not track it, so the items must not lead to a cycle.
fn pair<'py>(
    class: &Bound<'py, PyType>,
    [first, second]: [Bound<'py, PyAny>; 2],
) -> PyResult<Bound<'py, PyAny>> {
    // SAFETY: this is what `tuple.__new__` does for such a class, and the tuple is not exposed
    // before its items are set. A newly allocated tuple is tracked.
    unsafe {
        let made = ffi::PyType_GenericAlloc(class.as_type_ptr(), 2);
        let made = Bound::from_owned_ptr_or_err(class.py(), made)?;
        ffi::PyObject_GC_UnTrack(made.as_ptr().cast());
        set_item(made.as_ptr(), 0, first)?;
        set_item(made.as_ptr(), 1, second)?;
        Ok(made)
    }
}

/// Sets an item of a tuple, and discards its stored hash.
///
/// # Safety
///
/// `tuple` must be a tuple with no other references, and `place` must be in range.
unsafe fn set_item(
    tuple: *mut ffi::PyObject,
    place: isize,
    item: Bound<'_, PyAny>,
) -> PyResult<()> {
    let py = item.py();
    if CACHES_HASH.load(Relaxed) {
        // SAFETY: `detect_tuple_layout` has verified the field.
        unsafe { *hash_field(tuple) = NO_HASH };
    }
    // SAFETY: as above.
    if unsafe { ffi::PyTuple_SetItem(tuple, place, item.into_ptr()) } == 0 {
        Ok(())
    } else {
        Err(PyErr::fetch(py))
    }
}
