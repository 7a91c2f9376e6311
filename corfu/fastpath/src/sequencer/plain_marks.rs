//! The write marks of plain tokens. The Python fallback is `PlainMarks` in
//! `sequencer/handlers/conditions.py`, which explains them.

use twox_hash::XxHash3_64;

use crate::link::token_messages::Condition;
use crate::token_streams::TokenStreams;
use crate::unit::ordered_map::OffsetMap;

/// See `corfu/formats/conditions.py`.
const PLAIN_READ_TAG: u64 = 0xFFFF_FFFE;
const ANY_RECORD: u64 = 1 << 32;

/// Returns those of a conditional token's streams whose keys its condition does not list.
pub fn plain_writes(condition: &Condition<&[u8]>, streams: &TokenStreams) -> TokenStreams {
    let hash = |stream: u32| XxHash3_64::oneshot_with_seed(u64::from(stream) + ANY_RECORD, &[]);
    let mut unlisted: OffsetMap<u32> = streams.as_ref()?.iter().map(|&it| (hash(it), it)).collect();
    for written in condition.writes() {
        if unlisted.remove(&written).is_some() && unlisted.is_empty() {
            break;
        }
    }
    Some(unlisted.into_values().collect())
}

/// For each stream, the offset after the last token that may have written any of its keys.
#[derive(Debug)]
pub struct PlainMarks {
    streams_max: usize,
    of_stream: OffsetMap<u64>,
    of_all: u64,
    /// The guarded streams that have plain writers, by both of their hashes.
    pub guarded: OffsetMap<u32>,
}

impl PlainMarks {
    /// Creates marks that are forgotten when more than `streams_max` streams have one.
    pub fn new(streams_max: usize) -> Self {
        let (of_stream, guarded) = Default::default();
        Self { streams_max, of_stream, of_all: 0, guarded }
    }

    /// Records tokens that end at `end`.
    pub fn mark(&mut self, streams: &TokenStreams, end: u64) {
        for &stream in streams.iter().flatten() {
            self.of_stream.insert(stream.into(), end);
        }
        if streams.is_none() {
            self.of_all = end;
        } else if self.of_stream.len() > self.streams_max {
            self.of_stream.clear();
            self.of_all = end;
        }
    }

    /// Returns the stream whose plain tokens conflict with a read, if there is one.
    pub fn stream_of(&self, read: u64) -> Option<u32> {
        let tagged = (read >> 32 == PLAIN_READ_TAG).then_some(read as u32);
        self.guarded.get(&read).copied().or(tagged)
    }

    /// Returns the lowest snapshot that no plain token for one of `reads` has followed.
    pub fn snapshot_needed(&self, reads: impl Iterator<Item = u64>) -> u64 {
        let streams = reads.filter_map(|read| self.stream_of(read));
        let marks = streams.map(|stream| self.of_stream.get(&stream.into()).copied().unwrap_or(0));
        marks.max().map_or(0, |mark| mark.max(self.of_all))
    }
}
