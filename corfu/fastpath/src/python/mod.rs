//! The PyO3 bindings that make up the module `corfu.fastpath._native`.

mod address;
mod allocator;
mod batch_iterator;
mod batch_labels;
mod batch_runs;
mod batch_search;
mod batches;
mod cipher;
mod client;
mod clock;
mod columns;
mod confirmations;
mod data_path;
mod disk_thread;
mod early_notices;
mod endpoint;
mod entries;
mod entry_bytes;
mod fetch;
mod function_calls;
mod grants;
mod heartbeats;
mod index;
mod json;
mod kafka_wire;
mod labels;
mod objects;
mod page_cache;
mod panics;
mod parked;
mod partitions;
mod plain_produce;
mod polling;
mod postings;
mod produce;
mod range_stream;
mod ready;
mod recent;
mod records;
mod reducer;
mod selection;
mod stream_records;
mod streams;
mod submitted;
mod tail;
mod tentative;
mod token_requester;
mod tuples;
mod unit;
mod values;

use pyo3::prelude::*;

use crate::link::frame;

/// A frame's kind, flags, fragment, fragments, total, cluster, client, sequence, epoch, offset and
/// payload.
type FrameFields<'a> = (u8, u16, u16, u16, u32, &'a [u8], &'a [u8], u64, u64, u64, &'a [u8]);

/// Returns the valid frames of a datagram, and the reason for dropping the rest ("" if nothing
/// was).
#[pyfunction]
fn decode_untrusted<'py>(
    py: Python<'py>,
    datagram: &[u8],
) -> PyResult<(Vec<Bound<'py, PyAny>>, &'static str)> {
    let mut frames = Vec::new();
    let mut rest = datagram;
    while !rest.is_empty() {
        match frame::take(rest) {
            Ok((found, after)) => {
                let head = &found.head;
                let request = &head.request;
                let fields: FrameFields = (
                    head.kind,
                    head.flags,
                    head.fragment,
                    head.fragments,
                    head.total,
                    &head.cluster,
                    &request.client,
                    request.sequence,
                    head.epoch,
                    head.offset,
                    found.payload,
                );
                frames.push(fields.into_pyobject(py)?.into_any());
                rest = after;
            }
            Err(fault) => return Ok((frames, fault.name())),
        }
    }
    Ok((frames, ""))
}

/// Activates a planted bug in place of the previous one. The empty string activates none.
#[cfg(feature = "planted")]
#[pyfunction]
fn plant(bug: String) {
    crate::planted::plant(bug);
}

#[pymodule]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    objects::detect_tuple_layout(module.py())?;
    panics::capture_messages();
    module.add_class::<client::Client>()?;
    module.add_class::<client::StreamWriter>()?;
    module.add_class::<client::caller_path::CallerPath>()?;
    module.add_class::<client::record_buffer::RecordBuffer>()?;
    module.add_class::<client::record_buffer::BatchWriter>()?;
    module.add_function(wrap_pyfunction!(stream_records::stream_records, module)?)?;
    module.add_function(wrap_pyfunction!(stream_records::uncompressed_stream_records, module)?)?;
    module.add_class::<stream_records::StreamRecords>()?;
    module.add_class::<columns::ColumnBuilder>()?;
    module.add_function(wrap_pyfunction!(json::json_objects, module)?)?;
    module.add_class::<batch_iterator::BatchIterator>()?;
    module.add_function(wrap_pyfunction!(batches::survey_records, module)?)?;
    module.add_function(wrap_pyfunction!(batches::record_fields, module)?)?;
    module.add_function(wrap_pyfunction!(batches::encode_records, module)?)?;
    module.add_function(wrap_pyfunction!(batches::longest_record, module)?)?;
    module.add_function(wrap_pyfunction!(batch_search::find_time, module)?)?;
    module.add_function(wrap_pyfunction!(batch_search::find_invalid_records, module)?)?;
    module.add_function(wrap_pyfunction!(allocator::keep_freed_memory, module)?)?;
    module.add_function(wrap_pyfunction!(page_cache::read_cached, module)?)?;
    module.add("Submitted", submitted::Submitted::class(module.py())?)?;
    module.add_class::<data_path::ConcurrentSection>()?;
    module.add_class::<data_path::DataPathThread>()?;
    module.add_class::<disk_thread::DiskThread>()?;
    module.add_class::<disk_thread::CommitCallback>()?;
    module.add_class::<endpoint::Endpoint>()?;
    module.add_class::<endpoint::ReadCallback>()?;
    module.add_class::<endpoint::FastPathHandler>()?;
    module.add_class::<endpoint::Socket>()?;
    module.add_class::<polling::ReplyPoller>()?;
    module.add_class::<range_stream::RangeStream>()?;
    module.add_class::<cipher::DatagramCipher>()?;
    module.add_function(wrap_pyfunction!(client::forked, module)?)?;
    module.add_function(wrap_pyfunction!(function_calls::watch_function_calls, module)?)?;
    module.add_class::<heartbeats::HeartbeatThread>()?;
    module.add_class::<index::OffsetIndex>()?;
    module.add_class::<confirmations::Confirmations>()?;
    module.add_class::<parked::ParkedReads>()?;
    module.add_class::<recent::EntryCache>()?;
    module.add_class::<recent::RecentStreams>()?;
    module.add_class::<postings::PostingBuffer>()?;
    module.add_function(wrap_pyfunction!(postings::merge_postings, module)?)?;
    module.add_function(wrap_pyfunction!(postings::merge_totals, module)?)?;
    module.add_function(wrap_pyfunction!(postings::label_streams, module)?)?;
    module.add_function(wrap_pyfunction!(postings::has_term, module)?)?;
    module.add_function(wrap_pyfunction!(labels::select_labels, module)?)?;
    module.add_class::<tail::JournalTail>()?;
    module.add_class::<early_notices::EarlyNotices>()?;
    module.add_class::<unit::Unit>()?;
    module.add_function(wrap_pyfunction!(batch_labels::decode_batches, module)?)?;
    module.add_function(wrap_pyfunction!(partitions::accept_batches, module)?)?;
    module.add_function(wrap_pyfunction!(partitions::accept_entries, module)?)?;
    module.add_function(wrap_pyfunction!(batch_runs::join_batches, module)?)?;
    module.add_class::<fetch::FetchCodec>()?;
    module.add_class::<produce::ProduceCodec>()?;
    module.add_class::<plain_produce::PlainRequests>()?;
    module.add_class::<selection::Selection>()?;
    module.add_class::<selection::EncodedReply>()?;
    module.add_function(wrap_pyfunction!(reducer::decompress, module)?)?;
    module.add_class::<reducer::EntryReducer>()?;
    module.add_function(wrap_pyfunction!(values::partial_value, module)?)?;
    module.add_class::<clock::Clock>()?;
    module.add_function(wrap_pyfunction!(values::decode_values, module)?)?;
    module.add_class::<grants::RelayState>()?;
    module.add_class::<grants::Grants>()?;
    module.add_class::<grants::GrantTimes>()?;
    module.add_class::<grants::WriteReports>()?;
    module.add_class::<tentative::TentativeEntries>()?;
    module.add_class::<token_requester::TokenRequester>()?;
    #[cfg(feature = "planted")]
    module.add_function(wrap_pyfunction!(plant, module)?)?;
    module.add_function(wrap_pyfunction!(records::decode_entry, module)?)?;
    module.add_function(wrap_pyfunction!(decode_untrusted, module)?)
}
