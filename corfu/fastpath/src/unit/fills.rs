//! Fills of ranges in which every offset already holds an entry: the common case of
//! `storage_units/handlers/fills.py`.
//!
//! Python handles any range with an offset that is empty, junk, damaged, tentative or lost.

use std::net::SocketAddr;

use crate::link::data_messages::{FILL_LIST, FILLED, OFFSET_MAX, pack_address, take_address};
use crate::link::frame::{Fields, Head};
use crate::link::handler::Message;
use crate::link::outbox::Outbox;
use crate::unit::index::{DATA, OffsetIndex, STATE_MASK};
use crate::unit::recent::EntryCache;

/// Maximum number of entries in one list.
const HELD_MAX: u64 = 1024;

/// Size of a list's fixed fields: its end, and its counts of junk runs and of entries.
const LIST_BYTES: usize = 12;

/// Size of one listed entry: offset, state, id and digest.
const HELD_BYTES: usize = 33;

/// The list of a chain's values in a range. It travels down the chain and then to the requester.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FillList {
    /// The requester's address.
    pub client: SocketAddr,
    /// The end of the listed range, which may be lower than the requested end.
    pub end: u64,
    list: Vec<u8>,
}

/// Decodes an unconditional `Fill` and returns the end of its range. Returns None for any other.
pub fn read_fill(message: &Message<'_>) -> Option<u64> {
    let body: &[u8; 9] = message.body.try_into().ok()?;
    let mut fields = Fields(body);
    let (end, only_if_written) = (fields.u64(), fields.u8());
    (message.head.offset < end && end <= OFFSET_MAX && only_if_written == 0).then_some(end)
}

impl FillList {
    /// Lists every `step`-th offset in `[start, end)`, up to the size limit. Returns None if one of
    /// them holds no entry or the entry's name is not cached.
    pub fn of_held(
        index: &OffsetIndex,
        memory: &EntryCache,
        (start, end, step): (u64, u64, u64),
        offsets_max: u64,
        client: SocketAddr,
    ) -> Option<Self> {
        let count = end.saturating_sub(start).div_ceil(step).min(HELD_MAX).min(offsets_max);
        let reached = start + count * step;
        let end = end.min(reached);
        let mut list = Vec::with_capacity(LIST_BYTES + count as usize * HELD_BYTES);
        list.extend_from_slice(&end.to_be_bytes());
        list.extend_from_slice(&(count as u32).to_be_bytes());
        for offset in (start..reached).step_by(step as usize) {
            list.extend_from_slice(&offset.to_be_bytes());
            list.extend_from_slice(&held(index, memory, offset)?);
        }
        Some(Self { client, end, list })
    }

    /// Decodes a list. Returns None unless `here` accepts all its offsets and this unit stores
    /// exactly the listed entries.
    pub fn read_same(
        index: &OffsetIndex,
        memory: &EntryCache,
        message: &Message<'_>,
        here: impl Fn(u64) -> bool,
    ) -> Option<Self> {
        let (client, list) = take_address(message.body)?;
        let (front, rows) = list.split_at_checked(LIST_BYTES)?;
        let mut front = Fields(front);
        // This reads both 16-bit counts as one number, so any junk run exceeds `HELD_MAX`.
        let (end, count) = (front.u64(), u64::from(front.u32()));
        let whole = rows.len() as u64 == count * HELD_BYTES as u64;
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
        Some(Self { client, end, list: list.to_vec() })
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
    use crate::unit::index::{JUNK, Place, pack_cell};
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
        FillList::read_same(&unit.0, &unit.1, &message, |offset| offset % 3 == 1)
    }

    #[test]
    fn list_of_stored_entries_matches_at_the_next_unit() {
        let unit = unit(40);
        let list = FillList::of_held(&unit.0, &unit.1, (4, 39, 3), 100, client()).unwrap();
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
            FillList::of_held(&unit.0, &unit.1, (1, 3999, 3), offsets_max, client()).unwrap().end
        };
        assert_eq!((end(10), end(9999)), (31, 1 + 3 * 1024));
    }

    #[test]
    fn list_is_declined_unless_every_offset_holds_data() {
        let mut unit = unit(40);
        let list = |unit: &(OffsetIndex, EntryCache)| {
            FillList::of_held(&unit.0, &unit.1, (1, 40, 3), 100, client())
        };
        let sent = sent(&list(&unit).unwrap(), 0);
        for cell in [0, pack_cell(JUNK, Place { serial: 1, position: 512, length: 64 })] {
            unit.0.set(7, cell);
            assert_eq!((list(&unit), read(&unit, &sent)), (None, None));
        }
    }
}
