//! Native version of `json_objects` in `tools/cli/data/record_json.py`.

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyString, PyTuple};

use crate::json::{push_field, push_number, push_string, push_time};

/// The initial size of the output, which avoids most reallocations.
const OUTPUT_BYTES: usize = 64 << 10;

/// Returns the JSON objects of records, joined by `separator`. Returns None if a record's time is
/// outside the years 1970 to 9999.
#[pyfunction]
pub fn json_objects<'py>(
    records: &Bound<'py, PyAny>,
    separator: &[u8],
) -> PyResult<Option<Bound<'py, PyBytes>>> {
    let py = records.py();
    let (mut out, mut time, mut time_text) =
        (Vec::with_capacity(OUTPUT_BYTES), f64::NAN, Vec::new());
    for record in records.try_iter()? {
        let record = record?;
        let own_time: f64 = record.getattr(intern!(py, "time"))?.extract()?;
        if own_time != time {
            time = own_time;
            time_text.clear();
            if push_time(&mut time_text, time).is_none() {
                return Ok(None);
            }
        }
        if !out.is_empty() {
            out.extend_from_slice(separator);
        }
        let (offset, index): (u64, u64) = record.getattr(intern!(py, "position"))?.extract()?;
        for (before, number) in [
            ("{\"position\": \"", offset),
            (".", index),
            ("\", \"offset\": ", offset),
            (", \"index\": ", index),
        ] {
            out.extend_from_slice(before.as_bytes());
            push_number(&mut out, number, 1);
        }
        out.extend_from_slice(b", \"time\": \"");
        out.extend_from_slice(&time_text);
        out.extend_from_slice(b"\", ");
        // A `Record` is a tuple, and a `StreamRecord` is not.
        if !record.is_instance_of::<PyTuple>() {
            push_label(&mut out, &record)?;
        }
        push_field(&mut out, "data", "base64", record.getattr(intern!(py, "data"))?.extract()?);
        out.push(b'}');
    }
    Ok(Some(PyBytes::new(py, &out)))
}

/// Appends the members that only the records of streams have.
fn push_label(out: &mut Vec<u8>, record: &Bound<'_, PyAny>) -> PyResult<()> {
    let py = record.py();
    out.extend_from_slice(b"\"stream\": ");
    push_string(out, record.getattr(intern!(py, "stream"))?.extract()?);
    out.extend_from_slice(b", ");
    push_field(out, "key", "key_base64", record.getattr(intern!(py, "key"))?.extract()?);
    out.extend_from_slice(b", \"slot\": ");
    push_number(out, record.getattr(intern!(py, "slot"))?.extract()?, 1);
    out.extend_from_slice(b", \"headers\": [");
    let headers = record.getattr(intern!(py, "headers"))?.cast_into::<PyTuple>()?;
    for (number, header) in headers.iter().enumerate() {
        let (name, value): (Bound<'_, PyString>, Bound<'_, PyAny>) = header.extract()?;
        out.extend_from_slice(if number == 0 { b"{\"name\": " } else { b", {\"name\": " });
        push_string(out, name.to_str()?);
        out.extend_from_slice(b", ");
        push_field(out, "value", "base64", value.extract()?);
        out.push(b'}');
    }
    out.extend_from_slice(b"], ");
    Ok(())
}
