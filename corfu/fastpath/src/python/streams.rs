//! The streams to which a client appends.
//!
//! A queued record names its stream by a number that is local to the client. The stream's id and
//! shape are looked up when the record is packed into an entry, so records can be queued before the
//! leader has assigned the id.

use std::collections::BTreeMap;

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PyString};

use crate::labels::{Shape, Stream};

/// The local numbers of streams, and Python's tables of their ids and shapes.
pub struct StreamTable {
    /// The local number of each name, from 1.
    numbers: Py<PyDict>,
    /// The name of each local number. The first is None, for records without a stream.
    names: Py<PyList>,
    ids: Py<PyDict>,
    shapes: Py<PyDict>,
}

impl StreamTable {
    /// Creates a table. Python keeps `ids` and `shapes`, which are keyed by name, up to date.
    pub fn new(py: Python<'_>, ids: Py<PyDict>, shapes: Py<PyDict>) -> PyResult<Self> {
        let names = PyList::new(py, [py.None()])?.unbind();
        Ok(Self { numbers: PyDict::new(py).unbind(), names, ids, shapes })
    }

    /// Returns the local number of a stream, and assigns one on first use.
    pub fn number(&self, name: &Bound<'_, PyAny>) -> PyResult<u32> {
        let py = name.py();
        if let Some(number) = self.numbers.bind(py).get_item(name)? {
            return number.extract();
        }
        // A subclass of `str` could run Python code in `lookup`.
        let name = PyString::new(py, name.extract()?);
        let number = u32::try_from(self.names.bind(py).len())?;
        self.names.bind(py).append(&name)?;
        self.numbers.bind(py).set_item(name, number)?;
        Ok(number)
    }

    /// Returns the name of a local number.
    pub fn name<'py>(&self, py: Python<'py>, number: u32) -> PyResult<Bound<'py, PyAny>> {
        self.names.bind(py).get_item(number as usize)
    }

    /// Returns true if the stream has an id. That id never changes.
    pub fn has_id(&self, name: &Bound<'_, PyAny>) -> PyResult<bool> {
        self.ids.bind(name.py()).contains(name)
    }

    /// Returns a function that maps a local number to its stream, or to None while the id is
    /// unknown. It caches its results, so it must not be kept: a shape changes when a topic is
    /// recreated. It runs no Python code.
    pub fn lookup<'a>(&'a self, py: Python<'a>) -> impl FnMut(u32) -> Option<Stream> + 'a {
        let mut cache = BTreeMap::new();
        move |number| *cache.entry(number).or_insert_with(|| self.stream(py, number))
    }

    fn stream(&self, py: Python<'_>, number: u32) -> Option<Stream> {
        if number == 0 {
            return Some(Stream::default());
        }
        let name = self.name(py, number).ok()?;
        let id = self.ids.bind(py).get_item(&name).ok()??.extract().ok()?;
        let Some(shape) = self.shapes.bind(py).get_item(name).ok()? else {
            return Some(Stream { id, shape: Shape::Native });
        };
        let field = |name| shape.getattr(name).ok()?.extract().ok();
        let partitions: u16 = field(intern!(py, "partitions"))?;
        let by_hash = [Shape::Native, Shape::Murmur2(partitions), Shape::Crc32(partitions)];
        Some(Stream { id, shape: *by_hash.get(usize::from(field(intern!(py, "hash"))?))? })
    }
}
