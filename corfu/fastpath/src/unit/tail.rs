//! The end of the journal file that is appended to: the batch that is laid out there. The twin of
//! `JournalTail` in `corfu/journal/tail.py`, which says how a journal lies on disk.

use std::mem::replace;

use twox_hash::XxHash3_64;

const SECTOR_BYTES: usize = 512;
const BATCH_MAGIC: [u8; 4] = *b"\xb7CJB";
const BATCH_HEADER_BYTES: usize = 40;
const FLAG_CLEAN: u16 = 1;
const RECORD_MAGIC: [u8; 4] = *b"\xe5CJR";
const FLAG_OPENING: u16 = 1;

/// Bytes of a record without a body.
pub const RECORD_HEADER_BYTES: usize = 64;

/// What an owner appends.
#[derive(Clone, Copy, Debug)]
pub struct Record<'a> {
    /// The owner's to define.
    pub kind: u8,
    /// The owner's to define.
    pub flags: u8,
    /// A place in the log, or whatever the kind says.
    pub offset: u64,
    /// The epoch that stored it.
    pub epoch: u64,
    /// An entry's id, or whatever the kind says.
    pub entry_id: [u8; 16],
    /// All else.
    pub body: &'a [u8],
    /// The plain digest of the body.
    pub body_digest: u64,
}

/// Returns what a record with that body takes on disk.
pub fn record_bytes(body_bytes: usize) -> u64 {
    (RECORD_HEADER_BYTES + body_bytes.next_multiple_of(8)) as u64
}

/// Records that wait for the next commit, each at its final place; and the count of commits.
///
/// One commit is on its way at a time.
#[derive(Debug)]
pub struct JournalTail {
    /// Of the file; 0 before the first one.
    pub serial: u64,
    /// What binds digests to the file.
    pub seed: u64,
    /// Where the batch begins: at a sector, behind all that was taken.
    pub position: u64,
    /// Where records must end; only the journal's own may lie behind.
    pub limit: u64,
    /// How many records wait.
    pub count: u32,
    /// What is put now goes with the commit after so many.
    pub commits_begun: u64,
    /// A record put at `commits_begun` n is durable when n is less than this.
    pub commits_done: u64,
    /// All that was put is durable when so many commits are done.
    pub commits_needed: u64,
    /// What the file begins with, if this is its first batch; room for the header; the records.
    data: Vec<u8>,
    head_bytes: usize,
}

impl Default for JournalTail {
    fn default() -> Self {
        Self {
            serial: 0,
            seed: 0,
            position: 0,
            limit: 0,
            count: 0,
            commits_begun: 0,
            commits_done: 0,
            commits_needed: 0,
            data: vec![0; BATCH_HEADER_BYTES],
            head_bytes: 0,
        }
    }
}

impl JournalTail {
    /// Goes on in a new file, which begins with `head`; nothing waits in the one before.
    pub fn begin(&mut self, serial: u64, seed: u64, head: &[u8]) {
        assert_eq!(self.count, 0);
        self.serial = serial;
        self.seed = seed;
        self.position = head.len() as u64;
        self.head_bytes = head.len();
        self.data = [head, &[0; BATCH_HEADER_BYTES]].concat();
    }

    /// Returns where the next record will lie.
    pub fn end(&self) -> u64 {
        self.position + (self.data.len() - self.head_bytes) as u64
    }

    /// Tells whether `size` more bytes of records end within the limit.
    pub fn fits(&self, size: u64) -> bool {
        self.end() + size <= self.limit
    }

    /// Lays out a record, wherever the limit is; returns its position.
    pub fn put(&mut self, record: &Record<'_>, opening: bool) -> u64 {
        let position = self.end();
        let own = if opening { FLAG_OPENING } else { 0 };
        let mut header = [0; RECORD_HEADER_BYTES];
        let mut fields = Fields(&mut header);
        fields.put(RECORD_MAGIC);
        fields.put([record.kind, record.flags]);
        fields.put(own.to_le_bytes());
        fields.put((record.body.len() as u32).to_le_bytes());
        fields.put([0; 4]);
        fields.put(record.offset.to_le_bytes());
        fields.put(record.epoch.to_le_bytes());
        fields.put(record.entry_id);
        fields.put(record.body_digest.to_le_bytes());
        self.data.extend_from_slice(&with_digest(header, self.seed, position));
        self.data.extend_from_slice(record.body);
        self.data.resize(self.data.len() + record.body.len().wrapping_neg() % 8, 0);
        self.count += 1;
        self.commits_needed = self.commits_begun + 1;
        position
    }

    /// Returns what waits as a batch, and its position; the next one begins behind it. `clean`: it
    /// is the last thing before a clean stop.
    pub fn take(&mut self, clean: bool) -> (u64, Vec<u8>) {
        let length = self.data.len() - self.head_bytes;
        let flags = if clean { FLAG_CLEAN } else { 0 };
        let mut header = [0; BATCH_HEADER_BYTES];
        let mut fields = Fields(&mut header);
        fields.put(BATCH_MAGIC);
        fields.put(flags.to_le_bytes());
        fields.put([0; 2]);
        fields.put(self.count.to_le_bytes());
        fields.put((length as u32).to_le_bytes());
        fields.put(self.serial.to_le_bytes());
        fields.put(self.position.to_le_bytes());
        let header = with_digest(header, self.seed, self.position);
        // The next batch will be about as long: to grow step by step would copy all of it again.
        let mut next = Vec::with_capacity(self.data.len() + SECTOR_BYTES);
        next.resize(BATCH_HEADER_BYTES, 0);
        let mut data = replace(&mut self.data, next);
        data[self.head_bytes..][..BATCH_HEADER_BYTES].copy_from_slice(&header);
        let padded = length.next_multiple_of(SECTOR_BYTES);
        data.resize(self.head_bytes + padded, 0);
        let position = self.position - self.head_bytes as u64;
        self.position += padded as u64;
        self.count = 0;
        self.head_bytes = 0;
        (position, data)
    }

    /// Counts a commit that begins: all that was taken is on its way to the disk.
    pub fn begin_commit(&mut self) {
        assert_eq!(self.commits_begun, self.commits_done);
        self.commits_begun += 1;
    }

    /// Notes that it is durable.
    pub fn end_commit(&mut self) {
        assert_eq!(self.commits_begun, self.commits_done + 1);
        self.commits_done += 1;
    }
}

/// Writes little-endian fields one after the other.
struct Fields<'a>(&'a mut [u8]);

impl Fields<'_> {
    fn put<const N: usize>(&mut self, field: [u8; N]) {
        let (place, rest) = std::mem::take(&mut self.0).split_at_mut(N);
        place.copy_from_slice(&field);
        self.0 = rest;
    }
}

/// Puts the digest at the end of a header: it binds all before it to the file and the position.
fn with_digest<const N: usize>(mut header: [u8; N], seed: u64, position: u64) -> [u8; N] {
    let (fields, last) = header.split_at_mut(N - 8);
    last.copy_from_slice(
        &XxHash3_64::oneshot_with_seed(seed.wrapping_add(position), fields).to_le_bytes(),
    );
    header
}

/// Returns the plain digest of a body, which tells it from any other.
pub fn body_digest(body: &[u8]) -> u64 {
    XxHash3_64::oneshot(body)
}
