//! The index from offsets to journal records: one 8-byte cell per offset, in blocks of 8,192
//! offsets. The Python fallback and the cell layout are in `storage_units/storage/index.py`.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;

const STATE_BITS: u32 = 3;
const LENGTH_BITS: u32 = 6;
const POSITION_BITS: u32 = 24;
const LENGTH_AT: u32 = STATE_BITS;
const POSITION_AT: u32 = LENGTH_AT + LENGTH_BITS;
const LENGTH_MASK: u64 = (1 << LENGTH_BITS) - 1;
const POSITION_MASK: u64 = (1 << POSITION_BITS) - 1;

/// The bit position of the journal file's serial number in a cell.
pub const SERIAL_AT: u32 = POSITION_AT + POSITION_BITS;

/// The bits of a cell that hold the offset's state.
pub const STATE_MASK: u64 = (1 << STATE_BITS) - 1;

/// State: the offset holds an entry.
pub const DATA: u64 = 1;

/// State: the offset holds junk.
pub const JUNK: u64 = 2;

/// State: the record fails its digest check.
pub const DAMAGED: u64 = 4;

/// State: the entry is not known to be durable upstream. To other processes the offset is empty.
pub const TENTATIVE: u64 = 6;

/// Record positions and lengths are multiples of this.
const GRAIN: u64 = 8;

/// The length code of the shortest record, a bare header. Stored codes are relative to it.
const CODE_MIN: u64 = 8;

/// The default number of offsets in a block.
pub const BLOCK_OFFSETS: u64 = 8192;

/// `stored_until` remembers a new range of stored offsets only if it has this many.
const REMEMBERED_OFFSETS_MIN: u64 = 64;

/// The location of a journal record. In a cell, the length is an upper bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Place {
    /// The serial number of the journal file.
    pub serial: u64,
    /// The record's position in the file.
    pub position: u64,
    /// The record's size in bytes.
    pub length: u64,
}

/// Encodes a record's length in 6 bits, rounding it up by at most 25 %.
fn length_code(length: u64) -> u64 {
    let units = length / GRAIN;
    let exponent = u64::from(units.ilog2());
    let step = exponent - 2;
    4 * (exponent - 1) + (units - (1 << exponent)).div_ceil(1 << step) - CODE_MIN
}

/// Returns the greatest length that has this code.
fn length_bound(code: u64) -> u64 {
    let code = code + CODE_MIN;
    let exponent = code / 4 + 1;
    ((1 << exponent) + ((code % 4) << (exponent - 2))) * GRAIN
}

/// Returns the cell of a record at `place`.
pub fn pack_cell(state: u64, place: Place) -> u64 {
    state
        | length_code(place.length) << LENGTH_AT
        | (place.position / GRAIN) << POSITION_AT
        | place.serial << SERIAL_AT
}

/// Returns the location stored in a cell.
pub fn cell_place(cell: u64) -> Place {
    Place {
        serial: cell >> SERIAL_AT,
        position: (cell >> POSITION_AT & POSITION_MASK) * GRAIN,
        length: length_bound(cell >> LENGTH_AT & LENGTH_MASK),
    }
}

/// One block of the index, with a cell for every `step`-th offset from `first` on.
#[derive(Debug)]
pub struct Block {
    /// The first offset that has a cell, relative to the start of the block.
    pub first: u64,
    /// The distance between offsets that have cells.
    pub step: u64,
    /// The cells; 0 means empty.
    pub cells: Box<[u64]>,
}

impl Block {
    /// Creates a block of `span` offsets with a cell for every `step`-th, including `within`.
    fn new(within: u64, step: u64, span: u64) -> Self {
        let first = within % step;
        let count = (span - first).div_ceil(step);
        Self { first, step, cells: vec![0; count as usize].into() }
    }

    /// Returns the index of an offset's cell, if it has one.
    fn at(&self, within: u64) -> Option<usize> {
        if self.step == 1 {
            return Some(within as usize);
        }
        let from = within.checked_sub(self.first)?;
        (from % self.step == 0).then_some((from / self.step) as usize)
    }

    /// Returns the index of the first cell at or above an offset.
    fn from(&self, within: u64) -> usize {
        within.saturating_sub(self.first).div_ceil(self.step) as usize
    }

    /// Replaces a cell and returns the old one. If the offset has no cell, the block is first
    /// widened to step 1.
    fn set(&mut self, within: u64, cell: u64, span: u64) -> u64 {
        let at = match self.at(within) {
            Some(at) => at,
            None if cell == 0 => return 0,
            None => {
                let mut wide = Self::new(0, 1, span);
                for (at, cell) in self.cells.iter().enumerate() {
                    wide.cells[(self.first + at as u64 * self.step) as usize] = *cell;
                }
                *self = wide;
                within as usize
            }
        };
        replace(&mut self.cells[at], cell)
    }
}

/// The summary of a block whose cells are not in memory.
#[derive(Debug)]
struct PagedOut {
    first: u64,
    step: u64,
    /// Whether every cell holds an entry or junk.
    is_complete: bool,
    /// The number of cells that point into each journal file.
    live: Box<[(u64, u64)]>,
}

/// A map from offsets to cells, with a count of the cells that point into each journal file.
///
/// A paged-out block appears to have no cells. Its offsets are closed, and the fast path leaves a
/// closed offset without a cell to Python (rule `paged-out-is-unknown`).
#[derive(Debug)]
pub struct OffsetIndex {
    /// One more than the highest offset that ever had a cell.
    pub end: u64,
    blocks: BTreeMap<u64, Block>,
    paged_out: BTreeMap<u64, PagedOut>,
    bits: u32,
    step: u64,
    live: BTreeMap<u64, u64>,
    emptied: BTreeSet<u64>,
    /// Start, end and step of offsets that are known to hold an entry or junk.
    stored: Cell<(u64, u64, u64)>,
}

impl Default for OffsetIndex {
    fn default() -> Self {
        Self::new(BLOCK_OFFSETS)
    }
}

impl OffsetIndex {
    /// Creates an index whose blocks have `block_offsets` offsets, a power of two.
    pub fn new(block_offsets: u64) -> Self {
        assert!(block_offsets.is_power_of_two());
        Self {
            end: 0,
            blocks: BTreeMap::new(),
            paged_out: BTreeMap::new(),
            bits: block_offsets.ilog2(),
            step: 1,
            live: BTreeMap::new(),
            emptied: BTreeSet::new(),
            stored: Cell::default(),
        }
    }

    /// Returns the number of offsets in a block.
    pub fn span(&self) -> u64 {
        1 << self.bits
    }

    /// Returns the number of an offset's block.
    pub fn number_of(&self, offset: u64) -> u64 {
        offset >> self.bits
    }

    fn within(&self, offset: u64) -> u64 {
        offset & (self.span() - 1)
    }

    /// Returns true if the block of an offset is paged out.
    pub fn is_paged_out(&self, offset: u64) -> bool {
        self.paged_out.contains_key(&self.number_of(offset))
    }

    /// Frees the cells of a resident block. They still count as live.
    pub fn page_out(&mut self, number: u64) {
        let Block { first, step, cells } = self.blocks.remove(&number).expect("it is resident");
        let mut live = BTreeMap::new();
        for same in cells.chunk_by(|one, next| one >> SERIAL_AT == next >> SERIAL_AT) {
            if same[0] != 0 {
                *live.entry(same[0] >> SERIAL_AT).or_default() += same.len() as u64;
            }
        }
        let is_complete = cells.iter().all(|cell| matches!(cell & STATE_MASK, DATA | JUNK));
        let live = live.into_iter().collect();
        self.paged_out.insert(number, PagedOut { first, step, is_complete, live });
    }

    /// Restores the cells that a block had when it was paged out.
    pub fn page_in(&mut self, number: u64, cells: Box<[u64]>) {
        let PagedOut { first, step, .. } = self.paged_out.remove(&number).expect("it is paged out");
        self.blocks.insert(number, Block { first, step, cells });
    }

    /// Returns the size of the cells in memory.
    pub fn resident_bytes(&self) -> usize {
        self.blocks.values().map(|block| size_of_val(&*block.cells)).sum()
    }

    /// Returns the numbers of the blocks in memory, ascending.
    pub fn resident_numbers(&self) -> impl Iterator<Item = u64> {
        self.blocks.keys().copied()
    }

    /// Returns the first of every `step`-th offset from `at` beyond its block, if that block is
    /// paged out and known to hold an entry or junk at all of them.
    fn skip_complete(&self, at: u64, step: u64) -> Option<u64> {
        let block = self.paged_out.get(&self.number_of(at))?;
        let within = self.within(at);
        (block.is_complete && within % block.step == block.first && step.is_multiple_of(block.step))
            .then(|| at + (self.span() - within).div_ceil(step) * step)
    }

    /// Sets the step of new blocks, counted from the first offset set in each. This is only a hint:
    /// a block is widened when any other offset is set.
    pub fn expect_step(&mut self, step: u64) {
        self.step = step.clamp(1, self.span());
    }

    /// Returns the cell of an offset, or 0 if there is none.
    pub fn get(&self, offset: u64) -> u64 {
        let Some(block) = self.blocks.get(&(offset >> self.bits)) else { return 0 };
        block.at(self.within(offset)).map_or(0, |at| block.cells[at])
    }

    /// Replaces the cell of an offset and returns the old one. A cell of 0 clears the offset.
    pub fn set(&mut self, offset: u64, cell: u64) -> u64 {
        assert!(!self.is_paged_out(offset));
        if self.is_known_stored(offset) {
            self.stored.take();
        }
        let (number, within) = (offset >> self.bits, self.within(offset));
        if cell == 0 && !self.blocks.contains_key(&number) {
            return 0;
        }
        let span = self.span();
        let new = || Block::new(within, self.step, span);
        let before = self.blocks.entry(number).or_insert_with(new).set(within, cell, span);
        if cell != 0 {
            *self.live.entry(cell >> SERIAL_AT).or_default() += 1;
            self.end = self.end.max(offset + 1);
        }
        if before != 0 {
            self.less(before >> SERIAL_AT, 1);
        }
        before
    }

    /// Sets many non-zero cells that all point into one journal file. There must be one offset per
    /// cell, preferably ascending.
    pub fn load(&mut self, serial: u64, offsets: &[u64], cells: &[u64]) {
        self.stored.take();
        let mut cells = cells.iter();
        let (bits, span) = (self.bits, self.span());
        for part in offsets.chunk_by(|one, next| one >> bits == next >> bits) {
            assert!(!self.is_paged_out(part[0]));
            let spacing = part.windows(2).fold(0, |all, two| gcd(all, two[0].abs_diff(two[1])));
            let step = if spacing == 0 { self.step } else { spacing };
            let new = || Block::new(part[0] & (span - 1), step, span);
            let block = self.blocks.entry(part[0] >> self.bits).or_insert_with(new);
            *self.live.entry(serial).or_default() += part.len() as u64;
            let mut replaced = Vec::new();
            for (offset, cell) in part.iter().zip(&mut cells) {
                let before = block.set(offset & (span - 1), *cell, span);
                if before != 0 {
                    replaced.push(before);
                }
                self.end = self.end.max(offset + 1);
            }
            self.forget(&replaced);
        }
    }

    /// Returns the first of every `step`-th offset in `[start, end)` that holds neither an entry
    /// nor junk, or `end`. It may also stop at a paged-out block.
    ///
    /// The result is remembered, because every idle follower passes the same offsets.
    pub fn stored_until(&self, start: u64, end: u64, step: usize) -> u64 {
        let ((known_start, known_end, known_step), step) = (self.stored.get(), step as u64);
        let is_known = step == known_step && self.is_known_stored(start);
        let (first, mut at) = if is_known { (known_start, known_end) } else { (start, start) };
        while at < end {
            let cells = self.cells_from(at, end, step);
            let stored = cells.take_while(|cell| matches!(cell & STATE_MASK, DATA | JUNK)).count();
            if stored > 0 {
                at += stored as u64 * step;
            } else if let Some(next) = self.skip_complete(at, step) {
                at = next;
            } else {
                break;
            }
        }
        if at - first >= REMEMBERED_OFFSETS_MIN * step {
            self.stored.set((first, at, step));
        }
        at.min(end)
    }

    /// Returns the cells of the first of every `step`-th offset in `[at, end)`, within one block.
    /// There are none if `at` has no place in a resident block.
    fn cells_from(&self, at: u64, end: u64, step: u64) -> impl ExactSizeIterator<Item = u64> {
        let within = self.within(at);
        let block = self.blocks.get(&self.number_of(at));
        let (cells, stride) = match block.and_then(|block| Some((block, block.at(within)?))) {
            None => (&[][..], 1),
            Some((block, from)) if step.is_multiple_of(block.step) => {
                (&block.cells[from..], step / block.step)
            }
            Some((block, from)) => (&block.cells[from..=from], 1),
        };
        cells.iter().copied().step_by(stride as usize).take((end - at).div_ceil(step) as usize)
    }

    fn is_known_stored(&self, offset: u64) -> bool {
        let (start, end, step) = self.stored.get();
        (start..end).contains(&offset) && (offset - start).is_multiple_of(step)
    }

    /// Returns how many cells point into a journal file.
    pub fn live_in(&self, serial: u64) -> u64 {
        self.live.get(&serial).copied().unwrap_or(0)
    }

    /// Returns the journal files that have lost their last cell since the previous call.
    pub fn take_emptied(&mut self) -> BTreeSet<u64> {
        std::mem::take(&mut self.emptied)
    }

    /// Returns the block numbers, ascending.
    pub fn numbers(&self) -> impl Iterator<Item = u64> {
        let mut numbers: Vec<u64> =
            self.paged_out.keys().chain(self.blocks.keys()).copied().collect();
        numbers.sort_unstable();
        numbers.into_iter()
    }

    /// Returns the block with this number, if it exists.
    pub fn block(&self, number: u64) -> Option<&Block> {
        self.blocks.get(&number)
    }

    /// Iterates over (offset, cell) from `start` on, ascending, skipping empty cells.
    pub fn items(&self, start: u64) -> impl Iterator<Item = (u64, u64)> {
        self.blocks.range(start >> self.bits..).flat_map(move |(number, block)| {
            let base = number << self.bits;
            let from = block.from(start.saturating_sub(base));
            let cells = block.cells[from..].iter().enumerate().filter(|(_, cell)| **cell != 0);
            cells.map(move |(at, cell)| {
                (base + block.first + (from + at) as u64 * block.step, *cell)
            })
        })
    }

    /// Returns the offsets and cells of a block's entries that are in one journal file.
    pub fn entries_in(&self, number: u64, serial: u64) -> (Vec<u64>, Vec<u64>) {
        let Some(block) = self.blocks.get(&number) else { return Default::default() };
        let (first, count) = ((number << self.bits) + block.first, block.cells.len());
        let (mut offsets, mut cells) = (Vec::with_capacity(count), Vec::with_capacity(count));
        for (at, &cell) in block.cells.iter().enumerate() {
            if cell != 0 && cell >> SERIAL_AT == serial && cell & STATE_MASK != JUNK {
                offsets.push(first + at as u64 * block.step);
                cells.push(cell);
            }
        }
        (offsets, cells)
    }

    /// Returns the first of every `step`-th offset in `[start, end)` that has no cell.
    pub fn without_cell(&self, start: u64, end: u64, step: u64) -> Option<u64> {
        let mut at = start;
        while at < end {
            if let Some(next) = self.skip_complete(at, step) {
                at = next;
                continue;
            }
            let mut cells = self.cells_from(at, end, step);
            let count = cells.len() as u64;
            if count == 0 {
                return Some(at);
            }
            if let Some(found) = cells.position(|cell| cell == 0) {
                return Some(at + found as u64 * step);
            }
            at += count * step;
        }
        None
    }

    /// Drops the cells below `mark`, in at most `blocks_max` whole blocks. Returns true if none
    /// remain.
    pub fn drop_below(&mut self, mark: u64, blocks_max: u64) -> bool {
        self.stored.take();
        let number = mark >> self.bits;
        for _ in 0..blocks_max {
            let Some(first) = self.first_number().filter(|first| *first < number) else { break };
            if let Some(dropped) = self.blocks.remove(&first) {
                self.forget(&dropped.cells);
            } else if let Some(dropped) = self.paged_out.remove(&first) {
                for (serial, count) in dropped.live {
                    self.less(serial, count);
                }
            }
        }
        let within = self.within(mark);
        if let Some(partly) = self.blocks.get_mut(&number) {
            let count = partly.from(within);
            let below: Vec<u64> = partly.cells[..count].to_vec();
            partly.cells[..count].fill(0);
            self.forget(&below);
        }
        self.first_number().is_none_or(|first| first >= number)
    }

    fn first_number(&self) -> Option<u64> {
        self.blocks.keys().take(1).chain(self.paged_out.keys().take(1)).min().copied()
    }

    fn forget(&mut self, cells: &[u64]) {
        // Adjacent cells almost always point into the same journal file.
        for same in cells.chunk_by(|one, next| one >> SERIAL_AT == next >> SERIAL_AT) {
            if same[0] != 0 {
                self.less(same[0] >> SERIAL_AT, same.len() as u64);
            }
        }
    }

    fn less(&mut self, serial: u64, count: u64) {
        let live = self.live.get_mut(&serial).expect("each cell was counted");
        *live -= count;
        if *live == 0 {
            self.live.remove(&serial);
            self.emptied.insert(serial);
        }
    }
}

fn gcd(one: u64, other: u64) -> u64 {
    if other == 0 { one } else { gcd(other, one % other) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cell(serial: u64, position: u64) -> u64 {
        pack_cell(DATA, Place { serial, position, length: 64 })
    }

    #[test]
    fn cell_keeps_state_and_place_and_a_close_bound_of_the_length() {
        for length in (64..(1 << 20) + 128).step_by(8) {
            let place = Place { serial: 0x7FFF_FFFF, position: (1 << 27) - 8, length };
            let packed = pack_cell(TENTATIVE, place);
            let found = cell_place(packed);
            assert_eq!(packed & STATE_MASK, TENTATIVE);
            assert_eq!((found.serial, found.position), (place.serial, place.position));
            assert!(length <= found.length && 4 * found.length <= 5 * length);
        }
    }

    #[test]
    fn cells_of_each_journal_file_are_counted() {
        let mut index = OffsetIndex::default();
        for offset in 0..10 {
            assert_eq!(index.set(offset, cell(1, 512)), 0);
        }
        assert_eq!(index.set(3, cell(2, 512)), cell(1, 512));
        assert_eq!((index.live_in(1), index.live_in(2), index.end), (9, 1, 10));
        index.set(3, 0);
        assert_eq!(index.take_emptied(), BTreeSet::from([2]));
        assert!(index.take_emptied().is_empty());
    }

    #[test]
    fn block_of_one_chain_has_cells_for_that_chain_until_another_offset_comes() {
        let mut index = OffsetIndex::default();
        index.expect_step(4);
        for offset in [3, 7, 11] {
            index.set(offset, cell(1, 8 * offset));
        }
        assert_eq!(index.block(0).unwrap().cells.len(), 2048);
        assert_eq!(index.set(5, 0), 0);
        assert_eq!(index.without_cell(3, 12, 4), None);
        assert_eq!(index.without_cell(7, 20, 4), Some(15));
        index.set(8, cell(1, 64));
        assert_eq!(index.block(0).unwrap().cells.len(), 8192);
        assert_eq!(index.items(4).map(|(offset, _)| offset).collect::<Vec<_>>(), [7, 8, 11]);
    }

    #[test]
    fn cells_below_a_mark_are_dropped_in_steps() {
        let mut index = OffsetIndex::default();
        let offsets: Vec<u64> = (0..4 * BLOCK_OFFSETS + 1000).step_by(16).collect();
        for part in offsets.chunk_by(|one, next| one / BLOCK_OFFSETS == next / BLOCK_OFFSETS) {
            let serial = 1 + part[0] / BLOCK_OFFSETS;
            index.load(serial, part, &vec![cell(serial, 512); part.len()]);
        }
        let mark = 4 * BLOCK_OFFSETS + 501;
        assert!(!index.drop_below(mark, 2));
        assert_eq!((index.get(0), index.live_in(2), index.live_in(3)), (0, 0, 512));
        assert!(index.drop_below(mark, 2));
        assert_eq!(index.numbers().collect::<Vec<_>>(), [4]);
        assert_eq!(index.items(0).next().map(|(offset, _)| offset), Some(mark + 11));
        assert_eq!(index.take_emptied(), (1..=4).collect());
    }
}
