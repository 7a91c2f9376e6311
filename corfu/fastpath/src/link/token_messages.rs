//! What a client and the leader say to each other about tokens: the twins of `GetToken` and `Grant`
//! in `corfu/messages/sequencer.py`.

use std::net::SocketAddr;

use crate::link::frame::{Fields, Head, Request};
use crate::link::outbox::Outbox;

const GET_TOKEN: u8 = 64;
/// The kind of a Grant.
pub const GRANT: u8 = 65;

/// Offsets are not above it.
const OFFSET_MAX: u64 = i64::MAX as u64;

/// Client to leader: `count` tokens of `epoch`, for complete entries that could leave now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GetToken {
    /// Names it.
    pub request: Request,
    /// In which the tokens are to be used.
    pub epoch: u64,
    /// How many.
    pub count: u64,
    /// The lowest sequence the client still waits for: older answers may be forgotten.
    pub oldest: u64,
    /// The p99 of its write times since its last request; 0: none.
    pub write_p99_us: u64,
    /// How many of its tokens ended as junk.
    pub tokens_lost: u64,
    /// Of how many.
    pub tokens_used: u64,
}

impl GetToken {
    /// Reads a message; None: it is another one, or none at all.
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

    /// Lets it leave.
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
    /// What it answers.
    pub request: Request,
    /// In which the tokens are to be used.
    pub epoch: u64,
    /// The first offset.
    pub offset: u64,
    /// How many.
    pub count: u64,
    /// Nothing at or above it is granted yet.
    pub window_end: u64,
    /// The slowest p99 of write times that was reported of late.
    pub write_p99_us: u64,
    /// How many of a thousand tokens ended as junk.
    pub lost_permille: u64,
}

impl Grant {
    /// Reads a message; None: it is another one, or none at all.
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

    /// Lets it leave.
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
        out.take().remove(0).data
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
