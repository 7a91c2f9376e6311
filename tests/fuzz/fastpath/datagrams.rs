//! Fuzzes the receive path, from the cipher to whole messages. `datagrams.py` has the comparison.

#![no_main]

mod native;
mod python;

use libfuzzer_sys::fuzz_target;
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;

static NATIVE: PyOnceLock<Py<PyModule>> = PyOnceLock::new();
static CHECK: PyOnceLock<Py<PyAny>> = PyOnceLock::new();

fuzz_target!(init: python::start(), |data: &[u8]| {
    python::compare(|py| {
        let native = NATIVE.get_or_try_init(py, || py.import("_native").map(Bound::unbind))?;
        CHECK.import(py, "tests.fuzz.fastpath.datagrams", "check")?.call1((native, data)).map(drop)
    });
});
