//! Fills that list stored entries, or store a little junk: the common cases of
//! `storage_units/handlers/fills.py`.
//!
//! Python handles long runs of junk, missing entries, and damaged, tentative or lost offsets.

use std::net::SocketAddr;
use std::ops::Range;

use crate::link::data_messages::{FILL_LIST, FILLED, OFFSET_MAX, pack_address, take_address};
use crate::link::frame::{Fields, Head};
use crate::link::handler::Message;
use crate::link::outbox::Outbox;
use crate::unit::index::{DATA, JUNK, OffsetIndex, STATE_MASK};
use crate::unit::recent::EntryCache;

/// Maximum number of entries in one list.
const HELD_MAX: usize = 1024;

/// Maximum number of junk offsets in one list. Python schedules the others: rule
/// `bulk-work-yields`.
const JUNK_OFFSETS_MAX: usize = 256;

/// Size of a list's fixed fields: its end, and its counts of junk runs and of entries.
const LIST_BYTES: usize = 12;

/// Size of one listed run of junk: its start and end.
const RUN_BYTES: usize = 16;

/// Size of one listed entry: offset, state, id and digest.
const HELD_BYTES: usize = 33;

/// The list of a chain's values in a range. It travels down the chain and then to the requester.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FillList {
    /// The requester's address.
    pub client: SocketAddr,
    /// The end of the listed range, which may be lower than the requested end.
    pub end: u64,
    /// The runs in which this unit has yet to store junk.
    pub empty: Vec<Range<u64>>,
    list: Vec<u8>,
}

/// The junk of a list, as runs of the chain's offsets. Each run ends right after its last offset.
struct JunkOffsets {
    step: u64,
    count: usize,
    all: Vec<Range<u64>>,
    empty: Vec<Range<u64>>,
}

impl JunkOffsets {
    fn new(step: u64) -> Self {
        Self { step, count: 0, all: Vec::new(), empty: Vec::new() }
    }

    /// Adds an offset above all earlier ones. Returns None if it is neither junk nor EMPTY, or
    /// there are too many.
    fn add(&mut self, index: &OffsetIndex, offset: u64) -> Option<()> {
        match index.get(offset) & STATE_MASK {
            0 => extend_runs(&mut self.empty, offset, self.step),
            JUNK => (),
            _ => return None,
        }
        extend_runs(&mut self.all, offset, self.step);
        self.count += 1;
        (self.count <= JUNK_OFFSETS_MAX).then_some(())
    }
}

fn extend_runs(runs: &mut Vec<Range<u64>>, offset: u64, step: u64) {
    match runs.last_mut() {
        Some(last) if last.end - 1 + step == offset => last.end = offset + 1,
        _ => runs.push(offset..offset + 1),
    }
}

/// Decodes an unconditional `Fill` and returns the end of its range. Returns None for any other.
pub fn read_fill(message: &Message<'_>) -> Option<u64> {
    let body: &[u8; 9] = message.body.try_into().ok()?;
    let mut fields = Fields(body);
    let (end, only_if_written) = (fields.u64(), fields.u8());
    (message.head.offset < end && end <= OFFSET_MAX && only_if_written == 0).then_some(end)
}

impl FillList {
    /// Decides the value of every `step`-th offset in `[start, end)`, up to the size limit, as
    /// `plan_at_head` does. Returns None if one of the offsets needs Python.
    pub fn plan(
        index: &OffsetIndex,
        memory: &EntryCache,
        (start, mut end, step): (u64, u64, u64),
        offsets_max: u64,
        client: SocketAddr,
    ) -> Option<Self> {
        let (mut junk, mut rows) = (JunkOffsets::new(step), Vec::new());
        for (examined, offset) in (0..).zip((start..end).step_by(step as usize)) {
            if examined == offsets_max || rows.len() == HELD_MAX * HELD_BYTES {
                end = offset;
                break;
            }
            if let Some(row) = held(index, memory, offset) {
                rows.extend_from_slice(&offset.to_be_bytes());
                rows.extend_from_slice(&row);
            } else {
                junk.add(index, offset)?;
            }
        }
        let mut list = Vec::with_capacity(LIST_BYTES + junk.all.len() * RUN_BYTES + rows.len());
        list.extend_from_slice(&end.to_be_bytes());
        list.extend_from_slice(&(junk.all.len() as u16).to_be_bytes());
        list.extend_from_slice(&((rows.len() / HELD_BYTES) as u16).to_be_bytes());
        for run in &junk.all {
            list.extend_from_slice(&run.start.to_be_bytes());
            list.extend_from_slice(&run.end.to_be_bytes());
        }
        list.extend_from_slice(&rows);
        Some(Self { client, end, empty: junk.empty, list })
    }

    /// Decodes a list. Returns None unless `here` accepts all its offsets, this unit stores exactly
    /// the listed entries, and the listed junk is stored or EMPTY.
    pub fn compare(
        index: &OffsetIndex,
        memory: &EntryCache,
        message: &Message<'_>,
        step: u64,
        here: impl Fn(u64) -> bool,
    ) -> Option<Self> {
        let (client, list) = take_address(message.body)?;
        let (front, rest) = list.split_at_checked(LIST_BYTES)?;
        let mut front = Fields(front);
        let (end, run_count, count) = (front.u64(), front.u16(), usize::from(front.u16()));
        let (runs, rows) = rest.split_at_checked(usize::from(run_count) * RUN_BYTES)?;
        let whole = rows.len() == count * HELD_BYTES;
        if count > HELD_MAX || !whole || message.head.offset >= end || end > OFFSET_MAX {
            return None;
        }
        let mut least = message.head.offset;
        for row in rows.chunks_exact(HELD_BYTES) {
            let (offset, named) = row.split_first_chunk().expect("a whole row");
            let offset = u64::from_be_bytes(*offset);
            let placed = (least..end).contains(&offset) && here(offset);
            if !placed || held(index, memory, offset)?[..] != *named {
                return None;
            }
            least = offset + 1;
        }
        let (mut junk, mut least) = (JunkOffsets::new(step), message.head.offset);
        for mut run in runs.chunks_exact(RUN_BYTES).map(Fields) {
            let run = run.u64()..run.u64();
            if run.is_empty() || run.start < least || run.end > end || !here(run.start) {
                return None;
            }
            least = run.end;
            run.step_by(step as usize).try_for_each(|offset| junk.add(index, offset))?;
        }
        Some(Self { client, end, empty: junk.empty, list: list.to_vec() })
    }

    /// Returns true if the list may be sent now. A long reply requires a proven address.
    pub fn may_send(&self, next: Option<SocketAddr>, now: f64, out: &Outbox) -> bool {
        next.is_some() || out.proven.allows(self.client, [self.list.len()].into_iter(), now)
    }

    /// Sends the list to the next unit, or else to the requester, with the request id, epoch and
    /// offset of `head`.
    pub fn send_downstream(&self, next: Option<SocketAddr>, head: &Head, out: &mut Outbox) {
        match next {
            None => out.send(self.client, &Head { kind: FILLED, ..*head }, &[&self.list]),
            Some(next) => {
                let client = pack_address(self.client);
                out.send(next, &Head { kind: FILL_LIST, ..*head }, &[&client, &self.list]);
            }
        }
    }
}

/// Returns the state, id and digest to list for an offset, or None unless it holds an entry whose
/// name is cached.
fn held(index: &OffsetIndex, memory: &EntryCache, offset: u64) -> Option<[u8; HELD_BYTES - 8]> {
    if index.get(offset) & STATE_MASK != DATA {
        return None;
    }
    let name = memory.name(offset)?;
    let mut row = [DATA as u8; HELD_BYTES - 8];
    row[1..17].copy_from_slice(&name.entry_id);
    row[17..].copy_from_slice(&name.digest.to_be_bytes());
    Some(row)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::link::frame;
    use crate::unit::index::{Place, TENTATIVE, pack_cell};
    use crate::unit::recent::EntryName;

    fn unit(count: u64) -> (OffsetIndex, EntryCache) {
        let name = |offset| EntryName { entry_id: [offset as u8; 16], digest: offset, length: 1 };
        let mut index = OffsetIndex::default();
        for offset in 0..count {
            index.set(offset, pack_cell(DATA, Place { serial: 1, position: 512, length: 64 }));
        }
        (index, EntryCache::new((0..count).map(|offset| (offset, name(offset))), 0, 0))
    }

    fn client() -> SocketAddr {
        "10.0.9.1:5000".parse().unwrap()
    }

    /// Returns a list as the next unit receives it.
    fn sent(list: &FillList, offset: u64) -> (Head, Vec<u8>) {
        let mut out = Outbox::new([1; 8], 60_000);
        list.send_downstream(
            Some("10.0.0.2:2".parse().unwrap()),
            &Head { offset, ..Head::default() },
            &mut out,
        );
        let datagram = out.take().remove(0).to_vec();
        let (frame, _) = frame::take(&datagram).unwrap();
        (frame.head, frame.payload.to_vec())
    }

    fn read(unit: &(OffsetIndex, EntryCache), (head, body): &(Head, Vec<u8>)) -> Option<FillList> {
        let message = Message::new(head, body, client());
        FillList::compare(&unit.0, &unit.1, &message, 3, |offset| offset % 3 == 1)
    }

    #[test]
    fn list_of_stored_entries_matches_at_the_next_unit() {
        let unit = unit(40);
        let list = FillList::plan(&unit.0, &unit.1, (4, 39, 3), 100, client()).unwrap();
        let sent = sent(&list, 4);
        assert_eq!((sent.0.kind, list.end), (FILL_LIST, 39));
        assert_eq!(read(&unit, &sent), Some(list));
        for end in 0..sent.1.len() {
            assert_eq!(read(&unit, &(sent.0, sent.1[..end].to_vec())), None);
        }
    }

    #[test]
    fn list_ends_at_its_size_limit() {
        let unit = unit(4000);
        let end = |offsets_max| {
            FillList::plan(&unit.0, &unit.1, (1, 3999, 3), offsets_max, client()).unwrap().end
        };
        assert_eq!((end(10), end(9999)), (31, 1 + 3 * 1024));
    }

    #[test]
    fn list_is_declined_at_a_tentative_entry_or_much_junk() {
        let mut unit = unit(40);
        let list = |unit: &(OffsetIndex, EntryCache), end| {
            FillList::plan(&unit.0, &unit.1, (1, end, 3), 9999, client())
        };
        assert_eq!(list(&unit, 4000), None);
        let sent = sent(&list(&unit, 40).unwrap(), 0);
        unit.0.set(7, pack_cell(TENTATIVE, Place { serial: 1, position: 512, length: 64 }));
        assert_eq!((list(&unit, 40), read(&unit, &sent)), (None, None));
    }

    #[test]
    fn only_empty_offsets_need_junk() {
        let mut unit = unit(5);
        unit.0.set(13, pack_cell(JUNK, Place { serial: 1, position: 512, length: 64 }));
        let list = FillList::plan(&unit.0, &unit.1, (1, 21, 3), 100, client()).unwrap();
        assert_eq!(list.empty, [7..11, 16..20]);
        assert_eq!(read(&unit, &sent(&list, 0)), Some(list));
    }
}
