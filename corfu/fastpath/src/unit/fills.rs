//! The lists of a sweep over offsets that are all held: the plain case of `storage_units/fills.py`.
//!
//! With one offset among them that is empty, junk, damaged, tentative or lost, a list is Python's.

use std::net::SocketAddr;

use crate::link::data_messages::{OFFSET_MAX, pack_address, take_address};
use crate::link::frame::{Fields, Head};
use crate::link::handler::Message;
use crate::link::outbox::Outbox;
use crate::unit::index::{DATA, OffsetIndex, STATE_MASK};
use crate::unit::recent::Memory;

/// The kind of a Fill.
pub const FILL: u8 = 5;

/// The kind of a FillList.
pub const FILL_LIST: u8 = 6;

const FILLED: u8 = 7;

/// Most held offsets of one list.
const HELD_MAX: u64 = 1024;

/// The list's end, and how many runs of junk and held offsets it has.
const LIST_BYTES: usize = 12;

/// A held offset, its state, and the entry's id and digest.
const HELD_BYTES: usize = 33;

/// What a chain holds in a range, offset by offset, on its way to who asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FillList {
    /// Who asked.
    pub client: SocketAddr,
    /// Where the list ends, which may be before the end that was asked for.
    pub end: u64,
    list: Vec<u8>,
}

/// Reads a Fill that is to settle a range; returns the end of the range.
pub fn read_fill(message: &Message<'_>) -> Option<u64> {
    let body: &[u8; 9] = message.body.try_into().ok()?;
    let mut fields = Fields(body);
    let (end, only_if_written) = (fields.u64(), fields.u8());
    (message.head.offset < end && end <= OFFSET_MAX && only_if_written == 0).then_some(end)
}

impl FillList {
    /// Lists every `step`-th offset in `[start, end)`, up to as many as one list may look at; none if
    /// one of them is not held, or its name not known.
    pub fn of_held(
        index: &OffsetIndex,
        memory: &Memory,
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

    /// Reads one that names exactly what is held here, too, at offsets for which `here` is true.
    pub fn read_same(
        index: &OffsetIndex,
        memory: &Memory,
        message: &Message<'_>,
        here: impl Fn(u64) -> bool,
    ) -> Option<Self> {
        let (client, list) = take_address(message.body)?;
        let (front, rows) = list.split_at_checked(LIST_BYTES)?;
        let mut front = Fields(front);
        // With runs of junk, which are counted first, the number is too great.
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

    /// Tells whether it may be passed on now: long ones not to everybody who asks.
    pub fn may_send(&self, next: Option<SocketAddr>, now: f64, out: &Outbox) -> bool {
        next.is_some() || out.proven.allows(self.client, [self.list.len()].into_iter(), now)
    }

    /// Sends it to the next unit, or to who asked, with the request, the epoch and the offset of
    /// `head`.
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

/// Returns what a list says of an offset whose entry is held.
fn held(index: &OffsetIndex, memory: &Memory, offset: u64) -> Option<[u8; HELD_BYTES - 8]> {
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

    fn unit(count: u64) -> (OffsetIndex, Memory) {
        let name = |offset| EntryName { entry_id: [offset as u8; 16], digest: offset, length: 1 };
        let mut index = OffsetIndex::default();
        for offset in 0..count {
            index.set(offset, pack_cell(DATA, Place { serial: 1, position: 512, length: 64 }));
        }
        (index, Memory::new((0..count).map(|offset| (offset, name(offset))), 0, 0))
    }

    fn client() -> SocketAddr {
        "10.0.9.1:5000".parse().unwrap()
    }

    /// Returns a list as the next unit gets it.
    fn sent(list: &FillList, offset: u64) -> (Head, Vec<u8>) {
        let mut out = Outbox::new([1; 8], 60_000);
        list.send_downstream(
            Some("10.0.0.2:2".parse().unwrap()),
            &Head { offset, ..Head::default() },
            &mut out,
        );
        let datagram = out.take().remove(0);
        let (frame, _) = frame::take(&datagram.data).unwrap();
        (frame.head, frame.payload.to_vec())
    }

    fn read(unit: &(OffsetIndex, Memory), (head, body): &(Head, Vec<u8>)) -> Option<FillList> {
        let message = Message { head, body, sender: client() };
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
        let list = |unit: &(OffsetIndex, Memory)| {
            FillList::of_held(&unit.0, &unit.1, (1, 40, 3), 100, client())
        };
        let sent = sent(&list(&unit).unwrap(), 0);
        for cell in [0, pack_cell(JUNK, Place { serial: 1, position: 512, length: 64 })] {
            unit.0.set(7, cell);
            assert_eq!((list(&unit), read(&unit, &sent)), (None, None));
        }
    }
}
