//! Samples of the tail over time, from which readers estimate the age of a hole. The Python
//! fallback is in `sequencer/handlers/grants.py`.

use crate::sequencer::tail_history::TailHistory;

/// Maximum number of samples kept, and returned in one reply.
pub const SAMPLES_MAX: usize = 256;

const APART_S: f64 = 0.01;

/// Samples of one leader's tail, ascending in tail and in time.
#[derive(Debug)]
pub struct GrantTimes {
    samples: Vec<(f64, u64)>,
    apart_s: f64,
    /// The tail after each grant. Unlike the samples, it also covers closed offsets.
    pub history: TailHistory,
}

impl Default for GrantTimes {
    fn default() -> Self {
        Self { samples: Vec::new(), apart_s: APART_S, history: TailHistory::default() }
    }
}

impl GrantTimes {
    /// Records the tail just before a grant. Offsets at or above it are granted at `now` or later.
    pub fn record(&mut self, tail: u64, now: f64) {
        // Of two close samples the earlier is kept, so ages are overestimated, never under.
        if self.samples.last().is_some_and(|&(at, last)| tail <= last || now - at < self.apart_s) {
            return;
        }
        self.samples.push((now, tail));
        if self.samples.len() > SAMPLES_MAX {
            self.thin();
        }
    }

    /// Thins the samples to at most half the limit, evenly spaced in time.
    fn thin(&mut self) {
        while self.samples.len() > SAMPLES_MAX / 2 {
            self.apart_s *= 2.0;
            // The first sample stays, because this leader cannot date the offsets below it.
            let mut last = self.samples[0].0;
            let mut is_first = true;
            self.samples.retain(|&(at, _)| {
                let kept = std::mem::take(&mut is_first) || at - last >= self.apart_s;
                if kept {
                    last = at;
                }
                kept
            });
        }
    }

    /// Drops the samples that cover only closed offsets.
    pub fn forget_below(&mut self, closed_until: u64) {
        let closed = self.samples.iter().take_while(|sample| sample.1 <= closed_until).count();
        // Keep the last of them, which dates the offsets above it.
        self.samples.drain(..closed.saturating_sub(1));
        if self.samples.len() <= SAMPLES_MAX / 4 {
            self.apart_s = APART_S.max(self.apart_s / 2.0);
        }
    }

    /// Returns each sample as (tail, age in milliseconds).
    pub fn samples(&self, now: f64) -> Vec<(u64, u64)> {
        let ago_ms = |at: f64| ((now - at) * 1000.0).round_ties_even() as u64;
        self.samples.iter().map(|&(at, tail)| (tail, ago_ms(at))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_record_the_tail_before_each_grant_and_are_dropped_once_closed() {
        let mut times = GrantTimes::default();
        for (tail, now) in [(0, 1.0), (10, 1.001), (10, 1.5), (10, 1.6), (30, 2.0)] {
            times.record(tail, now);
        }
        assert_eq!(times.samples(2.5), [(0, 1500), (10, 1000), (30, 500)]);
        times.forget_below(15);
        assert_eq!(times.samples(2.5), [(10, 1000), (30, 500)]);
    }

    #[test]
    fn samples_stay_bounded_and_the_first_one_stays() {
        let mut times = GrantTimes::default();
        for step in 0..10_000 {
            times.record(step, step as f64);
            assert!(times.samples.len() <= SAMPLES_MAX);
        }
        assert_eq!(times.samples[0], (0.0, 0));
        assert!(times.samples.len() > SAMPLES_MAX / 8);
    }
}
