//! The primitive types of Kafka's protocol, for `produce.rs` and `fetch.rs`.

use std::ops::RangeInclusive;

use pyo3::buffer::PyBuffer;
use pyo3::prelude::*;
use pyo3::types::PyString;

/// A message with more topics and partitions is left to Python, which works in steps.
pub const ITEMS_MAX: usize = 128;
/// Longer strings are left to Python too. A topic name has at most 249 characters.
pub const STRING_BYTES_MAX: usize = 1024;

/// The size of a record batch without its records.
pub const BATCH_HEAD_BYTES: usize = 61;
/// The size of a batch's offset and length, which the length does not include.
pub const UNCOUNTED_BYTES: usize = 12;
/// The attribute of a batch that belongs to a transaction.
pub const TRANSACTIONAL: u16 = 16;

/// Any Python object.
pub type Object<'py> = Bound<'py, PyAny>;

/// The fields of `RequestHeader`.
pub type Header = (i16, i16, i32, String, usize);

/// A decoder of a request. Its methods return None for invalid or unusual input.
pub struct Reader<'a> {
    frame: &'a [u8],
    pub at: usize,
    pub version: i16,
    is_flexible: bool,
    pub items: usize,
}

impl<'a> Reader<'a> {
    /// Calls `read`, which must run no Python code, with the bytes of a frame.
    pub fn parse<T>(
        frame: &Object<'_>,
        read: impl FnOnce(&[u8]) -> Option<T>,
    ) -> PyResult<Option<T>> {
        let buffer = PyBuffer::<u8>::get(frame)?;
        let Some(bytes) = buffer.as_slice_ptr() else { return Ok(None) };
        // SAFETY: `buffer` keeps the memory alive. Only this thread writes to a connection's
        // buffers, and it runs no Python code until `read` returns.
        Ok(read(unsafe { bytes.as_ref() }))
    }

    /// Reads the header of a request that has this API key and one of these versions.
    pub fn open(
        frame: &'a [u8],
        api_key: i16,
        versions: &RangeInclusive<i16>,
        flexible_since: i16,
    ) -> Option<(Header, Self)> {
        let mut it = Self { frame, at: 0, version: 0, is_flexible: false, items: 0 };
        let (key, version) = (it.number(2)? as i16, it.number(2)? as i16);
        if key != api_key || !versions.contains(&version) {
            return None;
        }
        let (correlation_id, client_id) = (it.number(4)?, it.nullable_string()?);
        let header = (key, version, correlation_id, client_id.unwrap_or_default(), it.at);
        (it.version, it.is_flexible) = (version, version >= flexible_since);
        it.no_tags()?;
        Some((header, it))
    }

    pub fn take(&mut self, size: usize) -> Option<&[u8]> {
        let taken = self.frame[self.at..].get(..size)?;
        self.at += size;
        Some(taken)
    }

    /// Reads a signed big-endian number of 1 to 4 bytes.
    pub fn number(&mut self, size: usize) -> Option<i32> {
        let (first, rest) = self.take(size)?.split_first()?;
        let first = i32::from(*first as i8);
        Some(rest.iter().fold(first, |value, byte| value << 8 | i32::from(*byte)))
    }

    pub fn long(&mut self) -> Option<i64> {
        Some(i64::from_be_bytes(self.take(8)?.try_into().ok()?))
    }

    /// Reads a length, which is negative for null. It has `size` bytes unless it is a varint.
    pub fn length(&mut self, size: usize) -> Option<i32> {
        if !self.is_flexible {
            return self.number(size);
        }
        let mut value = 0;
        for shift in [0, 7, 14, 21] {
            let byte = self.number(1)?;
            value |= (byte & 127) << shift;
            if byte >= 0 {
                return Some(value - 1);
            }
        }
        None
    }

    pub fn nullable_string(&mut self) -> Option<Option<String>> {
        match usize::try_from(self.length(2)?) {
            Ok(size @ ..=STRING_BYTES_MAX) => {
                String::from_utf8(self.take(size)?.to_vec()).ok().map(Some)
            }
            Ok(_) => None,
            Err(_) => Some(None),
        }
    }

    pub fn no_tags(&mut self) -> Option<()> {
        (!self.is_flexible || self.number(1)? == 0).then_some(())
    }

    /// Reads the length of a list, and adds it to `items`.
    pub fn count(&mut self) -> Option<usize> {
        let count = usize::try_from(self.length(4)?).ok()?;
        self.items += count;
        (self.items <= ITEMS_MAX).then_some(count)
    }

    /// Reads a list of structs.
    pub fn list<T>(&mut self, read: fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        (0..self.count()?).map(|_| read(self).filter(|_| self.no_tags().is_some())).collect()
    }
}

/// An encoder of a response.
pub struct Writer {
    pub out: Vec<u8>,
    pub version: i16,
    is_flexible: bool,
}

impl Writer {
    /// Begins a response with its header.
    pub fn new(version: i16, flexible_since: i16, correlation_id: i64) -> Self {
        let is_flexible = version >= flexible_since;
        let mut writer = Self { out: Vec::with_capacity(512), version, is_flexible };
        writer.number(4, 0);
        writer.number(4, correlation_id);
        writer.no_tags();
        writer
    }

    /// Writes a big-endian number of `size` bytes.
    pub fn number(&mut self, size: usize, value: i64) {
        self.out.extend_from_slice(&value.to_be_bytes()[8 - size..]);
    }

    pub fn field(
        &mut self,
        size: usize,
        of: &Object<'_>,
        name: &Bound<'_, PyString>,
    ) -> PyResult<()> {
        self.number(size, of.getattr(name)?.extract()?);
        Ok(())
    }

    /// The counterpart of `Reader::length`.
    pub fn length(&mut self, size: usize, length: i64) {
        if !self.is_flexible {
            return self.number(size, length);
        }
        let mut left = length + 1;
        while left > 127 {
            self.out.push(left as u8 | 128);
            left >>= 7;
        }
        self.out.push(left as u8);
    }

    pub fn no_tags(&mut self) {
        if self.is_flexible {
            self.out.push(0);
        }
    }

    pub fn string(&mut self, text: &str) {
        self.length(2, text.len() as i64);
        self.out.extend_from_slice(text.as_bytes());
    }

    /// Ends the response. Its size includes `shared_bytes`, which are sent from other buffers.
    pub fn finish(mut self, shared_bytes: usize) -> Vec<u8> {
        self.no_tags();
        let size = (self.out.len() + shared_bytes - 4) as u32;
        self.out[..4].copy_from_slice(&size.to_be_bytes());
        self.out
    }
}
