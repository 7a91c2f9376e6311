//! Conversions between `SocketAddr` and `corfu.types.Address`, a tuple of host and port.

use std::net::{IpAddr, SocketAddr};

use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::{PyTuple, PyType};

use super::tuples::named;

static ADDRESS: PyOnceLock<Py<PyType>> = PyOnceLock::new();

/// Converts an address to Python.
pub fn to_python(py: Python<'_>, address: SocketAddr) -> PyResult<Bound<'_, PyAny>> {
    named(ADDRESS.import(py, "corfu.types", "Address")?, (address.ip().to_string(), address.port()))
}

/// Converts a destination from Python. Returns None for a host name or an unusable port.
pub fn from_python(address: &Bound<'_, PyAny>) -> PyResult<Option<SocketAddr>> {
    let address = address.cast::<PyTuple>()?;
    let host: String = address.get_item(0)?.extract()?;
    let port: u32 = address.get_item(1)?.extract()?;
    let port = u16::try_from(port).ok().filter(|port| *port != 0);
    Ok(host.parse::<IpAddr>().ok().zip(port).map(SocketAddr::from))
}

/// Converts an address that came with a message. Its host must be numeric, but its port may be 0,
/// to which nothing can be sent.
pub fn of_message(address: &Bound<'_, PyAny>) -> PyResult<SocketAddr> {
    let (host, port): (String, u16) = address.extract()?;
    Ok(SocketAddr::new(host.parse()?, port))
}
