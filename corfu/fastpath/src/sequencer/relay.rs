//! The leader's side of a relayed append: it grants an offset and sends the entry to the units
//! itself. Mirrors `RelayState` and `RelayHandler` in `sequencer/handlers/`, which explain
//! the limits.

use std::collections::HashMap;
use std::net::SocketAddr;

use crate::link::data_messages::{DELIVER, OFFSET_MAX, pack_address};
use crate::link::frame::{Fields, Head, Request};
use crate::link::handler::Message;
use crate::link::outbox::Outbox;
use crate::link::token_messages::{GetToken, Grant};
use crate::shared::Shared;

const RELAY_APPEND: u8 = 18;
/// Message kind of `Relayed`.
pub const RELAYED: u8 = 19;

/// An entry is relayed only to an offset less than this far above `RelayAppend::first`
/// (`corfu/messages/data.py`).
const RELAY_OFFSETS_MAX: u64 = 1024;

/// Maximum number of clients whose last reply is cached.
const CLIENTS_MAX: usize = 1 << 16;

const BYTES_S: f64 = (8 << 20) as f64;
const BURST_BYTES: f64 = BYTES_S / 8.0;

const REQUEST_BYTES: usize = 120;
const REPLY_BYTES: usize = 100;

/// Larger entries go to Python, because their `Deliver` might not fit in one burst.
const ENTRY_BYTES_MAX: usize = 32 << 10;

/// Client to leader: a request to grant a token and relay the entry to its chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RelayAppend<'a> {
    /// The token request and write statistics that come with the entry.
    pub token_request: GetToken,
    /// The lowest offset that the entry may be assigned.
    pub first: u64,
    /// The entry id.
    pub entry_id: [u8; 16],
    /// The encoded entry.
    pub entry: &'a [u8],
}

impl<'a> RelayAppend<'a> {
    /// Decodes the message. Returns None if it has another kind or is malformed.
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

    /// Sends a `RelayAppend` whose entry is given in three parts.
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

/// Leader to client: the offset to which the entry was relayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Relayed {
    /// The granted offset.
    pub offset: u64,
    /// As in a `Grant`.
    pub window_end: u64,
    /// As in a `Grant`.
    pub write_p99_us: u64,
    /// As in a `Grant`.
    pub lost_permille: u64,
}

impl Relayed {
    /// Decodes the message. Returns None if it has another kind or is malformed.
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

    /// Sends this message.
    pub fn send(&self, to: SocketAddr, request: Request, epoch: u64, out: &mut Outbox) {
        let head = Head { kind: RELAYED, request, epoch, offset: self.offset, ..Head::default() };
        let fields = [self.window_end, self.write_p99_us, self.lost_permille];
        out.send(to, &head, &[fields.map(u64::to_be_bytes).as_flattened()]);
    }
}

/// The sequence number of a client's latest relay request, and the reply. Without a reply, the
/// entry was not relayed and never will be.
type Last = (u64, Option<Relayed>);

/// The latest relay of each client in one epoch, and a token bucket that limits relayed bytes.
#[derive(Debug)]
pub struct RelayState {
    last: HashMap<[u8; 16], Last>,
    bytes_left: f64,
    counted_at: f64,
}

impl RelayState {
    /// Creates the state with no clients and a full bucket.
    pub fn new(now: f64) -> Self {
        Self { last: HashMap::new(), bytes_left: BURST_BYTES, counted_at: now }
    }

    /// Returns a client's latest request, with its reply if the entry was relayed.
    pub fn last(&self, client: &[u8; 16]) -> Option<Last> {
        self.last.get(client).copied()
    }

    /// Returns true if a request of this client can be recorded.
    pub fn has_room(&self, client: &[u8; 16]) -> bool {
        self.last.len() < CLIENTS_MAX || self.last.contains_key(client)
    }

    /// Records a client's latest request.
    pub fn record(&mut self, request: Request, relayed: Option<Relayed>) {
        self.last.insert(request.client, (request.sequence, relayed));
    }

    fn bytes_left(&self, now: f64) -> f64 {
        BURST_BYTES.min(self.bytes_left + (now - self.counted_at) * BYTES_S)
    }

    /// Takes `size` bytes from the token bucket. Returns false, taking nothing, if it has too few.
    pub fn try_consume(&mut self, size: usize, now: f64) -> bool {
        (self.bytes_left, self.counted_at) = (self.bytes_left(now), now);
        let fits = size as f64 <= self.bytes_left;
        if fits {
            self.bytes_left -= size as f64;
        }
        fits
    }
}

/// Relays entries to the chains of one epoch.
#[derive(Debug)]
pub struct Relayer {
    /// The latest relays and the rate limit, shared with Python.
    pub state: Shared<RelayState>,
    /// The units of each chain of the open segment, head first.
    pub chains: Vec<Vec<SocketAddr>>,
}

impl Relayer {
    /// Returns the chain of an offset.
    fn chain_of(&self, offset: u64) -> &[SocketAddr] {
        &self.chains[(offset % self.chains.len() as u64) as usize]
    }

    /// Returns true if the entry may be relayed to `offset`, the next offset to be granted.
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

    /// Sends the entry to all units of its chain, and then the reply to the client.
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
