//! Aggregation of the write statistics that clients report. The Python fallback is in
//! `sequencer/handlers/grants.py`.

use std::collections::VecDeque;

const KEPT_S: f64 = 10.0;
const SLOW_MAX: usize = 256;
const USED_HALVED_AT: u128 = 20_000;

/// The highest recent p99 write latency, and the share of tokens that ended as junk.
#[derive(Debug, Default)]
pub struct WriteReports {
    /// A sliding-window maximum, in descending order: a report that is followed by a slower one can
    /// never be the maximum again.
    slow: VecDeque<(f64, u64)>,
    /// Wider than the reported values, which are untrusted and could overflow 64 bits.
    used: u128,
    lost: u128,
}

impl WriteReports {
    /// Records the report in a token request.
    pub fn add(&mut self, write_p99_us: u64, tokens_lost: u64, tokens_used: u64, now: f64) {
        if write_p99_us > 0 {
            while self.slow.back().is_some_and(|last| last.1 <= write_p99_us) {
                self.slow.pop_back();
            }
            self.slow.push_back((now, write_p99_us));
            if self.slow.len() > SLOW_MAX {
                self.slow.pop_front();
            }
        }
        self.used += u128::from(tokens_used);
        self.lost += u128::from(tokens_lost.min(tokens_used));
        if self.used > USED_HALVED_AT {
            self.used /= 2;
            self.lost /= 2;
        }
    }

    /// Returns the highest p99 of the last `KEPT_S` seconds. Readers must wait for the slowest
    /// writer.
    pub fn p99_us(&mut self, now: f64) -> u64 {
        while self.slow.front().is_some_and(|first| now - first.0 > KEPT_S) {
            self.slow.pop_front();
        }
        self.slow.front().map_or(0, |first| first.1)
    }

    /// Returns the tokens that ended as junk per thousand, over roughly the last ten thousand.
    pub fn lost_permille(&self) -> u64 {
        (1000 * self.lost).checked_div(self.used).unwrap_or(0) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slowest_report_of_the_last_seconds_counts() {
        let mut reports = WriteReports::default();
        for (at, p99) in [(0.0, 900), (1.0, 500), (2.0, 700)] {
            reports.add(p99, 0, 0, at);
        }
        assert_eq!([10.0, 10.5, 12.5].map(|now| reports.p99_us(now)), [900, 700, 0]);
    }

    #[test]
    fn loss_ratio_stays_in_range_for_any_report() {
        let mut reports = WriteReports::default();
        assert_eq!(reports.lost_permille(), 0);
        reports.add(0, 1, 100, 0.0);
        assert_eq!(reports.lost_permille(), 10);
        for _ in 0..200 {
            reports.add(0, u64::MAX, u64::MAX, 0.0);
        }
        assert_eq!(reports.lost_permille(), 1000);
    }
}
