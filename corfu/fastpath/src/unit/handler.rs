//! The fast-path handler of a storage unit: the common cases of `writes.py`, `fills.py` and
//! `reads.py` in `storage_units/`. Python handles all other cases.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::ops::Range;

use crate::entry::ENTRY_BYTES_MAX;
use crate::entry_ids::{predecessor_distance, predecessor_of};
use crate::link::data_messages::{
    DELIVER, DURABLE, DurableEntry, FAN_OUT_WRITE, FILL, FILL_LIST, FORWARD, Forward,
    NOTICE_ENTRIES_MAX, OFFER, OFFSET_MAX, READ, READ_FILTERED, READ_PARTIAL, Read, WRITE, Write,
    read_durable, send_durable, send_stored, send_written,
};
use crate::link::frame::{Head, Request};
use crate::link::gather::GatherBuffer;
use crate::link::handler::{FastPathHandler, Message};
use crate::link::outbox::Outbox;
use crate::planted::planted;
use crate::shared::{Pause, Shared};
use crate::unit::chain_position::ChainPosition;
use crate::unit::confirmations::{Confirmation, Confirmations};
use crate::unit::deferred_reads::DeferredReads;
use crate::unit::early_notices::EarlyNotices;
use crate::unit::fills::{FillList, read_fill};
use crate::unit::filtered_read;
use crate::unit::index::{DATA, STATE_MASK, TENTATIVE};
use crate::unit::page_cache::ReadableFiles;
use crate::unit::parked::{ParkedRead, ParkedReads};
use crate::unit::reads::{Found, Replies, follows, is_scan};
use crate::unit::recent::StoredEntry;
use crate::unit::recent_streams::Filter;
use crate::unit::store::{Store, Unconfirmed, stored};
use crate::unit::tail::JournalTail;
use crate::unit::tentative::ConfirmTo;

/// The entry id that marks junk.
const JUNK_ID: [u8; 16] = [0; 16];

/// The most by which one token or `Forward` may advance the end of the window.
const WINDOW_OFFSETS_MAX: u64 = 1 << 20;

/// The first sequence number for the fast path's own requests. Python's start at 1.
const OWN_REQUESTS: u64 = 1 << 63;

/// Maximum number of messages that wait for a commit. Beyond it, requests go to Python.
const WAITING_MAX: usize = 65_536;

/// A Read with a longer wait may be that of a follower, which uses one id for all its Reads.
const SHORT_WAIT_MS: u32 = 20;

/// The unit settings that the fast path uses.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// True if entries are forwarded before their local commit.
    pub parallel_persist: bool,
    /// That applies only to entries of at least this size.
    pub parallel_bytes_min: usize,
    /// True if the unit accepts fan-out writes, in which entries bypass the upstream units.
    pub offers: bool,
    /// Maximum bytes of entries that are accepted but not yet durable. Python refuses any more.
    pub backlog_bytes_max: u64,
    /// Maximum number of offsets that one fill scans.
    pub fill_offsets_max: u64,
    /// Maximum number of offsets that one read scans.
    pub read_offsets_max: u64,
    /// Maximum number of parked reads.
    pub parked_max: usize,
    /// Maximum time that a read stays parked, whatever it requests.
    pub park_s_max: f64,
    /// The prefix of this process's own request ids.
    pub session: [u8; 16],
    /// Estimated microseconds per event-loop turn for Reads, and again for waking followers.
    pub turn_us: usize,
}

/// A received entry that belongs on this unit, and the client that waits for it.
#[derive(Clone)]
struct IncomingEntry {
    head: Head,
    client: SocketAddr,
    stored: StoredEntry,
}

impl IncomingEntry {
    /// Validates a received entry.
    fn admit(
        chain_position: &ChainPosition,
        message: &Message<'_>,
        client: SocketAddr,
        entry_id: [u8; 16],
        entry: &[u8],
    ) -> Option<Self> {
        let head = message.head;
        let in_chain =
            chain_position.holds(head.offset) && head.offset >= chain_position.first_offset;
        let has_valid_predecessor = predecessor_distance(&entry_id) == 0
            || matches!(head.kind, WRITE | FORWARD)
                && predecessor_of(&entry_id, head.offset).is_some_and(|predecessor| {
                    predecessor >= chain_position.first_offset.max(chain_position.readable_from)
                        && predecessor % chain_position.step == chain_position.residue
                });
        let eligible = in_chain
            && has_valid_predecessor
            && entry_id != JUNK_ID
            && entry.len() <= ENTRY_BYTES_MAX;
        eligible.then(|| Self {
            head: *head,
            client,
            stored: stored(entry_id, message.keep(entry)),
        })
    }

    fn confirm_to(&self, chain_position: &ChainPosition) -> ConfirmTo {
        ConfirmTo { request: self.head.request, client: self.client, next: chain_position.next }
    }

    /// Forwards the entry to the next unit or, at the tail unit, replies to the client.
    fn send_downstream(&self, next: Option<SocketAddr>, durable_above: bool, out: &mut Outbox) {
        let (entry_id, client) = (self.stored.name.entry_id, self.client);
        match next {
            None => send_written(client, &self.head, &entry_id, out),
            Some(next) => {
                let entry = &self.stored.entry;
                Forward { entry_id, durable_above, client, entry }.send(
                    next,
                    &self.head,
                    Some(entry),
                    out,
                );
            }
        }
    }
}

/// A journal file whose commits the fast path may start, because each is just the next batch.
pub struct JournalFile {
    /// The file's serial number.
    pub serial: u64,
    /// Starts the commit of a batch.
    pub begin: BeginCommit,
}

/// Starts to write and sync a batch at a position.
pub type BeginCommit = Box<dyn FnMut(u64, GatherBuffer) -> io::Result<CommitProgress> + Send>;

/// The state of a batch when `BeginCommit` returns.
pub enum CommitProgress {
    /// The batch is durable.
    Done,
    /// The batch is being written, and `committed` will be called when it is durable.
    InFlight,
    /// Python must write the batch.
    Delegated(GatherBuffer),
}

/// A message for the next unit or a client, which may have to wait for a commit.
#[derive(Clone)]
enum Outgoing {
    Entry(IncomingEntry),
    /// To the client: the entry is durable at this unit, regardless of the others.
    Stored(IncomingEntry, u64),
    /// To the next unit, which has the entry from the client: it is durable here and upstream.
    Notice(Head, DurableEntry),
    List(Head, FillList),
    Replies(Replies),
}

impl Outgoing {
    fn send(&self, next: Option<SocketAddr>, out: &mut Outbox) {
        match self {
            Outgoing::Entry(incoming) => incoming.send_downstream(next, true, out),
            Outgoing::Stored(IncomingEntry { head, client, stored }, unit) => {
                send_stored(*client, head, &stored.name.entry_id, *unit, out);
            }
            Outgoing::Notice(head, entry) => {
                send_durable(next.expect("a notice has a next unit"), head, &[*entry], out);
            }
            Outgoing::List(head, list) => list.send_downstream(next, head, out),
            Outgoing::Replies(replies) => replies.send(out),
        }
    }
}

/// A message to send once `commits` commits are done.
struct PendingSend {
    commits: u64,
    next: Option<SocketAddr>,
    outgoing: Outgoing,
}

/// The fast-path handler of a storage unit.
pub struct Unit {
    /// The unit's position in its chain. While it is None, all messages go to Python.
    pub chain_position: Option<ChainPosition>,
    /// Offsets at or above this are refused.
    pub window_end: u64,
    /// The offsets for which requests wait in Python. Only Python stores them, and then resumes
    /// those requests.
    pub awaited: BTreeSet<u64>,
    /// The unit's stored state.
    pub store: Store,
    /// The journal file whose commits this handler starts. If it is None, Python starts all
    /// commits.
    pub file: Option<JournalFile>,
    /// A batch whose commit has started and that Python must write: file serial, position and
    /// bytes.
    pub python_batch: Option<(u64, u64, GatherBuffer)>,
    /// The journal files from which this handler serves Reads.
    pub readable_files: ReadableFiles,
    /// Scans wait in Python's queue, so new ones must queue too.
    pub scans_queued: bool,
    deferred_reads: DeferredReads,
    /// Woken Reads remain only because the budget ran out; the next turn continues with them.
    pub waking: bool,
    /// Work done for readers in this turn: rule `bulk-work-yields`.
    spent_us: usize,
    confirmations: Shared<Confirmations>,
    early_notices: Shared<EarlyNotices>,
    parked: Shared<ParkedReads>,
    /// Parked filtered reads. Their filters are in `Store::streams`.
    filtered: Shared<ParkedReads>,
    settings: Settings,
    waiting: VecDeque<PendingSend>,
    sequence: u64,
}

impl FastPathHandler for Unit {
    fn handle(&mut self, message: &Message<'_>, now: f64, out: &mut Outbox) -> bool {
        let Some(chain_position) = self.chain_position else { return false };
        // Rule `epoch-before-identity`.
        if message.head.epoch != chain_position.epoch || self.waiting.len() >= WAITING_MAX {
            return false;
        }
        let done = match message.head.kind {
            WRITE => self.write(&chain_position, message, out),
            FORWARD => self.forward(&chain_position, message, out),
            FAN_OUT_WRITE | OFFER | DELIVER if !self.settings.offers => None,
            FAN_OUT_WRITE => self.fan_out_write(&chain_position, message, out),
            OFFER => self.offer(&chain_position, message, out),
            DELIVER if chain_position.previous.is_none() => {
                self.fan_out_write(&chain_position, message, out)
            }
            DELIVER => self.offer(&chain_position, message, out),
            DURABLE => self.notice(&chain_position, message, out),
            FILL => self.fill(&chain_position, message, now, out),
            FILL_LIST => self.fill_list(&chain_position, message, now, out),
            READ => self.read(&chain_position, message, now, out),
            READ_FILTERED | READ_PARTIAL => self.read_filtered(&chain_position, message, now, out),
            _ => None,
        };
        done.is_some()
    }

    fn has_kind(&self, kind: u8) -> bool {
        matches!(kind, WRITE | FORWARD | FAN_OUT_WRITE | OFFER | DELIVER | DURABLE)
            || matches!(kind, FILL | FILL_LIST | READ | READ_FILTERED | READ_PARTIAL)
    }

    fn share_with_thread(&self, pause: &Pause) {
        let Store { tail, index, memory, tentative, streams, reducer, .. } = &self.store;
        let pause = Some(pause);
        tail.share_with_thread(pause);
        index.share_with_thread(pause);
        memory.share_with_thread(pause);
        tentative.share_with_thread(pause);
        streams.share_with_thread(pause);
        if let Some(postings) = streams.with(|streams| streams.postings.clone()) {
            postings.share_with_thread(pause);
        }
        reducer.share_with_thread(pause);
        self.confirmations.share_with_thread(pause);
        self.early_notices.share_with_thread(pause);
        self.parked.share_with_thread(pause);
        self.filtered.share_with_thread(pause);
    }

    fn commits_done(&self) -> u64 {
        self.store.tail.with(|tail| tail.commits_done)
    }

    fn commit(&mut self, now: f64, out: &mut Outbox) -> io::Result<()> {
        self.spent_us = 0;
        self.wake(now, out);
        self.spent_us = 0;
        let Some(file) = &mut self.file else { return Ok(()) };
        let batch = self.store.tail.with(|tail| {
            let due = tail.count > 0 && tail.commits_begun == tail.commits_done;
            (due && tail.serial == file.serial).then(|| {
                tail.begin_commit();
                tail.take(false)
            })
        });
        if let Some((position, data)) = batch {
            match (file.begin)(position, data)? {
                CommitProgress::Done => self.committed(now, out),
                CommitProgress::InFlight => (),
                CommitProgress::Delegated(data) => {
                    self.python_batch = Some((file.serial, position, data))
                }
            }
        }
        Ok(())
    }

    fn committed(&mut self, now: f64, out: &mut Outbox) {
        self.store.tail.with(JournalTail::end_commit);
        self.release(now, out);
    }

    fn needs_python(&self) -> bool {
        // While a commit is in flight, its completion starts the next one.
        let due =
            |tail: &mut JournalTail| tail.count > 0 && tail.commits_begun == tail.commits_done;
        self.has_fresh() || self.python_batch.is_some() || self.store.tail.with(due)
    }

    fn release(&mut self, _now: f64, out: &mut Outbox) {
        let done = self.store.sync_commit_count();
        while self.waiting.front().is_some_and(|each| each.commits <= done) {
            let waiting = self.waiting.pop_front().expect("checked above");
            waiting.outgoing.send(waiting.next, out);
        }
        self.send_confirmations(out);
    }
}

/// The message handlers return None, without changing any state, if Python must handle the message.
impl Unit {
    /// Creates a handler that declines all messages until `chain_position` is set.
    pub fn new(
        settings: Settings,
        store: Store,
        confirmations: Shared<Confirmations>,
        early_notices: Shared<EarlyNotices>,
        parked: Shared<ParkedReads>,
        filtered: Shared<ParkedReads>,
    ) -> Self {
        Self {
            chain_position: None,
            window_end: 0,
            awaited: BTreeSet::new(),
            store,
            file: None,
            python_batch: None,
            readable_files: ReadableFiles::default(),
            scans_queued: false,
            deferred_reads: DeferredReads::default(),
            waking: false,
            spent_us: 0,
            confirmations,
            early_notices,
            parked,
            filtered,
            settings,
            waiting: VecDeque::new(),
            sequence: OWN_REQUESTS,
        }
    }

    /// Applies a probe's `closed_until` and window end, and returns the resulting window end.
    pub fn raise_marks(&mut self, closed_until: u64, window_end: u64) -> u64 {
        if let Some(position) = &mut self.chain_position {
            position.closed_until = position.closed_until.max(closed_until);
            position.start = position.start.max(closed_until);
        }
        self.window_end = self.window_end.max(window_end);
        self.window_end
    }

    /// Returns true if parked Reads have yet to be woken or served.
    pub fn has_fresh(&self) -> bool {
        self.store.has_fresh()
            || self.parked.with(|parked| parked.has_woken())
            || self.filtered.with(|parked| parked.has_woken())
    }

    /// Handles a `Write`: rule `head-decides`.
    fn write(
        &mut self,
        chain_position: &ChainPosition,
        message: &Message<'_>,
        out: &mut Outbox,
    ) -> Option<()> {
        let (incoming, window_end) = self.admit(chain_position, message)?;
        if chain_position.previous.is_some() {
            return None;
        }
        match self.store.cell(message.head.offset) {
            0 => self.put(chain_position, &incoming, out)?,
            _ => self.forward_duplicate(chain_position, &incoming, out)?,
        }
        self.window_end = window_end;
        Some(())
    }

    /// Validates an entry sent by a client or relayed by the leader. Returns it and the new window
    /// end.
    fn admit(
        &self,
        chain_position: &ChainPosition,
        message: &Message<'_>,
    ) -> Option<(IncomingEntry, u64)> {
        let write = Write::read(message)?;
        let Write { client, entry_id, entry, .. } = write;
        let incoming = IncomingEntry::admit(chain_position, message, client, entry_id, entry)?;
        let window_end = self.advanced_window_end(write.window_end);
        (message.head.offset < window_end).then_some((incoming, window_end))
    }

    /// Handles a `FanOutWrite`. It is like a `Write`, but the other units get the entry from the
    /// client.
    fn fan_out_write(
        &mut self,
        chain_position: &ChainPosition,
        message: &Message<'_>,
        out: &mut Outbox,
    ) -> Option<()> {
        let (incoming, window_end) = self.admit(chain_position, message)?;
        if chain_position.previous.is_some() {
            return None;
        }
        let Head { offset, epoch, .. } = incoming.head;
        if self.store.cell(offset) == 0 {
            self.can_store(&incoming)?;
            self.store.put(offset, epoch, incoming.stored.clone(), None);
        } else if !self.holds(&incoming) {
            return None;
        }
        self.acknowledge_fan_out(chain_position, incoming, out);
        self.window_end = window_end;
        Some(())
    }

    /// Handles an `Offer`, which may precede the upstream unit's notice: rule `offer-where-empty`.
    fn offer(
        &mut self,
        chain_position: &ChainPosition,
        message: &Message<'_>,
        out: &mut Outbox,
    ) -> Option<()> {
        let (incoming, window_end) = self.admit(chain_position, message)?;
        // The head unit refuses offers.
        chain_position.previous?;
        let Head { offset, epoch, request, .. } = incoming.head;
        let entry_id = incoming.stored.name.entry_id;
        let cell = self.store.cell(offset);
        if cell & STATE_MASK == TENTATIVE {
            let name = self.store.tentative.with(|table| table.get(offset).map(|entry| entry.name));
            if name != Some(incoming.stored.name) {
                return None;
            }
            self.send_when_durable(
                chain_position,
                Outgoing::Stored(incoming, chain_position.unit),
                out,
            );
        } else if cell != 0 {
            if !self.holds(&incoming) {
                return None;
            }
            self.send_when_durable(
                chain_position,
                Outgoing::Stored(incoming, chain_position.unit),
                out,
            );
        } else {
            self.can_store(&incoming)?;
            let stored = incoming.stored.clone();
            let early = self.early_notices.with(|table| table.take(offset, &entry_id));
            if early || planted("offered-entry-stored") {
                self.store.put(offset, epoch, stored, None);
                self.acknowledge_fan_out(chain_position, incoming, out);
            } else {
                // Only the next unit waits for the confirmation. The client gets a `Stored` below.
                let client = incoming.client;
                let next =
                    chain_position.next.map(|next| ConfirmTo { request, client, next: Some(next) });
                let unconfirmed = Unconfirmed { confirm_to: next, offered: true };
                self.store.put(offset, epoch, stored, Some(unconfirmed));
                self.send_when_durable(
                    chain_position,
                    Outgoing::Stored(incoming, chain_position.unit),
                    out,
                );
            }
        }
        self.window_end = window_end;
        Some(())
    }

    /// Returns true if exactly this entry is stored as DATA at its offset.
    fn holds(&self, incoming: &IncomingEntry) -> bool {
        let offset = incoming.head.offset;
        self.store.cell(offset) & STATE_MASK == DATA
            && self.store.memory.with(|memory| memory.name(offset)) == Some(incoming.stored.name)
    }

    /// Reports a stored entry, once it is durable, to the client and to the next unit, which has
    /// its own copy from the client.
    fn acknowledge_fan_out(
        &mut self,
        chain_position: &ChainPosition,
        incoming: IncomingEntry,
        out: &mut Outbox,
    ) {
        let Head { offset, epoch, .. } = incoming.head;
        let entry = (offset, incoming.stored.name.entry_id);
        self.send_when_durable(
            chain_position,
            Outgoing::Stored(incoming, chain_position.unit),
            out,
        );
        if chain_position.next.is_some() {
            let head = Head { request: self.new_request(), epoch, ..Head::default() };
            self.send_when_durable(chain_position, Outgoing::Notice(head, entry), out);
        }
    }

    /// Handles a `Forward`: stores the value that the head decided.
    fn forward(
        &mut self,
        chain_position: &ChainPosition,
        message: &Message<'_>,
        out: &mut Outbox,
    ) -> Option<()> {
        let forward = Forward::read(message)?;
        let (offset, client) = (message.head.offset, forward.client);
        let incoming =
            IncomingEntry::admit(chain_position, message, client, forward.entry_id, forward.entry)?;
        let window_end = self.advanced_window_end(offset + 1);
        // Rule `forwarded-only`.
        if chain_position.previous != Some(message.sender) || offset >= window_end {
            return None;
        }
        let early = !forward.durable_above
            && self.early_notices.with(|table| table.has(offset, &forward.entry_id));
        let cell = self.store.cell(offset);
        if cell & STATE_MASK == TENTATIVE {
            self.forward_again(chain_position, &incoming, forward.durable_above, out)?;
        } else if cell != 0 {
            self.forward_duplicate(chain_position, &incoming, out)?;
        } else if forward.durable_above || early {
            self.put(chain_position, &incoming, out)?;
        } else {
            self.put_tentative(chain_position, &incoming, out)?;
        }
        if early {
            self.early_notices.with(|table| table.take(offset, &forward.entry_id));
        }
        self.window_end = window_end;
        Some(())
    }

    /// Handles a `Durable` notice, which lists entries that are durable upstream.
    fn notice(
        &mut self,
        chain_position: &ChainPosition,
        message: &Message<'_>,
        out: &mut Outbox,
    ) -> Option<()> {
        let entries = read_durable(message)?;
        let in_chain = entries.iter().all(|(offset, _)| chain_position.holds(*offset));
        if chain_position.previous != Some(message.sender) || !in_chain {
            return None;
        }
        for (offset, entry_id) in entries {
            match self.store.tentative.with(|table| table.get(offset).map(|entry| entry.name)) {
                None => self.early_notices.with(|table| table.put(offset, entry_id)),
                Some(name) if name.entry_id == entry_id || planted("another-id-confirmed") => {
                    self.confirm(offset);
                }
                Some(_) => (),
            }
        }
        self.send_confirmations(out);
        Some(())
    }

    /// Handles a `Fill` at the head: stores junk, and lists the values for the next unit.
    fn fill(
        &mut self,
        chain_position: &ChainPosition,
        message: &Message<'_>,
        now: f64,
        out: &mut Outbox,
    ) -> Option<()> {
        let (start, end) = (message.head.offset, read_fill(message)?);
        if chain_position.previous.is_some()
            || start < chain_position.start
            || end > self.window_end
        {
            return None;
        }
        let range = (chain_position.first(start), end, chain_position.step);
        let (most, client) = (self.settings.fill_offsets_max, message.sender);
        let list = self.store.index.with(|index| {
            self.store.memory.with(|memory| FillList::plan(index, memory, range, most, client))
        })?;
        if !list.may_send(chain_position.next, now, out) {
            return None;
        }
        self.put_junk(chain_position, &list.empty)?;
        self.send_when_durable(chain_position, Outgoing::List(*message.head, list), out);
        Some(())
    }

    /// Handles a `FillList` whose entries are stored here.
    fn fill_list(
        &mut self,
        chain_position: &ChainPosition,
        message: &Message<'_>,
        now: f64,
        out: &mut Outbox,
    ) -> Option<()> {
        // A fill that this unit requested for its own repair gets no reply, so Python handles it.
        let own = message.head.request.client == self.settings.session;
        if chain_position.previous != Some(message.sender)
            || message.head.offset < chain_position.start
            || own
        {
            return None;
        }
        let list = self.store.index.with(|index| {
            let in_chain = |offset| chain_position.holds(offset);
            let step = chain_position.step;
            self.store
                .memory
                .with(|memory| FillList::compare(index, memory, message, step, in_chain))
        })?;
        let window_end = self.advanced_window_end(list.end);
        if list.end > window_end || !list.may_send(chain_position.next, now, out) {
            return None;
        }
        self.put_junk(chain_position, &list.empty)?;
        self.window_end = window_end;
        self.send_when_durable(chain_position, Outgoing::List(*message.head, list), out);
        Some(())
    }

    /// Stores junk in all of these runs of EMPTY offsets, or in none.
    fn put_junk(&mut self, chain_position: &ChainPosition, runs: &[Range<u64>]) -> Option<()> {
        let is_awaited = runs.iter().any(|run| self.awaited.range(run.clone()).next().is_some());
        if is_awaited || !runs.is_empty() && !self.store.has_junk_room(runs.len()) {
            return None;
        }
        for run in runs {
            let commit = self.store.put_junk(run, chain_position.step, chain_position.epoch);
            self.chain_position =
                Some(ChainPosition { other_commit: commit as i64, ..*chain_position });
        }
        Some(())
    }

    /// Handles a `Read`. Only the tail unit serves values.
    fn read(
        &mut self,
        chain_position: &ChainPosition,
        message: &Message<'_>,
        now: f64,
        out: &mut Outbox,
    ) -> Option<()> {
        let (read, sender) = (Read::of(message)?, message.sender);
        self.admit_read(chain_position, &read)?;
        // As in Python, a follower that needs the files does not stay parked.
        let files = Some(&mut self.readable_files).filter(|_| !follows(&read));
        let found =
            Found::find(&self.store, chain_position, &read, self.settings.read_offsets_max, files);
        self.spent_us += std::mem::take(&mut self.readable_files.spent_us);
        let mut found = found?;
        self.spent_us += found.cost_us();
        let until = now + (f64::from(read.wait_ms) / 1000.0).min(self.settings.park_s_max);
        if read.wait_ms > 0 && found.is_empty() && found.end == read.end {
            return self.park(&self.parked, ParkedRead::new(read, sender, until));
        }
        let mut searched = read;
        let rest = found.rest(&read, &mut searched);
        let replies = found.replies(&searched, sender, chain_position.trim_mark);
        if !replies.may_send(now, out) {
            return None;
        }
        match rest {
            Some(read) => {
                let parked = ParkedRead { answered: true, ..ParkedRead::new(read, sender, until) };
                self.park(&self.parked, parked)?
            }
            None => self.parked.with(|parked| parked.drop(&read.request)),
        }
        self.reply(chain_position, replies, out);
        Some(())
    }

    /// Returns None if a Read is invalid here, or must wait for its turn in Python's scheduler.
    fn admit_read(&mut self, chain_position: &ChainPosition, read: &Read) -> Option<()> {
        let valid = chain_position.next.is_none() && read.offset < read.end;
        if !valid || self.deferred_reads.contains(&read.request) {
            return None;
        }
        let overtakes = self.scans_queued && is_scan(&self.store, chain_position, read);
        let must_wait = overtakes || self.spent_us >= self.settings.turn_us;
        if must_wait && read.wait_ms <= SHORT_WAIT_MS {
            self.deferred_reads.insert(&read.request);
        }
        (!must_wait).then_some(())
    }

    /// Handles a `ReadFiltered` or `ReadPartial`.
    fn read_filtered(
        &mut self,
        chain_position: &ChainPosition,
        message: &Message<'_>,
        now: f64,
        out: &mut Outbox,
    ) -> Option<()> {
        let ((read, only, pushes), sender) = (filtered_read::decode(message)?, message.sender);
        self.admit_read(chain_position, &read)?;
        let until = now + (f64::from(read.wait_ms) / 1000.0).min(self.settings.park_s_max);
        let parked = ParkedRead { pushes, ..ParkedRead::new(read, sender, until) };
        self.serve(chain_position, parked, only, now, out)
    }

    /// Answers a filtered read, or parks it if there is nothing to return yet.
    fn serve(
        &mut self,
        chain_position: &ChainPosition,
        parked: ParkedRead,
        only: Filter,
        now: f64,
        out: &mut Outbox,
    ) -> Option<()> {
        let read = parked.read;
        let found = Found::filter(
            &self.store,
            chain_position,
            &read,
            &only,
            self.settings.read_offsets_max,
        )?;
        let passed_over = found.end.saturating_sub(read.offset) / chain_position.step;
        self.spent_us += found.cost_us() + passed_over as usize / 64;
        if found.is_empty() && found.end < read.end && now < parked.until {
            self.park(&self.filtered, parked)?;
            let awaited = (read.end < OFFSET_MAX).then_some(found.end);
            self.store.streams.with(|streams| streams.watch(read.request, only, awaited));
            return Some(());
        }
        let rest = found.rest_after_push(&read).filter(|_| parked.pushes && now < parked.until);
        let answered = Read { end: rest.map_or(read.end, |rest| rest.offset), ..read };
        let replies = found.replies(&answered, parked.sender, chain_position.trim_mark);
        if !replies.may_send(now, out) {
            return None;
        }
        if let Some(read) = rest {
            self.park_rest(ParkedRead { read, ..parked }, only)?;
        } else {
            self.filtered.with(|table| table.drop(&read.request));
            self.store.streams.with(|streams| streams.unwatch(read.request));
        }
        self.reply(chain_position, replies, out);
        Some(())
    }

    /// Parks a filtered read for the offsets after a push.
    fn park_rest(&self, rest: ParkedRead, only: Filter) -> Option<()> {
        self.park(&self.filtered, rest)?;
        // A match may already be stored beyond the push, and would never wake the read.
        if only.lists_open || self.store.index.with(|index| index.end) > rest.read.offset {
            self.filtered.with(|table| table.wake_requests(&[rest.read.request]));
        }
        self.store.streams.with(|streams| streams.watch(rest.read.request, only, None));
        Some(())
    }

    /// Sends a read's reply at once if its values are durable, and otherwise after the commit.
    fn reply(&mut self, chain_position: &ChainPosition, replies: Replies, out: &mut Outbox) {
        if replies.durable {
            replies.send(out);
        } else {
            self.send_when_durable(chain_position, Outgoing::Replies(replies), out);
        }
    }

    /// Parks a read if there is room and Python's timer will fire by the time the read expires.
    fn park(&self, table: &Shared<ParkedReads>, read: ParkedRead) -> Option<()> {
        table.with(|parked| {
            let watched = parked.deadline.is_some_and(|deadline| deadline <= read.until);
            if !watched || parked.len() >= self.settings.parked_max {
                return None;
            }
            parked.put(read);
            Some(())
        })
    }

    /// Wakes the parked Reads that new values concern, and serves them within the turn's budget.
    ///
    /// A value need not be committed yet: the reply then waits for the commit too.
    fn wake(&mut self, now: f64, out: &mut Outbox) {
        self.waking = false;
        let Some(chain_position) = self.chain_position else { return };
        if let Some((low, high)) = self.store.fresh.take() {
            self.parked.with(|parked| parked.wake(low, high + 1));
            let woken = self.store.streams.with(|streams| {
                streams.wake(low, high + 1);
                streams.take_woken()
            });
            self.filtered.with(|parked| parked.wake_requests(&woken));
        }
        // Both queues advance in each round, so that neither starves the other.
        while self.serve_woken(&chain_position, now, out).is_some()
            | self.serve_woken_filtered(&chain_position, now, out).is_some()
        {
            if self.spent_us >= self.settings.turn_us {
                self.waking = true;
                return;
            }
        }
    }

    /// Serves the first woken Read; returns None if there is none, or Python must serve it.
    fn serve_woken(
        &mut self,
        chain_position: &ChainPosition,
        now: f64,
        out: &mut Outbox,
    ) -> Option<()> {
        let (parked, start, end) = self.parked.with(|parked| parked.first_woken())?;
        let (read, mut searched) = (parked.read, parked.read);
        if read.epoch != chain_position.epoch || parked.until <= now {
            return None;
        }
        if follows(&read) {
            (searched.offset, searched.end) = (read.offset.max(start), read.end.min(end));
        }
        let mut found = Found::find(
            &self.store,
            chain_position,
            &searched,
            self.settings.read_offsets_max,
            None,
        )?;
        self.spent_us += found.cost_us();
        if found.is_empty() {
            self.parked.with(ParkedReads::sleep);
            return Some(());
        }
        let rest = found.rest(&read, &mut searched);
        let replies = found.replies(&searched, parked.sender, chain_position.trim_mark);
        if !replies.may_send(now, out) {
            return None;
        }
        self.parked.with(|reads| match rest {
            Some(read) => reads.put(ParkedRead { read, answered: true, ..parked }),
            None => reads.drop(&read.request),
        });
        self.reply(chain_position, replies, out);
        Some(())
    }

    /// Does the same for the first woken filtered Read.
    fn serve_woken_filtered(
        &mut self,
        chain_position: &ChainPosition,
        now: f64,
        out: &mut Outbox,
    ) -> Option<()> {
        let (parked, ..) = self.filtered.with(|parked| parked.first_woken())?;
        if parked.read.epoch != chain_position.epoch {
            return None;
        }
        let only = self.store.streams.with(|streams| streams.filter_of(&parked.read.request));
        self.serve(chain_position, parked, only.expect("a parked Read is watched"), now, out)
    }

    /// Stores an entry that is durable upstream and forwards it, at once with `parallel_persist`.
    fn put(
        &mut self,
        chain_position: &ChainPosition,
        incoming: &IncomingEntry,
        out: &mut Outbox,
    ) -> Option<()> {
        self.can_store(incoming)?;
        let Head { offset, epoch, .. } = incoming.head;
        let commit = self.store.put(offset, epoch, incoming.stored.clone(), None);
        let is_parallel = self.settings.parallel_persist
            && incoming.stored.entry.len() >= self.settings.parallel_bytes_min;
        if chain_position.next.is_some() && is_parallel {
            let entry_id = incoming.stored.name.entry_id;
            let confirmation =
                confirmation(incoming.confirm_to(chain_position), epoch, offset, entry_id);
            self.confirmations.with(|confirmations| confirmations.put(commit as i64, confirmation));
            incoming.send_downstream(chain_position.next, false, out);
        } else {
            self.send_when_durable(chain_position, Outgoing::Entry(incoming.clone()), out);
        }
        Some(())
    }

    /// Stores an entry that an upstream unit may still lose, and forwards it as not yet durable.
    /// Rule `tentative-hidden` applies to it.
    fn put_tentative(
        &mut self,
        chain_position: &ChainPosition,
        incoming: &IncomingEntry,
        out: &mut Outbox,
    ) -> Option<()> {
        self.can_store(incoming)?;
        let Head { offset, epoch, .. } = incoming.head;
        let unconfirmed =
            Unconfirmed { confirm_to: Some(incoming.confirm_to(chain_position)), offered: false };
        self.store.put(offset, epoch, incoming.stored.clone(), Some(unconfirmed));
        if chain_position.next.is_some() {
            incoming.send_downstream(chain_position.next, false, out);
        }
        Some(())
    }

    /// Handles a repeated `Forward` of a tentative entry, which may be durable upstream by now.
    fn forward_again(
        &mut self,
        chain_position: &ChainPosition,
        incoming: &IncomingEntry,
        durable_above: bool,
        out: &mut Outbox,
    ) -> Option<()> {
        let offset = incoming.head.offset;
        self.store.tentative.with(|table| {
            let same = table.get(offset)?.name == incoming.stored.name;
            same.then(|| table.wait(offset, incoming.confirm_to(chain_position)))
        })?;
        if durable_above {
            self.confirm(offset);
            self.send_confirmations(out);
            // Rule `repeat-is-flagged`: downstream units may have missed the first `Forward`.
            if chain_position.next.is_some() {
                self.send_when_durable(chain_position, Outgoing::Entry(incoming.clone()), out);
            }
        } else if chain_position.next.is_some() {
            incoming.send_downstream(chain_position.next, false, out);
        }
        Some(())
    }

    /// Forwards a duplicate of a stored entry: rule `repeat-is-flagged`.
    fn forward_duplicate(
        &mut self,
        chain_position: &ChainPosition,
        incoming: &IncomingEntry,
        out: &mut Outbox,
    ) -> Option<()> {
        if !self.holds(incoming) {
            return None;
        }
        self.send_when_durable(chain_position, Outgoing::Entry(incoming.clone()), out);
        Some(())
    }

    /// Sends a message once everything stored so far is durable here: rule `held-above-first`.
    fn send_when_durable(
        &mut self,
        chain_position: &ChainPosition,
        outgoing: Outgoing,
        out: &mut Outbox,
    ) {
        let (commits, done) = self.store.tail.with(|tail| (tail.commits_needed, tail.commits_done));
        if commits <= done || planted("answered-before-the-commit") {
            outgoing.send(chain_position.next, out);
        } else {
            self.waiting.push_back(PendingSend { commits, next: chain_position.next, outgoing });
        }
    }

    /// Promotes a tentative entry to DATA, and queues its confirmation.
    fn confirm(&mut self, offset: u64) {
        let Some(entry) = self.store.confirm(offset) else { return };
        if let Some(confirm_to) = entry.confirm_to {
            let confirmation = confirmation(confirm_to, entry.epoch, offset, entry.name.entry_id);
            self.confirmations.with(|confirmations| confirmations.put(entry.commit, confirmation));
        }
    }

    /// Sends the confirmations of completed commits to the next unit or the clients: rule
    /// `notice-after-fsync`.
    fn send_confirmations(&mut self, out: &mut Outbox) {
        let ahead = u64::from(planted("told-before-the-commit"));
        let done = self.store.tail.with(|tail| tail.commits_done) + ahead;
        let mut notices: Vec<(SocketAddr, u64, Vec<DurableEntry>)> = Vec::new();
        let mut written = Vec::new();
        for confirmation in self.confirmations.with(|confirmations| confirmations.take(done as i64))
        {
            let entry = (confirmation.offset, confirmation.entry_id);
            if confirmation.request.is_some() {
                written.push(confirmation);
            } else if let Some(notice) = notices
                .iter_mut()
                .find(|each| (each.0, each.1) == (confirmation.to, confirmation.epoch))
            {
                notice.2.push(entry);
            } else {
                notices.push((confirmation.to, confirmation.epoch, vec![entry]));
            }
        }
        for (next, epoch, entries) in notices {
            for part in entries.chunks(NOTICE_ENTRIES_MAX) {
                let head = Head { request: self.new_request(), epoch, ..Head::default() };
                send_durable(next, &head, part, out);
            }
        }
        for confirmation in written {
            let request = confirmation.request.expect("a confirmation for a client has a request");
            let head = Head {
                request,
                epoch: confirmation.epoch,
                offset: confirmation.offset,
                ..Head::default()
            };
            send_written(confirmation.to, &head, &confirmation.entry_id, out);
        }
    }

    fn new_request(&mut self) -> Request {
        self.sequence += 1;
        Request { client: self.settings.session, sequence: self.sequence }
    }

    fn can_store(&self, incoming: &IncomingEntry) -> Option<()> {
        let (offset, name) = (incoming.head.offset, &incoming.stored.name);
        // Rule `stored-after-predecessor`. A head has no tentative entry of its own epoch.
        let has_predecessor = predecessor_of(&name.entry_id, offset).is_none_or(|predecessor| {
            matches!(self.store.cell(predecessor) & STATE_MASK, DATA | TENTATIVE)
        });
        if !(has_predecessor || planted("stored-before-predecessor"))
            || self.awaited.contains(&offset)
        {
            return None;
        }
        let length = name.length;
        let backlog = self.store.memory.with(|memory| memory.uncommitted_bytes);
        let admitted = backlog == 0 || backlog + length <= self.settings.backlog_bytes_max;
        (admitted && self.store.has_room(length as usize)).then_some(())
    }

    /// Returns the new window end after a token or `Forward` has claimed `end`: rule `window-end`.
    fn advanced_window_end(&self, end: u64) -> u64 {
        end.min(self.window_end + WINDOW_OFFSETS_MAX).max(self.window_end)
    }
}

/// Builds the confirmation to send once an entry is durable here and upstream.
fn confirmation(
    confirm_to: ConfirmTo,
    epoch: u64,
    offset: u64,
    entry_id: [u8; 16],
) -> Confirmation {
    let (to, request) = match confirm_to.next {
        Some(next) => (next, None),
        None => (confirm_to.client, Some(confirm_to.request)),
    };
    Confirmation { to, epoch, offset, entry_id, request }
}
