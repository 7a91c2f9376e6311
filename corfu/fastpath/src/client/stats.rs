//! What a client counts of the entries that it appends: the twin of `ThroughputCounter` in `corfu/stats.py`, which
//! puts both together.

use std::collections::{BTreeMap, VecDeque};

/// A rate is that of the last one to two such spans.
const INTERVAL_S: f64 = 5.0;

/// So many are looked back for latencies: the last minute.
const INTERVALS: usize = 12;

/// So many binary digits of a time are kept: a minute has some thousand different ones then, all of
/// which are looked at when somebody asks.
const DIGITS: u32 = 6;

/// What was done in one span of `INTERVAL_S` seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Interval {
    /// Its number.
    pub number: u64,
    /// Records that were appended.
    pub records: u64,
    /// Their bytes.
    pub bytes: u64,
    /// How long entries took, in microseconds, and how often each time came.
    pub times: BTreeMap<u64, u64>,
}

/// Entries that were appended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ThroughputCounter {
    /// How many.
    pub entries: u64,
    /// Their records.
    pub records: u64,
    /// The bytes of those.
    pub bytes: u64,
    /// What the last minute was like.
    pub intervals: VecDeque<Interval>,
}

impl ThroughputCounter {
    /// Counts an entry; the first of its calls began at `began`.
    pub fn add(&mut self, now: f64, began: f64, records: u64, bytes: u64) {
        self.entries += 1;
        self.records += records;
        self.bytes += bytes;
        let number = (now / INTERVAL_S) as u64;
        if self.intervals.back().is_none_or(|interval| interval.number != number) {
            if self.intervals.len() == INTERVALS {
                self.intervals.pop_front();
            }
            self.intervals.push_back(Interval { number, ..Interval::default() });
        }
        let interval = self.intervals.back_mut().expect("pushed above");
        interval.records += records;
        interval.bytes += bytes;
        *interval.times.entry(rounded(((now - began) * 1e6) as u64)).or_default() += 1;
    }
}

/// Returns a time to within 3 %, never a shorter one.
fn rounded(time_us: u64) -> u64 {
    let dropped = (u64::BITS - time_us.leading_zeros()).saturating_sub(DIGITS);
    time_us | ((1 << dropped) - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_accumulate_and_intervals_cover_the_last_minute() {
        let mut counter = ThroughputCounter::default();
        for second in 0..100 {
            counter.add(f64::from(second) + 0.002, f64::from(second), 2, 30);
        }
        assert_eq!((counter.entries, counter.records, counter.bytes), (100, 200, 3000));
        let numbers: Vec<_> = counter.intervals.iter().map(|interval| interval.number).collect();
        assert_eq!(numbers, (8..20).collect::<Vec<_>>());
        let last = counter.intervals.back().unwrap();
        assert_eq!((last.records, last.bytes, last.times.values().sum::<u64>()), (10, 150, 5));
    }

    #[test]
    fn times_are_rounded_up_a_little() {
        assert_eq!([0, 7, 63].map(rounded), [0, 7, 63]);
        assert_eq!([64, 65, 66, 1_000_000].map(rounded), [65, 65, 67, 1_015_807]);
    }
}
