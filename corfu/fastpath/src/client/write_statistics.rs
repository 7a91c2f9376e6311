//! How long writes take, as a client reports it. The twin of `WriteStatistics` in
//! `corfu/client/tokens.py`.

use std::collections::VecDeque;

const SAMPLES_MAX: usize = 256;

/// So many new writes change what is reported.
const FRESH_MIN: usize = 32;

/// The newest writes, and what was last said of them.
#[derive(Debug, Default)]
pub struct WriteStatistics {
    /// The median of the newest writes, as of the last report; 0 before there is one.
    pub median_s: f64,
    samples: VecDeque<f64>,
    fresh: usize,
    p99_us: u64,
    used: u64,
}

impl WriteStatistics {
    /// Notes a write that ended in an entry.
    pub fn add(&mut self, write_s: f64) {
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(write_s);
        self.fresh += 1;
        self.used += 1;
    }

    /// Returns how long 99 % of the newest writes took at most, in microseconds, and how many tokens
    /// were used since the last time.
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
