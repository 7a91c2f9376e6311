//! The end of the current journal file, where the next batch is assembled. The Python fallback is
//! `corfu/journal/tail.py`, and the disk format is in `corfu/journal/format.py`.

use std::mem::replace;

use twox_hash::XxHash3_64;

use crate::link::frame::FieldWriter;
use crate::link::gather::{GatherBuffer, Piece};

const SECTOR_BYTES: usize = 512;
const PAGE_BYTES: usize = 4096;
const PADDING: [u8; PAGE_BYTES] = [0; PAGE_BYTES];
const BATCH_MAGIC: [u8; 4] = *b"\xb7CJB";
const BATCH_HEADER_BYTES: usize = 40;
const FLAG_CLEAN: u16 = 1;
const RECORD_MAGIC: [u8; 4] = *b"\xe5CJR";
const FLAG_OPENING: u16 = 1;

/// Size of a record without a body.
pub const RECORD_HEADER_BYTES: usize = 64;

/// A journal record.
#[derive(Clone, Copy, Debug)]
pub struct Record<'a> {
    /// The record kind, defined by the journal's owner.
    pub kind: u8,
    /// Flags, defined by the journal's owner.
    pub flags: u8,
    /// A log offset, or another value that the kind defines.
    pub offset: u64,
    /// The epoch in which the record was stored.
    pub epoch: u64,
    /// An entry id, or another value that the kind defines.
    pub entry_id: [u8; 16],
    /// The payload.
    pub body: Piece<'a>,
    /// The unseeded digest of the body.
    pub body_digest: u64,
}

impl<'a> Record<'a> {
    /// Parses the record that `data` begins with, given its file's seed and its position there.
    ///
    /// Returns None if bytes are missing, or the header or the body fails its digest.
    pub fn parse(data: &'a [u8], seed: u64, position: u64) -> Option<Self> {
        let (header, rest) = data.split_first_chunk::<RECORD_HEADER_BYTES>()?;
        if header[..4] != RECORD_MAGIC || with_digest(*header, seed, position) != *header {
            return None;
        }
        let number = |at: usize| header[at..].first_chunk().copied().map(u64::from_le_bytes);
        let record = Self {
            kind: header[4],
            flags: header[5],
            offset: number(16)?,
            epoch: number(24)?,
            entry_id: *header[32..].first_chunk()?,
            body: rest.get(..u32::from_le_bytes(*header[8..].first_chunk()?) as usize)?.into(),
            body_digest: number(48)?,
        };
        (body_digest(&record.body) == record.body_digest).then_some(record)
    }
}

/// Returns the size on disk of a record with this body size.
pub fn record_bytes(body_bytes: usize) -> u64 {
    (RECORD_HEADER_BYTES + body_bytes.next_multiple_of(8)) as u64
}

/// The records that wait for the next commit, at their final positions, and the commit counters.
///
/// At most one commit is in flight at a time.
#[derive(Debug)]
pub struct JournalTail {
    /// The serial number of the current file; 0 before the first.
    pub serial: u64,
    /// The seed that binds header digests to the file.
    pub seed: u64,
    /// The position of the next batch: the sector boundary after the previous one.
    pub position: u64,
    /// The position by which records must end. Only the journal's own records may exceed it.
    pub limit: u64,
    /// The number of records in the next batch.
    pub count: u32,
    /// The number of commits started. A record appended now belongs to the next one.
    pub commits_begun: u64,
    /// The number of commits done. A record appended while `commits_begun` was n is durable once
    /// this exceeds n.
    pub commits_done: u64,
    /// The value of `commits_done` at which all appended records are durable.
    pub commits_needed: u64,
    /// The file header (in the first batch only), space for the batch header, and the records.
    data: GatherBuffer,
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
            data: vec![0; BATCH_HEADER_BYTES].into(),
            head_bytes: 0,
        }
    }
}

impl JournalTail {
    /// Switches to a new file that starts with `head`. No record may be pending.
    pub fn begin(&mut self, serial: u64, seed: u64, head: &[u8]) {
        assert_eq!(self.count, 0);
        self.serial = serial;
        self.seed = seed;
        self.position = head.len() as u64;
        self.head_bytes = head.len();
        self.data = [head, &[0; BATCH_HEADER_BYTES]].concat().into();
    }

    /// Returns the position of the next record.
    pub fn end(&self) -> u64 {
        self.position + (self.data.len() - self.head_bytes) as u64
    }

    /// Returns true if `size` more bytes of records fit within the limit.
    pub fn fits(&self, size: u64) -> bool {
        self.end() + size <= self.limit
    }

    /// Appends a record without checking the limit, and returns its position.
    pub fn put(&mut self, record: &Record<'_>, opening: bool) -> u64 {
        let position = self.end();
        let own = if opening { FLAG_OPENING } else { 0 };
        let mut header = [0; RECORD_HEADER_BYTES];
        let mut fields = FieldWriter(&mut header);
        fields.put(RECORD_MAGIC);
        fields.put([record.kind, record.flags]);
        fields.put(own.to_le_bytes());
        fields.put((record.body.len() as u32).to_le_bytes());
        fields.put([0; 4]);
        fields.put(record.offset.to_le_bytes());
        fields.put(record.epoch.to_le_bytes());
        fields.put(record.entry_id);
        fields.put(record.body_digest.to_le_bytes());
        self.data.push(&with_digest(header, self.seed, position)[..]);
        self.data.push(record.body);
        self.data.push(&PADDING[..record.body.len().wrapping_neg() % 8]);
        self.count += 1;
        self.commits_needed = self.commits_begun + 1;
        position
    }

    /// Finishes the pending batch and returns its position and bytes. `clean` marks it as the last
    /// batch before a clean shutdown.
    pub fn take(&mut self, clean: bool) -> (u64, GatherBuffer) {
        let length = self.data.len() - self.head_bytes;
        let flags = if clean { FLAG_CLEAN } else { 0 };
        let mut header = [0; BATCH_HEADER_BYTES];
        let mut fields = FieldWriter(&mut header);
        fields.put(BATCH_MAGIC);
        fields.put(flags.to_le_bytes());
        fields.put([0; 2]);
        fields.put(self.count.to_le_bytes());
        fields.put((length as u32).to_le_bytes());
        fields.put(self.serial.to_le_bytes());
        fields.put(self.position.to_le_bytes());
        let header = with_digest(header, self.seed, self.position);
        // The next batch will have about the same size, and reserving avoids repeated copies.
        let mut next = Vec::with_capacity(self.data.copied().len() + SECTOR_BYTES);
        next.resize(BATCH_HEADER_BYTES, 0);
        let mut data = replace(&mut self.data, next.into());
        data.copied()[self.head_bytes..][..BATCH_HEADER_BYTES].copy_from_slice(&header);
        let padded = length.next_multiple_of(SECTOR_BYTES);
        data.push(&PADDING[..padded - length]);
        let position = self.position - self.head_bytes as u64;
        self.position += padded as u64;
        // Rule `commits-fill-new-pages`.
        let page_end = self.position.next_multiple_of(PAGE_BYTES as u64);
        if position + PAGE_BYTES as u64 <= page_end && page_end <= self.limit {
            data.push(&PADDING[..(page_end - self.position) as usize]);
        }
        self.count = 0;
        self.head_bytes = 0;
        (position, data)
    }

    /// Records the start of a commit, which covers all batches taken so far.
    pub fn begin_commit(&mut self) {
        assert_eq!(self.commits_begun, self.commits_done);
        self.commits_begun += 1;
    }

    /// Records that the commit in flight is durable.
    pub fn end_commit(&mut self) {
        assert_eq!(self.commits_begun, self.commits_done + 1);
        self.commits_done += 1;
    }
}

/// Ends a header with its digest, which binds the preceding fields to the file and the position.
fn with_digest<const N: usize>(mut header: [u8; N], seed: u64, position: u64) -> [u8; N] {
    let (fields, last) = header.split_at_mut(N - 8);
    last.copy_from_slice(
        &XxHash3_64::oneshot_with_seed(seed.wrapping_add(position), fields).to_le_bytes(),
    );
    header
}

/// Returns the unseeded digest of a body, which identifies its content.
pub fn body_digest(body: &[u8]) -> u64 {
    XxHash3_64::oneshot(body)
}
