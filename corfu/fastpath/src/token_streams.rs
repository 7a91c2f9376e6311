//! The streams that a token names. Mirrors `corfu/formats/token_streams.py`.

use crate::link::frame::Fields;

/// The most streams that a token names (`corfu/messages/open_tokens.py`).
pub const TOKEN_STREAMS_MAX: usize = 4096;

const ENTRY_HEAD_BYTES: usize = 20;
const SUMMARY_BYTES: usize = 12;
const RUN_BYTES: usize = 8;

/// The codec and the first column's number, if that is the uncompressed column of runs.
const PLAIN_RUNS: [u8; 2] = [0, 1];

/// Stream ids. None stands for any stream, and an empty list for none.
pub type TokenStreams = Option<Vec<u32>>;

/// Returns the streams of an entry's records, given at least its head and headers. Returns None if
/// they are malformed, or only in a compressed column.
pub fn streams_of_entry(entry: &[u8]) -> TokenStreams {
    let (head, rest) = entry.split_at_checked(ENTRY_HEAD_BYTES).filter(|it| it.0[0] == 1)?;
    let headers = rest.get(..Fields(&head[4..]).u16().into())?;
    if headers.is_empty() {
        return Some(Vec::new());
    }
    let (summary, listed) = headers.split_at_checked(SUMMARY_BYTES).filter(|it| it.0[0] == 1)?;
    let runs = if summary[1] > 0 {
        listed.get(..RUN_BYTES * usize::from(summary[1]))?
    } else {
        let columns = headers.get(Fields(&summary[2..]).u16().into()..)?;
        let (length, column) = columns.strip_prefix(&PLAIN_RUNS)?.split_first_chunk()?;
        column.get(..u32::from_be_bytes(*length) as usize)?
    };
    normalized(runs.chunks_exact(RUN_BYTES).map(|run| Fields(run).u32()).collect())
}

/// Returns the streams that a token must name to hold any of several entries.
pub fn union_of<'a>(parts: impl Iterator<Item = &'a TokenStreams>) -> TokenStreams {
    let mut streams = Vec::new();
    for part in parts {
        streams.extend(part.as_ref()?);
    }
    normalized(streams)
}

fn normalized(mut streams: Vec<u32>) -> TokenStreams {
    streams.retain(|stream| *stream != 0);
    streams.sort_unstable();
    streams.dedup();
    (streams.len() <= TOKEN_STREAMS_MAX).then_some(streams)
}
