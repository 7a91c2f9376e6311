//! Encodings of the token messages: `GetToken` and `Grant` of `corfu/messages/sequencer.py`,
//! `GetTokenIf` and `MayHaveChanged` of `transactions.py`, and the requests of `open_tokens.py`.

use std::net::SocketAddr;

use crate::link::frame::{Fields, Head, Request};
use crate::link::outbox::Outbox;
use crate::token_streams::{TOKEN_STREAMS_MAX, TokenStreams};

const GET_TOKEN: u8 = 64;
/// Message kind of `Grant`.
pub const GRANT: u8 = 65;
const GET_TOKEN_IF: u8 = 171;
const GET_STREAM_TOKEN: u8 = 125;
const GET_STREAM_TOKEN_IF: u8 = 179;
/// Message kind of `MayHaveChanged`.
pub const MAY_HAVE_CHANGED: u8 = 172;

/// Size of the body of a `GetToken`, with which that of a `GetTokenIf` begins.
const GET_TOKEN_BYTES: usize = 5 * 8;

/// Maximum number of hashes in a condition (`corfu/messages/transactions.py`).
const CONDITION_HASHES_MAX: usize = 4096;

/// The largest valid offset.
const OFFSET_MAX: u64 = i64::MAX as u64;

/// Client to leader: a request for `count` tokens, for complete entries that are ready to send.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GetToken {
    /// The request id.
    pub request: Request,
    /// The epoch in which the tokens will be used.
    pub epoch: u64,
    /// The number of tokens.
    pub count: u64,
    /// The lowest sequence number that the client still waits for. The leader may drop older
    /// grants.
    pub oldest: u64,
    /// The client's p99 write latency since its last request; 0 if there is no report.
    pub write_p99_us: u64,
    /// How many of `tokens_used` ended as junk.
    pub tokens_lost: u64,
    /// The number of tokens that this report covers.
    pub tokens_used: u64,
}

/// A token request in any of its forms, with its condition and the streams that it names.
pub type TokenRequest<H> = (GetToken, Option<Condition<H>>, TokenStreams);

impl GetToken {
    /// The message kinds that `read` accepts.
    pub const KINDS: [u8; 4] = [GET_TOKEN, GET_TOKEN_IF, GET_STREAM_TOKEN, GET_STREAM_TOKEN_IF];

    /// Decodes any form of the request. Returns None if it has another kind or is malformed.
    pub fn read<'a>(head: &Head, body: &'a [u8]) -> Option<TokenRequest<&'a [u8]>> {
        let (is_conditional, is_named) = match head.kind {
            GET_TOKEN => (false, false),
            GET_TOKEN_IF => (true, false),
            GET_STREAM_TOKEN => (false, true),
            GET_STREAM_TOKEN_IF => (true, true),
            _ => return None,
        };
        let fixed = GET_TOKEN_BYTES + 16 * usize::from(is_conditional) + 2 * usize::from(is_named);
        if head.offset != 0 || body.len() < fixed {
            return None;
        }
        let mut fields = Fields(body);
        let request = Self::read_fields(head, &mut fields);
        let reads = is_conditional.then(|| (fields.u64(), fields.u64()));
        let count = if is_named { usize::from(fields.u16()) } else { 0 };
        let (ids, hashes) = fields.0.split_at_checked(4 * count)?;
        let condition = match reads {
            Some((snapshot, reads)) if request.count == 1 => {
                Some(Condition::new(snapshot, reads, hashes)?)
            }
            None if hashes.is_empty() => None,
            _ => return None,
        };
        let ids = ids.as_chunks().0.iter().copied().map(u32::from_be_bytes);
        Some((request, condition, (is_named && count <= TOKEN_STREAMS_MAX).then(|| ids.collect())))
    }

    fn read_fields(head: &Head, fields: &mut Fields<'_>) -> Self {
        Self {
            request: head.request,
            epoch: head.epoch,
            count: fields.u64(),
            oldest: fields.u64(),
            write_p99_us: fields.u64(),
            tokens_lost: fields.u64(),
            tokens_used: fields.u64(),
        }
    }

    /// Sends the form of the request that has this condition and these streams.
    pub fn send(
        &self,
        condition: Option<&Condition<Vec<u8>>>,
        streams: Option<&[u32]>,
        to: SocketAddr,
        out: &mut Outbox,
    ) {
        let kind = match (condition, streams) {
            (None, None) => GET_TOKEN,
            (Some(_), None) => GET_TOKEN_IF,
            (None, Some(_)) => GET_STREAM_TOKEN,
            (Some(_), Some(_)) => GET_STREAM_TOKEN_IF,
        };
        let mut middle = Vec::new();
        if let Some(Condition { snapshot, reads, .. }) = condition {
            middle.extend([snapshot.to_be_bytes(), reads.to_be_bytes()].as_flattened());
        }
        if let Some(streams) = streams {
            middle.extend((streams.len() as u16).to_be_bytes());
            middle.extend(streams.iter().flat_map(|stream| stream.to_be_bytes()));
        }
        let hashes = condition.map_or(&[][..], |condition| &condition.hashes);
        out.send(to, &self.head(kind), &[self.fields().as_flattened(), &middle, hashes]);
    }

    fn head(&self, kind: u8) -> Head {
        Head { kind, request: self.request, epoch: self.epoch, ..Head::default() }
    }

    fn fields(&self) -> [[u8; 8]; 5] {
        [self.count, self.oldest, self.write_p99_us, self.tokens_lost, self.tokens_used]
            .map(u64::to_be_bytes)
    }
}

/// The fields that a `GetTokenIf` adds to a `GetToken`. `H` holds the encoded hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Condition<H> {
    /// The reads are valid as of this offset.
    pub snapshot: u64,
    /// The number of leading hashes that stand for reads. The others stand for writes.
    reads: u64,
    hashes: H,
}

impl<H: AsRef<[u8]>> Condition<H> {
    /// Returns None unless the counts agree with each other and with the limits.
    pub fn new(snapshot: u64, reads: u64, hashes: H) -> Option<Self> {
        let (all, rest) = hashes.as_ref().as_chunks::<8>();
        let is_valid = snapshot <= OFFSET_MAX
            && rest.is_empty()
            && all.len() <= CONDITION_HASHES_MAX
            && reads <= all.len() as u64;
        is_valid.then_some(Self { snapshot, reads, hashes })
    }

    /// Returns the number of hashes.
    pub fn count(&self) -> usize {
        self.all().len()
    }

    /// Returns the hashes of what was read.
    pub fn reads(&self) -> impl Iterator<Item = u64> {
        self.all()[..self.reads as usize].iter().copied().map(u64::from_be_bytes)
    }

    /// Returns the hashes of what the entry writes.
    pub fn writes(&self) -> impl Iterator<Item = u64> {
        self.all()[self.reads as usize..].iter().copied().map(u64::from_be_bytes)
    }

    /// Returns the snapshot, the number of reads, and the encoded hashes.
    pub fn fields(&self) -> (u64, u64, &[u8]) {
        (self.snapshot, self.reads, self.hashes.as_ref())
    }

    fn all(&self) -> &[[u8; 8]] {
        self.hashes.as_ref().as_chunks().0
    }
}

/// Leader to client: no token, because the offsets below `until` may have a conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MayHaveChanged {
    /// The snapshot that the request would have needed.
    pub until: u64,
}

impl MayHaveChanged {
    /// Decodes the message. Returns None if it has another kind or is malformed.
    pub fn read(head: &Head, body: &[u8]) -> Option<Self> {
        let until = u64::from_be_bytes(body.try_into().ok()?);
        let is_valid = head.kind == MAY_HAVE_CHANGED && head.offset == 0 && until <= OFFSET_MAX;
        is_valid.then_some(Self { until })
    }
}

/// Leader to client: offsets `[offset, offset + count)`, granted once, for `epoch` only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Grant {
    /// The id of the request that this answers.
    pub request: Request,
    /// The epoch in which the tokens are valid.
    pub epoch: u64,
    /// The first granted offset.
    pub offset: u64,
    /// The number of offsets granted.
    pub count: u64,
    /// The end of the leader's window. No offset at or above it has been granted.
    pub window_end: u64,
    /// The highest p99 write latency that clients reported recently.
    pub write_p99_us: u64,
    /// Tokens that ended as junk, per thousand.
    pub lost_permille: u64,
}

impl Grant {
    /// Decodes the message. Returns None if it has another kind or is malformed.
    pub fn read(head: &Head, body: &[u8]) -> Option<Self> {
        if head.kind != GRANT || body.len() != 4 * 8 {
            return None;
        }
        let mut fields = Fields(body);
        let found = Self {
            request: head.request,
            epoch: head.epoch,
            offset: head.offset,
            count: fields.u64(),
            window_end: fields.u64(),
            write_p99_us: fields.u64(),
            lost_permille: fields.u64(),
        };
        (found.offset.max(found.window_end) <= OFFSET_MAX).then_some(found)
    }

    /// Sends this message.
    pub fn send(&self, to: SocketAddr, out: &mut Outbox) {
        let (request, epoch, offset) = (self.request, self.epoch, self.offset);
        let head = Head { kind: GRANT, request, epoch, offset, ..Head::default() };
        let fields = [self.count, self.window_end, self.write_p99_us, self.lost_permille];
        out.send(to, &head, &[fields.map(u64::to_be_bytes).as_flattened()]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::link::frame;

    fn sent(send: impl FnOnce(SocketAddr, &mut Outbox)) -> Vec<u8> {
        let mut out = Outbox::new([1; 8], 1200);
        send(SocketAddr::from(([127, 0, 0, 1], 1)), &mut out);
        out.take().remove(0).to_vec()
    }

    #[test]
    fn messages_are_read_as_they_were_sent() {
        let request = Request { client: [7; 16], sequence: 9 };
        let asked = GetToken { request, epoch: 2, count: 3, oldest: 8, ..GetToken::default() };
        let data = sent(|to, out| asked.send(None, Some(&[4, 9]), to, out));
        let frame = frame::take(&data).unwrap().0;
        assert_eq!(
            GetToken::read(&frame.head, frame.payload),
            Some((asked, None, Some(vec![4, 9])))
        );
        assert_eq!(Grant::read(&frame.head, frame.payload), None);

        let grant = Grant { request, offset: 5, window_end: OFFSET_MAX, ..Grant::default() };
        let data = sent(|to, out| grant.send(to, out));
        let frame = frame::take(&data).unwrap().0;
        assert_eq!(Grant::read(&frame.head, frame.payload), Some(grant));
        assert_eq!(GetToken::read(&frame.head, frame.payload), None);
        let beyond = Head { offset: OFFSET_MAX + 1, ..frame.head };
        assert_eq!(Grant::read(&beyond, frame.payload), None);
        assert_eq!(Grant::read(&frame.head, &frame.payload[1..]), None);
    }
}
