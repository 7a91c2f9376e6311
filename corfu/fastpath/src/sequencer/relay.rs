//! What a leader has sent on with its grant, and how much more it may. The twin of `RelayState` in
//! `sequencer/handlers/tokens.py`, which says why.

use std::collections::HashMap;
use std::net::SocketAddr;

use crate::link::data_messages::{DELIVER, OFFSET_MAX, pack_address};
use crate::link::frame::{Fields, Head, Request};
use crate::link::handler::Message;
use crate::link::outbox::Outbox;
use crate::link::token_messages::{GetToken, Grant};
use crate::shared::Shared;

const RELAY_APPEND: u8 = 18;
/// The kind of a Carried.
pub const RELAYED: u8 = 19;

/// An entry goes to one of so many offsets from the first that it may get (`corfu/messages/data.py`).
const RELAY_OFFSETS_MAX: u64 = 1024;

/// Answers are kept for so many clients.
const CLIENTS_MAX: usize = 1 << 16;

const BYTES_S: f64 = (8 << 20) as f64;
const BURST_BYTES: f64 = BYTES_S / 8.0;

const REQUEST_BYTES: usize = 120;
const REPLY_BYTES: usize = 100;

/// Longer entries are Python's: what takes them on might not leave in one burst.
const ENTRY_BYTES_MAX: usize = 32 << 10;

/// A token for this entry, please, and send it on in my name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RelayAppend<'a> {
    /// What is asked and reported beside it.
    pub token_request: GetToken,
    /// The first offset that it may get.
    pub first: u64,
    /// Its id.
    pub entry_id: [u8; 16],
    /// Its bytes.
    pub entry: &'a [u8],
}

impl<'a> RelayAppend<'a> {
    /// Reads a message; None: it is another one, or none at all.
    pub fn read(head: &Head, body: &'a [u8]) -> Option<Self> {
        let (front, entry) = body.split_at_checked(4 * 8 + 16)?;
        if head.kind != RELAY_APPEND || head.offset > OFFSET_MAX {
            return None;
        }
        let mut fields = Fields(front);
        let token_request = GetToken {
            request: head.request,
            epoch: head.epoch,
            count: 1,
            oldest: fields.u64(),
            write_p99_us: fields.u64(),
            tokens_lost: fields.u64(),
            tokens_used: fields.u64(),
        };
        Some(Self { token_request, first: head.offset, entry_id: fields.array(), entry })
    }

    /// Lets one leave whose entry comes in parts.
    pub fn send(
        to: SocketAddr,
        token_request: &GetToken,
        first: u64,
        entry_id: &[u8; 16],
        entry: [&[u8]; 3],
        out: &mut Outbox,
    ) {
        let GetToken { request, epoch, oldest, write_p99_us, tokens_lost, tokens_used, .. } =
            *token_request;
        let head = Head { kind: RELAY_APPEND, request, epoch, offset: first, ..Head::default() };
        let fields = [oldest, write_p99_us, tokens_lost, tokens_used].map(u64::to_be_bytes);
        let [one, other, last] = entry;
        out.send(to, &head, &[fields.as_flattened(), entry_id, one, other, last]);
    }
}

/// The answer to one that was sent on: where the entry is going.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Relayed {
    /// Its offset.
    pub offset: u64,
    /// As in a `Grant`.
    pub window_end: u64,
    /// As in a `Grant`.
    pub write_p99_us: u64,
    /// As in a `Grant`.
    pub lost_permille: u64,
}

impl Relayed {
    /// Reads a message; None: it is another one, or none at all.
    pub fn read(head: &Head, body: &[u8]) -> Option<Self> {
        if head.kind != RELAYED || body.len() != 3 * 8 {
            return None;
        }
        let mut fields = Fields(body);
        let found = Self {
            offset: head.offset,
            window_end: fields.u64(),
            write_p99_us: fields.u64(),
            lost_permille: fields.u64(),
        };
        (found.offset.max(found.window_end) <= OFFSET_MAX).then_some(found)
    }

    /// Lets it leave.
    pub fn send(&self, to: SocketAddr, request: Request, epoch: u64, out: &mut Outbox) {
        let head = Head { kind: RELAYED, request, epoch, offset: self.offset, ..Head::default() };
        let fields = [self.window_end, self.write_p99_us, self.lost_permille];
        out.send(to, &head, &[fields.map(u64::to_be_bytes).as_flattened()]);
    }
}

/// The newest request of a client; without an answer, its entry was not sent and never will be.
type Last = (u64, Option<Relayed>);

/// What was carried for whom in one epoch.
#[derive(Debug)]
pub struct RelayState {
    last: HashMap<[u8; 16], Last>,
    bytes_left: f64,
    counted_at: f64,
}

impl RelayState {
    /// Makes one that has carried nothing yet.
    pub fn new(now: f64) -> Self {
        Self { last: HashMap::new(), bytes_left: BURST_BYTES, counted_at: now }
    }

    /// Returns a client's newest request, and its answer if the entry was sent on.
    pub fn last(&self, client: &[u8; 16]) -> Option<Last> {
        self.last.get(client).copied()
    }

    /// Tells whether a client's newest request can be noted.
    pub fn has_room(&self, client: &[u8; 16]) -> bool {
        self.last.len() < CLIENTS_MAX || self.last.contains_key(client)
    }

    /// Notes a client's newest request.
    pub fn record(&mut self, request: Request, relayed: Option<Relayed>) {
        self.last.insert(request.client, (request.sequence, relayed));
    }

    fn bytes_left(&self, now: f64) -> f64 {
        BURST_BYTES.min(self.bytes_left + (now - self.counted_at) * BYTES_S)
    }

    /// Tells whether so many bytes may leave now, and counts them.
    pub fn try_consume(&mut self, size: usize, now: f64) -> bool {
        (self.bytes_left, self.counted_at) = (self.bytes_left(now), now);
        let fits = size as f64 <= self.bytes_left;
        if fits {
            self.bytes_left -= size as f64;
        }
        fits
    }
}

/// Whom entries are sent to in an epoch.
#[derive(Debug)]
pub struct Relayer {
    /// What was sent on.
    pub state: Shared<RelayState>,
    /// The units of each chain of the open segment, head first.
    pub chains: Vec<Vec<SocketAddr>>,
}

impl Relayer {
    /// Returns the chain of an offset.
    fn chain_of(&self, offset: u64) -> &[SocketAddr] {
        &self.chains[(offset % self.chains.len() as u64) as usize]
    }

    /// Tells whether an entry may be sent on to an offset that it would get.
    pub fn may_send(&self, append: &RelayAppend<'_>, offset: u64, now: f64) -> bool {
        let (size, units) = (append.entry.len(), self.chain_of(offset).len());
        (append.first..append.first + RELAY_OFFSETS_MAX).contains(&offset)
            && size <= ENTRY_BYTES_MAX
            // Rule `three-times-at-most`.
            && (1 + units) * REPLY_BYTES <= 3 * (REQUEST_BYTES + size)
            && self.state.with(|state| {
                state.has_room(&append.token_request.request.client)
                    && (units * size) as f64 <= state.bytes_left(now)
            })
    }

    /// Sends an entry to all units of its chain, and then the answer to its client.
    pub fn send(
        &self,
        append: &RelayAppend<'_>,
        granted: &Grant,
        message: &Message<'_>,
        now: f64,
        out: &mut Outbox,
    ) {
        let Grant { request, epoch, offset, .. } = *granted;
        let size = self.chain_of(offset).len() * append.entry.len();
        let relayed = Relayed {
            offset,
            window_end: granted.window_end,
            write_p99_us: granted.write_p99_us,
            lost_permille: granted.lost_permille,
        };
        self.state.with(|state| {
            state.try_consume(size, now);
            state.record(request, Some(relayed));
        });
        let head = Head { kind: DELIVER, request, epoch, offset, ..Head::default() };
        let (window_end, client) = (granted.window_end.to_be_bytes(), pack_address(message.sender));
        for unit in self.chain_of(offset) {
            out.send(*unit, &head, &[&append.entry_id, &window_end, &client, append.entry]);
        }
        relayed.send(message.sender, request, epoch, out);
    }
}
