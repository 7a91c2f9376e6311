//! Record labels (stream, key, headers, time), which are stored as columns in an entry's headers.
//! The Python fallback and the byte layout are in `corfu/formats/labels.py`.

use twox_hash::XxHash3_64;

/// The number of hash slots.
pub const SLOTS: u16 = 1024;
/// The number of adjacent slots that share one bit of a summary or a filter.
const GROUP_SLOTS: u16 = SLOTS / 64;
const RUNS_MAX: usize = 64;
const FORM: u8 = 1;
const SUMMARY_BYTES: usize = 12;
const RUN_BYTES: usize = 8;

/// Size of the summary, the codec byte, all column headers, and one slot shared by all records.
const FIXED_BYTES: usize = SUMMARY_BYTES + 1 + 6 * 5 + 2;

/// The length that marks a null key or value, as opposed to an empty one.
const NULL: u32 = u32::MAX;

const LABELLED: u8 = 1;
const KEYED: u8 = 2;
const HEADED: u8 = 4;
const TIMED: u8 = 8;

#[derive(Clone, Copy)]
enum Column {
    Runs = 1,
    Slots,
    Keys,
    Headers,
    Times,
    Nulls,
}

/// A record header: a name and a nullable value.
pub type Header<'a> = (&'a str, Option<&'a [u8]>);

/// How a stream maps record keys to hash slots. Kafka's hashes carry the partition count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Shape {
    /// The default hash of streams.
    #[default]
    Native,
    /// The hash of Kafka's Java producer.
    Murmur2(u16),
    /// The hash of librdkafka.
    Crc32(u16),
}

impl Shape {
    #[inline]
    fn slot_of(self, key: &[u8]) -> u16 {
        let (number, partitions) = match self {
            Shape::Native => return slot_of(key),
            Shape::Murmur2(partitions) => (murmur2(key) & 0x7FFF_FFFF, u32::from(partitions)),
            Shape::Crc32(partitions) => (crc32fast::hash(key), u32::from(partitions)),
        };
        (number % partitions * u32::from(SLOTS)).div_ceil(partitions) as u16
    }
}

/// Returns the 32-bit MurmurHash2 with Kafka's seed.
fn murmur2(key: &[u8]) -> u32 {
    let times = |number: u32| number.wrapping_mul(0x5BD1_E995);
    let (words, rest) = key.as_chunks();
    let mut state = 0x9747_B28C ^ key.len() as u32;
    for word in words {
        let mixed = times(u32::from_le_bytes(*word));
        state = times(state) ^ times(mixed ^ (mixed >> 24));
    }
    if !rest.is_empty() {
        state = times(state ^ rest.iter().rfold(0, |word, byte| word << 8 | u32::from(*byte)));
    }
    state = times(state ^ (state >> 13));
    state ^ (state >> 15)
}

/// The id and shape of a stream. The default stands for no stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stream {
    /// The id that entries store.
    pub id: u32,
    /// How the stream maps record keys to hash slots.
    pub shape: Shape,
}

/// The metadata of one record. The default is a record that belongs to no stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Label<'a> {
    /// The stream; 0 for none. It is an id in a decoded label, and a local number in `Labels`.
    pub stream: u32,
    /// The record key, if any.
    pub key: Option<&'a [u8]>,
    /// The record headers, as encoded by `push_header`.
    pub headers: &'a [u8],
    /// Timestamp in Unix microseconds; None to use the time at which the entry is packed.
    pub time_us: Option<i64>,
    /// True if the record's data is null, as opposed to empty.
    pub is_null: bool,
}

impl Label<'_> {
    /// Returns the bit set of the columns that this record needs; see `frame_bytes`.
    pub fn columns(&self) -> u8 {
        let bit = |is_set, bit| if is_set { bit } else { 0 };
        LABELLED
            | bit(self.key.is_some(), KEYED)
            | bit(!self.headers.is_empty(), HEADED)
            | bit(self.time_us.is_some(), TIMED)
    }

    /// Returns the bytes that this label adds to the columns, beyond the fixed cost per record.
    pub fn bytes(&self) -> usize {
        self.key.map_or(0, <[u8]>::len) + self.headers.len() + 4 * usize::from(self.is_null)
    }
}

/// Returns the hash slot of a record key. The mapping is permanent and the same in all clients.
pub fn slot_of(key: &[u8]) -> u16 {
    (XxHash3_64::oneshot(key) % u64::from(SLOTS)) as u16
}

/// Returns the indexes and the encoded labels of the records whose keys have wanted hashes. Returns
/// None if the columns have no keys, have more than labels, or are malformed.
pub fn select(
    runs: Option<Vec<(u32, u32)>>,
    columns: &[u8],
    count: usize,
    is_wanted: impl Fn(u64) -> bool,
) -> Option<(Vec<usize>, Vec<u8>)> {
    let all = by_number(columns)?;
    if all[Column::Nulls as usize + 1..].iter().any(Option::is_some) {
        return None;
    }
    let found = |column| all[column as usize];
    let (lengths, mut rest) = found(Column::Keys)?.split_at_checked(count.checked_mul(4)?)?;
    let (mut indexes, mut keys) = (Vec::new(), Vec::new());
    for (index, length) in lengths.as_chunks().0.iter().enumerate() {
        let key = take_value(&mut rest, u32::from_be_bytes(*length))?;
        if key.is_some_and(|key| is_wanted(XxHash3_64::oneshot(key))) {
            indexes.push(index);
            keys.push(key);
        }
    }
    if !rest.is_empty() || indexes.is_empty() {
        return rest.is_empty().then(Default::default);
    }
    let runs = checked_runs(runs, found(Column::Runs), count)?;
    let nulls = numbers(found(Column::Nulls).unwrap_or_default())?;
    let is_in_range = nulls.last().is_none_or(|last| (u32::from_be_bytes(*last) as usize) < count);
    (is_in_range && nulls.is_sorted_by(|one, next| one < next)).then_some(())?;
    let slots = per_record(found(Column::Slots).unwrap_or(&[0, 0]), count)?;
    let times = found(Column::Times).map_or(Some(&[][..]), |times| per_record(times, count))?;
    let headers = found(Column::Headers).map_or(Some(Vec::new()), |all| values(all, count))?;
    let record = |(&index, key): (&usize, _)| {
        let mut end = 0;
        let has_index = |run: &&(u32, u32)| {
            end += run.1 as usize;
            index < end
        };
        let label = Label {
            stream: runs.iter().find(has_index)?.0,
            key,
            headers: headers.get(index).map_or(Some(&[][..]), |own| *own)?,
            time_us: times.get(index).or(times.first()).map(|time| i64::from_be_bytes(*time)),
            is_null: nulls.binary_search(&(index as u32).to_be_bytes()).is_ok(),
        };
        let slot = u16::from_be_bytes(slots[index % slots.len()]);
        (slot < SLOTS && header_pairs(label.headers).is_some()).then_some((slot, label))
    };
    let records: Vec<_> = indexes.iter().zip(keys).map(record).collect::<Option<_>>()?;
    let mut encoded = Vec::new();
    encode_decoded(records.into_iter(), &mut encoded);
    Some((indexes, encoded))
}

/// Writes the headers of an entry with these slots and decoded labels.
pub fn encode_decoded<'a>(records: impl Iterator<Item = (u16, Label<'a>)>, out: &mut Vec<u8>) {
    let (mut labels, mut columns, mut slots) = (Labels::default(), 0, Vec::new());
    for (slot, label) in records {
        columns |= label.columns();
        labels.push(&label);
        slots.push(slot);
    }
    let runs: Vec<_> = labels.runs().map(|run| [run[0].stream, run.len() as u32]).collect();
    labels.encode_with_slots(columns, &runs, &slots, 0, out);
}

/// Returns an upper bound for the size of an entry's headers, excluding each `Label::bytes`.
pub fn frame_bytes(columns: u8, count: usize, runs: usize) -> usize {
    let width = |bit, bytes| if columns & bit == 0 { 0 } else { bytes };
    let each = width(KEYED, 6) + width(HEADED, 4) + width(TIMED, 8);
    width(LABELLED, FIXED_BYTES + each * count + RUN_BYTES * runs)
}

/// Appends one encoded header to `headers`. Returns None if it is too long for an entry.
pub fn push_header(headers: &mut Vec<u8>, name: &str, value: Option<&[u8]>) -> Option<()> {
    let length = value.map(|value| u16::try_from(value.len())).transpose().ok()?;
    headers.extend(u16::try_from(name.len()).ok()?.to_be_bytes());
    headers.extend_from_slice(name.as_bytes());
    headers.extend(length.map_or(NULL, u32::from).to_be_bytes());
    headers.extend_from_slice(value.unwrap_or_default());
    Some(())
}

/// The fixed-size fields of a label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Row {
    stream: u32,
    key_bytes: u32,
    headers_bytes: u32,
    is_null: bool,
    time_us: Option<i64>,
}

/// The labels of a sequence of records.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Labels {
    rows: Vec<Row>,
    keys: Vec<u8>,
    headers: Vec<u8>,
}

impl Labels {
    /// Appends a label.
    #[inline]
    pub fn push(&mut self, label: &Label<'_>) {
        self.rows.push(Row {
            stream: label.stream,
            key_bytes: label.key.map_or(NULL, |key| key.len() as u32),
            headers_bytes: label.headers.len() as u32,
            is_null: label.is_null,
            time_us: label.time_us,
        });
        if let Some(key) = label.key {
            self.keys.extend_from_slice(key);
        }
        if !label.headers.is_empty() {
            self.headers.extend_from_slice(label.headers);
        }
    }

    /// Appends default labels until there are `count`.
    #[inline]
    pub fn fill(&mut self, count: usize) {
        (self.rows.len()..count).for_each(|_| self.push(&Label::default()));
    }

    /// Reserves space for as many more labels as `others` has.
    pub fn reserve_as(&mut self, others: &Labels) {
        self.rows.reserve(others.rows.len());
        self.keys.reserve(others.keys.len());
        self.headers.reserve(others.headers.len());
    }

    /// Appends all labels of `others`.
    pub fn extend(&mut self, others: &Labels) {
        self.rows.extend_from_slice(&others.rows);
        self.keys.extend_from_slice(&others.keys);
        self.headers.extend_from_slice(&others.headers);
    }

    /// Iterates over the labels in order.
    pub fn iter(&self) -> impl Iterator<Item = Label<'_>> {
        let (mut keys, mut headers) = (&self.keys[..], &self.headers[..]);
        self.rows.iter().map(move |row| Label {
            stream: row.stream,
            key: take_value(&mut keys, row.key_bytes).flatten(),
            headers: take_value(&mut headers, row.headers_bytes).flatten().unwrap_or_default(),
            time_us: row.time_us,
            is_null: row.is_null,
        })
    }

    /// Yields the stream of each run of records.
    pub fn streams(&self) -> impl Iterator<Item = u32> {
        self.runs().map(|run| run[0].stream)
    }

    fn runs(&self) -> impl Iterator<Item = &[Row]> {
        self.rows.chunk_by(|one, next| one.stream == next.stream)
    }

    /// Writes the entry's headers. `slot` and `now_us` apply to records without a key or a time.
    /// `streams` maps a local number to its stream.
    pub fn encode(
        &self,
        columns: u8,
        slot: u16,
        now_us: i64,
        mut streams: impl FnMut(u32) -> Stream,
        out: &mut Vec<u8>,
    ) {
        let mut keys = &self.keys[..];
        let (mut runs, mut slots) = (Vec::new(), Vec::with_capacity(self.rows.len()));
        for run in self.runs() {
            let Stream { id, shape } = streams(run[0].stream);
            runs.push([id, run.len() as u32]);
            let own = run.iter().map(|row| take_value(&mut keys, row.key_bytes).flatten());
            slots.extend(own.map(|key| key.map_or(slot, |key| shape.slot_of(key))));
        }
        self.encode_with_slots(columns, &runs, &slots, now_us, out);
    }

    /// Like `encode`, given each run's stream id and record count, and each record's slot.
    pub fn encode_with_slots(
        &self,
        columns: u8,
        runs: &[[u32; 2]],
        slots: &[u16],
        now_us: i64,
        out: &mut Vec<u8>,
    ) {
        let (rows, slots) = (self.rows.iter(), slots.iter().copied());
        let (listed, unlisted) = runs.split_at(if runs.len() <= RUNS_MAX { runs.len() } else { 0 });
        let groups = slots.clone().fold(0_u64, |groups, slot| groups | 1 << (slot / GROUP_SLOTS));
        out.extend([FORM, listed.len() as u8]);
        out.extend(((SUMMARY_BYTES + RUN_BYTES * listed.len()) as u16).to_be_bytes());
        out.extend(groups.to_be_bytes());
        out.extend(listed.as_flattened().iter().flat_map(|number| number.to_be_bytes()));
        // The columns are not compressed.
        out.push(0);
        let unlisted = unlisted.as_flattened().iter().map(|number| number.to_be_bytes());
        column(out, Column::Runs, unlisted, &[]);
        if slots.clone().any(|slot| slot != 0) {
            column(out, Column::Slots, one_for_all(slots).map(u16::to_be_bytes), &[]);
        }
        if columns & KEYED != 0 {
            let lengths = rows.clone().map(|row| row.key_bytes.to_be_bytes());
            column(out, Column::Keys, lengths, &self.keys);
        }
        if columns & HEADED != 0 {
            let lengths = rows.clone().map(|row| row.headers_bytes.to_be_bytes());
            column(out, Column::Headers, lengths, &self.headers);
        }
        if columns & TIMED != 0 {
            let times = rows.clone().map(|row| row.time_us.unwrap_or(now_us));
            column(out, Column::Times, one_for_all(times).map(i64::to_be_bytes), &[]);
        }
        let nulls = (0_u32..).zip(rows).filter(|(_, row)| row.is_null);
        column(out, Column::Nulls, nulls.map(|(index, _)| index.to_be_bytes()), &[]);
    }
}

/// Yields only the first item if all items are equal, and otherwise all of them.
fn one_for_all<T: PartialEq>(all: impl Iterator<Item = T> + Clone) -> impl Iterator<Item = T> {
    let first = all.clone().next();
    let are_same = all.clone().all(|each| Some(each) == first);
    all.take(if are_same { 1 } else { usize::MAX })
}

/// Writes a column that consists of `numbers` followed by `rest`. An empty column is omitted.
fn column<const N: usize>(
    out: &mut Vec<u8>,
    column: Column,
    numbers: impl Iterator<Item = [u8; N]>,
    rest: &[u8],
) {
    let at = out.len();
    out.extend([column as u8, 0, 0, 0, 0]);
    numbers.for_each(|number| out.extend_from_slice(&number));
    out.extend_from_slice(rest);
    match (out.len() - at - 5) as u32 {
        0 => out.truncate(at),
        length => out[at + 1..at + 5].copy_from_slice(&length.to_be_bytes()),
    }
}

/// Splits off a value of the given length, which may be `NULL`. Returns None if it is truncated.
fn take_value<'a>(rest: &mut &'a [u8], length: u32) -> Option<Option<&'a [u8]>> {
    if length == NULL { Some(None) } else { rest.split_off(..length as usize).map(Some) }
}

fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    rest.split_off(..N)?.try_into().ok()
}

/// Decodes the headers of a record. Returns None if they are malformed.
pub fn header_pairs(mut headers: &[u8]) -> Option<Vec<Header<'_>>> {
    let mut pairs = Vec::new();
    while !headers.is_empty() {
        let length = u16::from_be_bytes(take(&mut headers)?);
        let name = std::str::from_utf8(headers.split_off(..usize::from(length))?).ok()?;
        let length = u32::from_be_bytes(take(&mut headers)?);
        pairs.push((name, take_value(&mut headers, length)?));
    }
    Some(pairs)
}

/// The number of the column that labels Kafka batches.
const BATCHES_COLUMN: u8 = 7;

/// The summary and the columns of an entry's headers.
pub struct SplitHeaders<'a> {
    /// Pairs of stream and record count. Empty if the summary does not list them.
    pub runs: Vec<(u32, u32)>,
    /// One bit for each group of hash slots.
    pub groups: u64,
    /// The encoded columns.
    pub columns: &'a [u8],
}

/// Splits the headers of native records. Returns None if they are compressed or malformed, or if
/// they label Kafka batches.
pub fn split_uncompressed(headers: &[u8]) -> Option<SplitHeaders<'_>> {
    let (0, split) = split(headers)? else { return None };
    batch_column(split.columns)?.is_none().then_some(split)
}

/// Returns the codec of the columns, and the headers with the columns as they are stored.
pub fn split(headers: &[u8]) -> Option<(u8, SplitHeaders<'_>)> {
    let &[1, count, high, low] = headers.first_chunk()? else { return None };
    let (summary, rest) = headers.split_at_checked(u16::from_be_bytes([high, low]).into())?;
    let (mut summary, [codec, columns @ ..]) = (summary.get(4..)?, rest) else { return None };
    let groups = u64::from_be_bytes(take(&mut summary)?);
    let mut field = || take(&mut summary).map(u32::from_be_bytes);
    let runs: Vec<_> = (0..count).map(|_| field().zip(field())).collect::<Option<_>>()?;
    (runs.len() <= RUNS_MAX).then_some((*codec, SplitHeaders { runs, groups, columns }))
}

/// Returns the column that labels Kafka batches, if any. Returns None if a column is truncated.
pub fn batch_column(mut columns: &[u8]) -> Option<Option<&[u8]>> {
    let mut found = None;
    while let Some([number]) = take(&mut columns) {
        let length = u32::from_be_bytes(take(&mut columns)?);
        let column = columns.split_off(..length as usize)?;
        found = found.or((number == BATCHES_COLUMN).then_some(column));
    }
    Some(found)
}

/// Returns the slot and the label of each record of an entry. Returns None if the columns are
/// malformed or contradict the `runs` and slot `groups` of the entry's summary.
pub fn decode(
    runs: Option<Vec<(u32, u32)>>,
    groups: u64,
    columns: &[u8],
    count: usize,
) -> Option<Vec<(u16, Label<'_>)>> {
    let found = by_number(columns)?;
    let found = |column| found[column as usize];
    let runs = checked_runs(runs, found(Column::Runs), count)?;
    let streams = runs.iter().flat_map(|run| std::iter::repeat_n(run.0, run.1 as usize));
    let slots = for_each(found(Column::Slots).unwrap_or(&[0, 0]), count)?.map(u16::from_be_bytes);
    let mut all = Vec::with_capacity(count);
    all.extend(slots.zip(streams.map(|stream| Label { stream, ..Label::default() })));
    let group = |slot| 1_u64.checked_shl(u32::from(slot / GROUP_SLOTS));
    if all.iter().try_fold(0, |groups, each| Some(groups | group(each.0)?))? != groups {
        return None;
    }
    if let Some(keys) = found(Column::Keys) {
        all.iter_mut().zip(values(keys, count)?).for_each(|(each, key)| each.1.key = key);
    }
    if let Some(headers) = found(Column::Headers) {
        let mut checked: &[u8] = &[];
        for (each, headers) in all.iter_mut().zip(values(headers, count)?) {
            checked = headers.filter(|own| *own == checked || header_pairs(own).is_some())?;
            each.1.headers = checked;
        }
    }
    if let Some(times) = found(Column::Times) {
        for (each, time) in all.iter_mut().zip(for_each(times, count)?) {
            each.1.time_us = Some(i64::from_be_bytes(time));
        }
    }
    let nulls = numbers(found(Column::Nulls).unwrap_or_default())?;
    for index in nulls {
        all.get_mut(u32::from_be_bytes(*index) as usize)?.1.is_null = true;
    }
    nulls.is_sorted_by(|one, next| one < next).then_some(all)
}

/// Returns the columns by their numbers. Returns None if one is truncated or repeated.
fn by_number(mut columns: &[u8]) -> Option<[Option<&[u8]>; 256]> {
    let mut found = [None; 256];
    while let Some([number]) = take(&mut columns) {
        let length = u32::from_be_bytes(take(&mut columns)?);
        if found[usize::from(number)].replace(columns.split_off(..length as usize)?).is_some() {
            return None;
        }
    }
    Some(found)
}

/// Returns the runs of the summary, or else those of their column, if they have `count` records.
fn checked_runs(
    runs: Option<Vec<(u32, u32)>>,
    column: Option<&[u8]>,
    count: usize,
) -> Option<Vec<(u32, u32)>> {
    let runs = runs.or_else(|| {
        let runs = numbers(column?)?.iter().map(|run| u64::from_be_bytes(*run));
        Some(runs.map(|run| ((run >> 32) as u32, run as u32)).collect())
    })?;
    let counts = runs.iter().map(|run| run.1 as usize);
    (counts.clone().all(|count| count > 0) && counts.sum::<usize>() == count).then_some(runs)
}

fn numbers<const N: usize>(column: &[u8]) -> Option<&[[u8; N]]> {
    let (numbers, rest) = column.as_chunks();
    rest.is_empty().then_some(numbers)
}

/// Returns one number per record, or a single one that applies to all records.
fn per_record<const N: usize>(column: &[u8], count: usize) -> Option<&[[u8; N]]> {
    numbers(column).filter(|numbers| [1, count].contains(&numbers.len()))
}

/// Yields one number per record.
fn for_each<const N: usize>(column: &[u8], count: usize) -> Option<impl Iterator<Item = [u8; N]>> {
    Some(per_record(column, count)?.iter().copied().cycle())
}

fn values(mut column: &[u8], count: usize) -> Option<Vec<Option<&[u8]>>> {
    let mut found = Vec::with_capacity(count);
    for length in numbers(column.split_off(..4 * count)?)? {
        found.push(take_value(&mut column, u32::from_be_bytes(*length))?);
    }
    column.is_empty().then_some(found)
}
