//! The tail over time, from which a follower learns where it was at the call of `follow`. Mirrors
//! `sequencer/handlers/tail_history.py`.

const HISTORY_SAMPLES_MAX: usize = 384;
const THINNED_MAX: usize = 256;

/// Thinning makes the history lag at any past moment by at most this share of its age.
const ERROR_SHARE: f64 = 1.0 / 8.0;

/// Lower bounds of the tail at past times, ascending in both (rule `follow-starts-at-call`).
#[derive(Debug, Default)]
pub struct TailHistory {
    /// Each sample as (time, tail).
    pub samples: Vec<(f64, u64)>,
}

impl TailHistory {
    /// Adds a sample. The requests for all offsets below `tail` must have arrived by `now`.
    pub fn record(&mut self, tail: u64, now: f64) {
        match self.samples.last_mut() {
            Some((_, last)) if tail <= *last => {}
            Some((at, last)) if now <= *at => *last = tail,
            _ => self.samples.push((now, tail)),
        }
        if self.samples.len() > HISTORY_SAMPLES_MAX {
            self.thin(now);
        }
    }

    /// Drops the samples whose neighbours are close, which keeps the last one before a pause.
    fn thin(&mut self, now: f64) {
        let samples = &mut self.samples;
        let mut kept = 1;
        for index in 1..samples.len() {
            let kept_at = samples[kept - 1].0;
            let is_needed = |next: &(f64, u64)| next.0 - kept_at > (now - next.0) * ERROR_SHARE;
            if samples.get(index + 1).is_none_or(is_needed) {
                samples[kept] = samples[index];
                kept += 1;
            }
        }
        samples.truncate(kept);
        samples.drain(..kept.saturating_sub(THINNED_MAX));
    }
}
