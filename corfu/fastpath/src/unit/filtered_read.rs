//! Decodes the reads that have a filter. Mirrors `corfu/codec.py`.

use crate::link::data_messages::{OFFSET_MAX, READ_PARTIAL, Read};
use crate::link::frame::Fields;
use crate::link::handler::Message;
use crate::partial::choice::{ONLY_RANGES, RecordChoice};
use crate::unit::recent_streams::Filter;

/// Maximum number of streams in a `ReadFiltered`.
const FILTER_STREAMS_MAX: usize = 64;

/// Flag of `ReadFiltered` that asks for entry heads, without the records.
const READ_HEADS: u32 = 1;
/// The `ReadFiltered` flag that lets a reply list open offsets.
const READ_OPEN: u32 = 4;

/// The flag of a `ReadFiltered` that stays parked after a reply.
const READ_PUSH: u32 = 8;

/// Decodes the body of a `ReadFiltered` or `ReadPartial`. Returns None if it is malformed or
/// needs Python. The last result is true if the read asks for pushes.
pub fn decode(message: &Message<'_>) -> Option<(Read, Filter, bool)> {
    let (read, rest) = message.body.split_first_chunk()?;
    let (fixed, streams) = rest.split_at_checked(14)?;
    let mut fixed = Fields(fixed);
    let (flags, slots, count) = (fixed.u32(), fixed.u64(), usize::from(fixed.u16()));
    let (flags, lists_open) = (flags & !READ_OPEN, flags & READ_OPEN != 0);
    let (flags, pushes) = (flags & !READ_PUSH, flags & READ_PUSH != 0);
    let (streams, choice) = streams.split_at_checked(4 * count)?;
    let is_supported = if message.head.kind == READ_PARTIAL {
        let choice = RecordChoice::decode(choice)?;
        flags == 0 && choice.is_ordered() && !choice.has(ONLY_RANGES)
    } else {
        flags <= READ_HEADS && choice.is_empty()
    };
    if !is_supported || count > FILTER_STREAMS_MAX {
        return None;
    }
    let streams = streams.chunks_exact(4).map(|stream| Fields(stream).u32()).collect();
    let (streams, whole) = if flags == 0 { (streams, None) } else { (Vec::new(), Some(streams)) };
    let read = Read::of_parts(message.head, read)?;
    let (keys, choice) = (Vec::new(), choice.to_vec());
    let only = Filter { streams, slots, whole, lists_open, keys, choice };
    Some((read, only, pushes && read.end == OFFSET_MAX))
}
