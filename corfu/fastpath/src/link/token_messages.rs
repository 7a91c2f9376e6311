//! Encodings of the token messages `GetToken` and `Grant` of `corfu/messages/sequencer.py`.

use std::net::SocketAddr;

use crate::link::frame::{Fields, Head, Request};
use crate::link::outbox::Outbox;

const GET_TOKEN: u8 = 64;
/// Message kind of `Grant`.
pub const GRANT: u8 = 65;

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

impl GetToken {
    /// Decodes the message. Returns None if it has another kind or is malformed.
    pub fn read(head: &Head, body: &[u8]) -> Option<Self> {
        if head.kind != GET_TOKEN || head.offset != 0 || body.len() != 5 * 8 {
            return None;
        }
        let mut fields = Fields(body);
        Some(Self {
            request: head.request,
            epoch: head.epoch,
            count: fields.u64(),
            oldest: fields.u64(),
            write_p99_us: fields.u64(),
            tokens_lost: fields.u64(),
            tokens_used: fields.u64(),
        })
    }

    /// Sends this message.
    pub fn send(&self, to: SocketAddr, out: &mut Outbox) {
        let (request, epoch) = (self.request, self.epoch);
        let head = Head { kind: GET_TOKEN, request, epoch, ..Head::default() };
        let used = [self.write_p99_us, self.tokens_lost, self.tokens_used];
        let fields = [self.count, self.oldest, used[0], used[1], used[2]];
        out.send(to, &head, &[fields.map(u64::to_be_bytes).as_flattened()]);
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
        let data = sent(|to, out| asked.send(to, out));
        let frame = frame::take(&data).unwrap().0;
        assert_eq!(GetToken::read(&frame.head, frame.payload), Some(asked));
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
