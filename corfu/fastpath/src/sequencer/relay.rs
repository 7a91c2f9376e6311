//! The leader's side of a relayed append: it grants an offset and sends the entry to the units
//! itself. Mirrors `RelayState` and `RelayHandler` in `sequencer/handlers/`, which explain
//! the limits.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;

use crate::link::data_messages::{DELIVER, OFFSET_MAX, pack_address};
use crate::link::frame::{Fields, Head, Request};
use crate::link::gather::Piece;
use crate::link::handler::Message;
use crate::link::outbox::Outbox;
use crate::link::token_messages::{Condition, GetToken, Grant};
use crate::shared::Shared;

const RELAY_APPEND: u8 = 18;
const RELAY_APPEND_IF: u8 = 27;
/// Message kind of `Relayed`.
pub const RELAYED: u8 = 19;

/// An entry is relayed only to an offset less than this far above `RelayAppend::first`
/// (`corfu/messages/data.py`).
const RELAY_OFFSETS_MAX: u64 = 1024;
const RELAY_IF_OFFSETS_MAX: u64 = 1 << 20;

/// Maximum number of clients whose replies are cached.
const CLIENTS_MAX: usize = 1 << 16;

/// Maximum number of cached replies of one client, and of all. Each client may have one anyway.
const CLIENT_REPLIES_MAX: usize = 4096;
const REPLIES_MAX: usize = 1 << 18;

const BYTES_S: f64 = (8 << 20) as f64;
const BURST_BYTES: f64 = BYTES_S / 8.0;

const REQUEST_BYTES: usize = 120;
const REPLY_BYTES: usize = 100;

/// The largest entry that is relayed (`corfu/messages/data.py`).
pub const RELAY_BYTES_MAX: usize = 60 << 10;

/// Client to leader: a request to grant a token and relay the entry to its chain. It is a
/// `RelayAppend` or a `RelayAppendIf`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RelayAppend<'a> {
    /// The token request and write statistics that come with the entry.
    pub token_request: GetToken,
    /// The lowest offset that the entry may be assigned.
    pub first: u64,
    /// The number of offsets from `first` on to which the entry may be relayed.
    pub offsets: u64,
    /// The condition of the token, if it has one.
    pub condition: Option<Condition<&'a [u8]>>,
    /// The entry id.
    pub entry_id: [u8; 16],
    /// The encoded entry.
    pub entry: &'a [u8],
}

impl<'a> RelayAppend<'a> {
    /// The message kinds that `read` accepts.
    pub const KINDS: [u8; 2] = [RELAY_APPEND, RELAY_APPEND_IF];

    /// Decodes the message. Returns None if it has another kind or is malformed.
    pub fn read(head: &Head, body: &'a [u8]) -> Option<Self> {
        let (front, rest) = body.split_at_checked(4 * 8 + 16)?;
        if !Self::KINDS.contains(&head.kind) || head.offset > OFFSET_MAX {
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
        let entry_id = fields.array();
        let (offsets, condition, entry) = if head.kind == RELAY_APPEND {
            (RELAY_OFFSETS_MAX, None, rest)
        } else {
            let (front, rest) = rest.split_at_checked(2 * 8 + 2)?;
            let mut fields = Fields(front);
            let (snapshot, reads) = (fields.u64(), fields.u64());
            let (hashes, entry) =
                rest.split_at_checked(8 * usize::from(u16::from_be_bytes(fields.array())))?;
            let condition = Condition::new(snapshot, reads, hashes)?;
            (RELAY_IF_OFFSETS_MAX, Some(condition).filter(|it| it.count() > 0), entry)
        };
        Some(Self { token_request, first: head.offset, offsets, condition, entry_id, entry })
    }

    /// Sends a `RelayAppend`. With the fields of a `condition`, it is a `RelayAppendIf`.
    pub fn send<'e>(
        to: SocketAddr,
        token_request: &GetToken,
        first: u64,
        entry_id: &[u8; 16],
        condition: Option<(u64, u64, &[u8])>,
        entry: impl Iterator<Item = Piece<'e>>,
        out: &mut Outbox,
    ) {
        let GetToken { request, epoch, oldest, write_p99_us, tokens_lost, tokens_used, .. } =
            *token_request;
        let head = Head { kind: RELAY_APPEND, request, epoch, offset: first, ..Head::default() };
        let fields = [oldest, write_p99_us, tokens_lost, tokens_used].map(u64::to_be_bytes);
        let fields = fields.as_flattened();
        let send = |head: &Head, fixed: &[&[u8]]| {
            // An entry of short records has three pieces.
            let mut pieces = Vec::with_capacity(fixed.len() + 3);
            pieces.extend(fixed.iter().map(|part| Piece::from(*part)));
            for piece in entry {
                pieces.push(piece);
            }
            out.send_pieces(to, head, &pieces);
        };
        let Some((snapshot, reads, hashes)) = condition else {
            return send(&head, &[fields, entry_id]);
        };
        let own = [snapshot, reads].map(u64::to_be_bytes);
        let count = ((hashes.len() / 8) as u16).to_be_bytes();
        let parts = [fields, entry_id, own.as_flattened(), &count, hashes];
        send(&Head { kind: RELAY_APPEND_IF, ..head }, &parts);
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

/// The relay requests of one client; see `_ClientRelays` in `sequencer/handlers/grants.py`.
#[derive(Debug, Default)]
struct ClientRelays {
    floor: u64,
    last_unrecorded: Option<u64>,
    replies: BTreeMap<u64, Option<Relayed>>,
}

/// The recent relays of each client in one epoch, and a token bucket that limits relayed bytes.
#[derive(Debug)]
pub struct RelayState {
    clients: HashMap<[u8; 16], ClientRelays>,
    replies: usize,
    bytes_left: f64,
    counted_at: f64,
}

impl RelayState {
    /// Creates the state with no clients and a full bucket.
    pub fn new(now: f64) -> Self {
        Self { clients: HashMap::new(), replies: 0, bytes_left: BURST_BYTES, counted_at: now }
    }

    /// Returns true if the client no longer waits for this request.
    pub fn is_forgotten(&self, request: Request) -> bool {
        self.clients.get(&request.client).is_some_and(|client| request.sequence < client.floor)
    }

    /// Returns the reply to a request whose entry was relayed.
    pub fn relayed(&self, request: Request) -> Option<Relayed> {
        *self.clients.get(&request.client)?.replies.get(&request.sequence)?
    }

    /// Returns true if the request is certainly new, and there is room to record it.
    fn admits(&self, request: Request) -> bool {
        let Some(client) = self.clients.get(&request.client) else {
            return self.clients.len() < CLIENTS_MAX;
        };
        let count = client.replies.len();
        Some(request.sequence) > client.last_unrecorded
            && !client.replies.contains_key(&request.sequence)
            && (count == 0 || count < CLIENT_REPLIES_MAX && self.replies < REPLIES_MAX)
    }

    /// Records a request, and drops the client's replies below `oldest`. Returns true, at most once
    /// for each request, if its entry may be relayed.
    pub fn begin(&mut self, request: Request, oldest: u64) -> bool {
        if self.clients.len() >= CLIENTS_MAX && !self.clients.contains_key(&request.client) {
            return false;
        }
        let client = self.clients.entry(request.client).or_default();
        client.floor = client.floor.max(oldest.min(request.sequence));
        while let Some(first) = client.replies.first_entry()
            && *first.key() < client.floor
        {
            first.remove();
            self.replies -= 1;
        }
        let is_admitted = self.admits(request);
        let client = self.clients.entry(request.client).or_default();
        if is_admitted {
            client.replies.insert(request.sequence, None);
            self.replies += 1;
        } else if !client.replies.contains_key(&request.sequence) {
            client.last_unrecorded = client.last_unrecorded.max(Some(request.sequence));
        }
        is_admitted
    }

    /// Records the reply to a request that `begin` has admitted, unless it is forgotten.
    pub fn record(&mut self, request: Request, relayed: Relayed) {
        let client = self.clients.get_mut(&request.client);
        if let Some(reply) = client.and_then(|client| client.replies.get_mut(&request.sequence)) {
            *reply = Some(relayed);
        }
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
    /// The recent relays and the rate limit, shared with Python.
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
        (append.first..append.first + append.offsets).contains(&offset)
            && size <= RELAY_BYTES_MAX
            // Rule `three-times-at-most`.
            && (1 + units) * REPLY_BYTES <= 3 * (REQUEST_BYTES + size)
            && self.state.with(|state| {
                state.admits(append.token_request.request)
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
            state.begin(request, append.token_request.oldest);
            state.record(request, relayed);
        });
        let head = Head { kind: DELIVER, request, epoch, offset, ..Head::default() };
        let (window_end, client) = (granted.window_end.to_be_bytes(), pack_address(message.sender));
        for unit in self.chain_of(offset) {
            out.send(*unit, &head, &[&append.entry_id, &window_end, &client, append.entry]);
        }
        relayed.send(message.sender, request, epoch, out);
    }
}
