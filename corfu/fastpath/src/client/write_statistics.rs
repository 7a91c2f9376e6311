//! The write latency that a client reports to the leader. Mirrors `WriteStatistics` in
//! `corfu/client/appends/tokens.py`.

use std::collections::VecDeque;

const SAMPLES_MAX: usize = 256;

/// The percentiles are recomputed after this many new samples.
const FRESH_MIN: usize = 32;

/// Recent write latencies and their last computed percentiles.
#[derive(Debug, Default)]
pub struct WriteStatistics {
    /// The median latency as of the last report; 0 before the first.
    pub median_s: f64,
    samples: VecDeque<f64>,
    fresh: usize,
    p99_us: u64,
    used: u64,
}

impl WriteStatistics {
    /// Records the latency of a successful write.
    pub fn add(&mut self, write_s: f64) {
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(write_s);
        self.fresh += 1;
        self.used += 1;
    }

    /// Returns the p99 latency of recent writes in microseconds, and the number of tokens used
    /// since the last call.
    pub fn take(&mut self) -> (u64, u64) {
        if self.fresh >= FRESH_MIN || (self.fresh > 0 && self.p99_us == 0) {
            let mut times: Vec<f64> = self.samples.iter().copied().collect();
            times.sort_unstable_by(f64::total_cmp);
            self.p99_us = (times[times.len() * 99 / 100] * 1e6) as u64;
            self.median_s = times[times.len() / 2];
            self.fresh = 0;
        }
        (self.p99_us, std::mem::take(&mut self.used))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_follows_the_newest_writes() {
        let mut statistics = WriteStatistics::default();
        assert_eq!(statistics.take(), (0, 0));
        statistics.add(0.002);
        assert_eq!(statistics.take(), (2000, 1));
        (0..31).for_each(|_| statistics.add(0.001));
        assert_eq!((statistics.take(), statistics.median_s), ((2000, 31), 0.002));
        (0..256).for_each(|_| statistics.add(0.001));
        assert_eq!((statistics.take(), statistics.median_s), ((1000, 256), 0.001));
    }
}
