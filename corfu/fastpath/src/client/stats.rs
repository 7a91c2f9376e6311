//! Throughput and latency counters for a client's appends. Mirrors `ThroughputCounter` in
//! `corfu/stats.py`, which adds these counts to its own.

use std::collections::{BTreeMap, VecDeque};

/// Length of an interval. Rates cover the last one to two intervals.
const INTERVAL_S: f64 = 5.0;

/// Number of intervals kept, so latencies cover the last minute.
const INTERVALS: usize = 12;

/// Significant bits kept of each latency. This limits a minute to a few thousand distinct values,
/// all of which a query must scan.
const DIGITS: u32 = 6;

/// The appends of one interval of `INTERVAL_S` seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Interval {
    /// The interval's start time divided by `INTERVAL_S`.
    pub number: u64,
    /// The number of records appended.
    pub records: u64,
    /// The total size of those records.
    pub bytes: u64,
    /// Histogram of entry latencies: microseconds to count.
    pub times: BTreeMap<u64, u64>,
}

/// Totals and recent intervals of appended entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ThroughputCounter {
    /// Total number of entries.
    pub entries: u64,
    /// Total number of records.
    pub records: u64,
    /// Total size of the records.
    pub bytes: u64,
    /// The intervals of the last minute.
    pub intervals: VecDeque<Interval>,
}

impl ThroughputCounter {
    /// Counts an entry whose first call started at `began`.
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

/// Rounds a latency up by at most about 3 %.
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
