//! The order of the entries that come from a client's queue: the common case of
//! `corfu/client/appends/order.py`.
//!
//! Entries are placed at ascending offsets of one chain, and each names its predecessor. Whatever
//! does not fit this pattern is handed over. While Python merely repeats a write, further entries
//! follow it. Before it places an entry, it waits until none is left here, and none is added until
//! it has finished its own.

use crate::client::packing::Entry;
use crate::entry_ids::name_predecessor;

/// After this many bytes, a client lets its entries finish, and the leader chooses a chain again.
const CHAIN_BYTES_MAX: usize = 512 << 20;

/// The state of the entries that have a serial number.
#[derive(Debug, Default)]
pub struct Order {
    /// True if all units store an entry only after its predecessor.
    pub is_pipelined: bool,
    /// True if the only entry in flight was sent to the leader, so its offset is unknown.
    pub is_relaying: bool,
    /// True while Python has placed entries.
    pub is_python_writing: bool,
    /// The number of entries in flight.
    pub in_flight: usize,
    /// The highest serial number and offset of an appended entry.
    pub appended: (u64, u64),
    /// The entry that was added while no other was unfinished. Its token determines the chain.
    pub first_serial: u64,
    /// An offset of the chain that the next entries use.
    pub chain_offset: u64,
    last_serial: u64,
    next_to_place: u64,
    /// The epoch and offset of the last placed entry, unless it is known to be appended.
    predecessor: Option<(u64, u64)>,
    /// The bytes that were placed since nothing was last in flight.
    chain_bytes: usize,
}

impl Order {
    /// Returns the next serial number, which is never 0.
    pub fn take_serial(&mut self) -> u64 {
        self.last_serial += 1;
        self.last_serial
    }

    /// Returns the number of entries in flight. All of Python's count as one.
    pub fn unfinished(&self) -> usize {
        self.in_flight + usize::from(self.is_python_writing)
    }

    /// Returns true if another entry may be created.
    pub fn has_room(&self, chains: usize) -> bool {
        let may_stay = chains == 1 || self.chain_bytes < CHAIN_BYTES_MAX;
        self.unfinished() == 0 || self.is_pipelined && !self.is_relaying && may_stay
    }

    /// Counts a new entry, and returns its serial number.
    pub fn add(&mut self) -> u64 {
        let serial = self.take_serial();
        if self.unfinished() == 0 {
            (self.next_to_place, self.predecessor, self.is_relaying) = (serial, None, false);
            (self.first_serial, self.chain_bytes) = (serial, 0);
        }
        self.in_flight += 1;
        serial
    }

    /// Returns the first offset of a grant for the entries from `serial` on, which has `stride`
    /// offsets for each. Returns None if Python must decide, because the grant is out of order.
    pub fn first_offset(&self, serial: u64, epoch: u64, granted: u64, stride: u64) -> Option<u64> {
        let first = granted + (self.chain_offset % stride + stride - granted % stride) % stride;
        let follows = match self.predecessor {
            None => self.appended.0 == 0 || first > self.appended.1,
            Some((own_epoch, offset)) => {
                own_epoch == epoch && offset < first && first - offset <= u16::MAX.into()
            }
        };
        (serial == self.next_to_place && follows).then_some(first)
    }

    /// Places the next entry at an offset from `first_offset`, and makes it name its predecessor.
    pub fn place<C>(&mut self, entry: &mut Entry<C>, epoch: u64, offset: u64) {
        assert_eq!(entry.serial, self.next_to_place);
        if let Some((_, predecessor)) = self.predecessor {
            let distance = u16::try_from(offset - predecessor).expect("`first_offset` has checked");
            name_predecessor(&mut entry.id, distance);
        }
        self.next_to_place += 1;
        self.predecessor = Some((epoch, offset));
        self.chain_offset = offset;
        self.chain_bytes += entry.size();
    }

    /// Records that an entry in flight was appended.
    pub fn on_appended(&mut self, serial: u64, offset: u64) {
        self.in_flight -= 1;
        self.appended = self.appended.max((serial, offset));
        self.predecessor.take_if(|(_, predecessor)| *predecessor == offset);
    }
}
