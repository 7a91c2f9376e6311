//! The leader's record of its recent grants. Mirrors `sequencer/handlers/open_tokens.py`.

use std::collections::VecDeque;
use std::net::SocketAddr;

use crate::token_streams::TokenStreams;

/// Limit on the grants kept. Each counts as one, plus one for every 16 streams.
const WEIGHT_MAX: usize = 1 << 16;

/// Consecutive grants within this time share a record, if their client and streams are equal.
const MERGE_S: f64 = 0.001;

/// The tokens `[start, end)` of one client.
#[derive(Clone, Debug)]
pub struct OpenGrant {
    /// The first offset.
    pub start: u64,
    /// The offset after the last.
    pub end: u64,
    /// The streams that the tokens name.
    pub streams: TokenStreams,
    /// The client's incarnation.
    pub client: [u8; 16],
    /// The client's address.
    pub address: SocketAddr,
    /// The time of the first grant.
    pub granted_at: f64,
}

impl OpenGrant {
    fn weight(&self) -> usize {
        1 + self.streams.as_ref().map_or(0, Vec::len) / 16
    }
}

/// The most recent grants that are not closed, in ascending order.
#[derive(Debug, Default)]
pub struct OpenTokens {
    grants: VecDeque<OpenGrant>,
    weight: usize,
}

impl OpenTokens {
    /// Records a grant, which must lie above all earlier ones.
    pub fn add(&mut self, grant: OpenGrant) {
        if let Some(last) = self.grants.back_mut()
            && (last.end, last.client, last.address) == (grant.start, grant.client, grant.address)
            && last.streams == grant.streams
            && grant.granted_at - last.granted_at < MERGE_S
        {
            last.end = grant.end;
            return;
        }
        self.weight += grant.weight();
        while self.weight > WEIGHT_MAX && self.pop() {}
        self.grants.push_back(grant);
    }

    /// Drops the grants whose offsets are all closed.
    pub fn forget_below(&mut self, closed_until: u64) {
        while self.grants.front().is_some_and(|first| first.end <= closed_until) {
            self.pop();
        }
    }

    /// Returns the first `most` grants that end above `start`.
    pub fn from_offset(&self, start: u64, most: usize) -> Vec<OpenGrant> {
        let first = self.grants.partition_point(|grant| grant.end <= start);
        self.grants.range(first..).take(most).cloned().collect()
    }

    fn pop(&mut self) -> bool {
        self.grants.pop_front().inspect(|first| self.weight -= first.weight()).is_some()
    }
}
