//! Encoding and decoding of the records in a Kafka record batch. The Python fallback and the byte
//! layout are in `corfu/formats/batches.py`.

use std::borrow::Cow;

use crate::compression::decompress_batch;
use crate::link::frame::Fields;

const HEAD_BYTES: usize = 61;
const HEADERS_MAX: usize = 1 << 22;
const APPEND_TIME: u8 = 8;

/// A decompressed batch.
pub struct ExpandedBatch<'a> {
    /// The encoded records.
    pub data: Cow<'a, [u8]>,
    /// The number of records, which is not 0.
    pub count: u32,
    /// The codec with which they were compressed.
    pub codec: u8,
    /// The time to which their timestamps are relative.
    pub first_ms: i64,
    /// The timestamp of all records instead, if the batch has LogAppendTime.
    pub stamp_ms: Option<i64>,
}

/// Decompresses a batch's records. Returns None if it is malformed, or expands beyond `bytes_max`.
pub fn expand_batch(batch: &[u8], bytes_max: usize) -> Option<ExpandedBatch<'_>> {
    let (head, packed) = batch.split_at_checked(HEAD_BYTES)?;
    let number = |at: usize| Fields(&head[at..]).u32();
    let count = number(57);
    if (number(8) as usize + 12, head[16], number(23)) != (batch.len(), 2, count.checked_sub(1)?) {
        return None;
    }
    let (codec, mut times) = (head[22] & 7, Fields(&head[27..]));
    let (first_ms, newest_ms) = (times.u64() as i64, times.u64() as i64);
    let stamp_ms = (head[22] & APPEND_TIME != 0).then_some(newest_ms);
    let data = decompress_batch(codec, packed, bytes_max).filter(|data| data.len() <= bytes_max)?;
    Some(ExpandedBatch { data, count, codec, first_ms, stamp_ms })
}

/// A record header: a name, which need not be UTF-8, and a nullable value.
pub type Header<'a> = (&'a [u8], Option<&'a [u8]>);

/// A record of a batch.
pub struct Record<'a> {
    /// The record key, if any.
    pub key: Option<&'a [u8]>,
    /// The record value; None if it is null.
    pub data: Option<&'a [u8]>,
    /// The headers, in order.
    pub headers: &'a [Header<'a>],
    /// Timestamp in Unix milliseconds.
    pub time_ms: i64,
}

/// Calls `take` for each record. Returns None unless the bytes hold exactly `count` valid records.
pub fn decode_records(
    mut rest: &[u8],
    count: u32,
    first_ms: i64,
    mut take: impl FnMut(Record<'_>),
) -> Option<()> {
    let (mut headers, mut headers_left) = (Vec::new(), HEADERS_MAX);
    for number in 0..count {
        let body = &mut take_bytes(&mut rest)??.get(1..)?;
        let time_ms = first_ms.checked_add(take_number(body, 64)?)?;
        let offset_delta = take_number(body, 32)?;
        let (key, data) = (take_bytes(body)?, take_bytes(body)?);
        let header_count = usize::try_from(take_number(body, 32)?).ok()?;
        headers_left = headers_left.checked_sub(header_count)?;
        headers.clear();
        for _ in 0..header_count {
            headers.push((take_bytes(body)??, take_bytes(body)?));
        }
        if !body.is_empty() || offset_delta != i64::from(number) {
            return None;
        }
        take(Record { key, data, headers: &headers, time_ms });
    }
    rest.is_empty().then_some(())
}

/// Returns the length of the longest encoded record, or None if the lengths are malformed.
pub fn longest_record(mut rest: &[u8], count: u32) -> Option<usize> {
    (0..count).try_fold(0, |longest, _| Some(take_bytes(&mut rest)??.len().max(longest)))
}

#[inline(always)]
fn take_number(rest: &mut &[u8], bits: u32) -> Option<i64> {
    let (mut found, mut shift) = (0_u64, 0);
    loop {
        let byte = u64::from(*rest.split_off_first()?);
        if shift + 7 > bits && byte >> (bits - shift) != 0 {
            return None;
        }
        found |= (byte & 127) << shift;
        if byte < 128 {
            return Some((found >> 1) as i64 ^ -((found & 1) as i64));
        }
        shift += 7;
    }
}

#[inline(always)]
fn take_bytes<'a>(rest: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    match take_number(rest, 32)? {
        -1 => Some(None),
        length => rest.split_off(..usize::try_from(length).ok()?).map(Some),
    }
}

/// Appends the record with index `number` in its batch to `out`. `body` is a scratch buffer.
pub fn encode_record(
    record: &Record<'_>,
    number: i64,
    first_ms: i64,
    body: &mut Vec<u8>,
    out: &mut Vec<u8>,
) {
    body.clear();
    body.push(0);
    push_number(body, record.time_ms - first_ms);
    push_number(body, number);
    push_bytes(body, record.key);
    push_bytes(body, record.data);
    push_number(body, record.headers.len() as i64);
    for (name, value) in record.headers {
        push_bytes(body, Some(name));
        push_bytes(body, *value);
    }
    push_bytes(out, Some(body));
}

fn push_number(out: &mut Vec<u8>, value: i64) {
    let mut left = ((value << 1) ^ (value >> 63)) as u64;
    while left > 127 {
        out.push(left as u8 | 128);
        left >>= 7;
    }
    out.push(left as u8);
}

fn push_bytes(out: &mut Vec<u8>, value: Option<&[u8]>) {
    push_number(out, value.map_or(-1, |value| value.len() as i64));
    out.extend_from_slice(value.unwrap_or_default());
}
