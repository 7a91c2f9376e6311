//! Records as buffers in the Arrow columnar format. The Python fallback is in `corfu/scans/columns.py`.

/// The size of the offset, the index, the two times and the four Arrow offsets of a row.
const ROW_BYTES: usize = 48;
/// The size of the two Arrow offsets of a header.
const HEADER_BYTES: usize = 8;

/// A nullable column of byte strings.
#[derive(Default)]
pub struct BinaryColumn {
    /// One bit for each value, set unless the value is null.
    pub validity: Vec<u8>,
    /// The end of each value in `bytes`. Arrow's offsets are these, after a 0.
    pub ends: Vec<[u8; 4]>,
    /// The concatenated values.
    pub bytes: Vec<u8>,
}

impl BinaryColumn {
    /// Appends a value.
    #[inline]
    pub fn push(&mut self, value: Option<&[u8]>) {
        let row = self.ends.len();
        if row.is_multiple_of(8) {
            self.validity.push(0);
        }
        if let Some(value) = value {
            self.validity[row / 8] |= 1 << (row % 8);
            self.bytes.extend_from_slice(value);
        }
        self.ends.push(arrow_offset(self.bytes.len()));
    }

    fn clear(&mut self) {
        self.validity.clear();
        self.ends.clear();
        self.bytes.clear();
    }
}

fn arrow_offset(length: usize) -> [u8; 4] {
    i32::try_from(length).expect("a batch is taken long before it has 2 GiB").to_ne_bytes()
}

/// The fields of a record, except its headers.
pub struct Row<'a> {
    /// The offset of its entry.
    pub offset: i64,
    /// Its index in the entry.
    pub index: i64,
    /// The id of its stream; 0 for none.
    pub stream: u32,
    /// The record key, if any.
    pub key: Option<&'a [u8]>,
    /// The event time in Unix microseconds.
    pub time_us: i64,
    /// The timestamp of its entry in Unix microseconds.
    pub append_us: i64,
    /// The record value; None if it is null.
    pub data: Option<&'a [u8]>,
}

/// The columns of a sequence of records. Numbers are in the machine's byte order.
#[derive(Default)]
pub struct Columns {
    /// The offset of each record's entry.
    pub offsets: Vec<[u8; 8]>,
    /// The index of each record in its entry.
    pub indexes: Vec<[u8; 8]>,
    /// The stream id and the record count of each run of records.
    pub runs: Vec<(u32, usize)>,
    /// The record keys.
    pub keys: BinaryColumn,
    /// The end of each record's headers in `header_names` and `header_values`.
    pub header_ends: Vec<[u8; 4]>,
    /// The names of all headers.
    pub header_names: BinaryColumn,
    /// The values of all headers.
    pub header_values: BinaryColumn,
    /// The event times.
    pub times: Vec<[u8; 8]>,
    /// The append times.
    pub append_times: Vec<[u8; 8]>,
    /// The record values.
    pub data: BinaryColumn,
}

impl Columns {
    /// Appends a header of the record that `push` receives next.
    #[inline]
    pub fn push_header(&mut self, name: &str, value: Option<&[u8]>) {
        self.header_names.push(Some(name.as_bytes()));
        self.header_values.push(value);
    }

    /// Appends a record.
    #[inline]
    pub fn push(&mut self, row: &Row<'_>) {
        self.offsets.push(row.offset.to_ne_bytes());
        self.indexes.push(row.index.to_ne_bytes());
        match self.runs.last_mut() {
            Some((stream, count)) if *stream == row.stream => *count += 1,
            _ => self.runs.push((row.stream, 1)),
        }
        self.keys.push(row.key);
        self.header_ends.push(arrow_offset(self.header_names.ends.len()));
        self.times.push(row.time_us.to_ne_bytes());
        self.append_times.push(row.append_us.to_ne_bytes());
        self.data.push(row.data);
    }

    /// Returns the approximate size of the buffers, without the names of the streams.
    pub fn size(&self) -> usize {
        let values = [&self.keys, &self.header_names, &self.header_values, &self.data];
        ROW_BYTES * self.offsets.len()
            + HEADER_BYTES * self.header_names.ends.len()
            + values.iter().map(|column| column.bytes.len()).sum::<usize>()
    }

    /// Removes all records, and keeps the memory for the next ones.
    pub fn clear(&mut self) {
        for column in
            [&mut self.offsets, &mut self.indexes, &mut self.times, &mut self.append_times]
        {
            column.clear();
        }
        for column in
            [&mut self.keys, &mut self.header_names, &mut self.header_values, &mut self.data]
        {
            column.clear();
        }
        self.runs.clear();
        self.header_ends.clear();
    }
}
