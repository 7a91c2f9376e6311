//! Waits for input, and polls before it sleeps while that is measured to shorten the waits.
//!
//! On some machines, waking a CPU takes longer than handling a request. On others, or beside busy
//! processes, polling only takes CPU time from those that are awaited. So both ways are timed.

use std::os::fd::RawFd;
use std::thread;
use std::time::{Duration, Instant};

use crate::scheduling::has_spare_cpu;

/// A wait polls for at most this long. Beyond that, a wake-up adds little to it.
const POLL_MAX: Duration = Duration::from_millis(1);

/// Each way is timed in rounds of this many waits.
const ROUND_WAITS: usize = 32;

/// Polling helps if its median is at most this fraction of the other median.
const GAIN_MIN: f64 = 0.95;

/// Its median must also be below all but this many of the other waits, so that it is no chance.
const SHORTER_WAITS_MAX: usize = 11;

/// A trial of polling ends once this many more of its waits were above the usual median than below.
/// Each of them may have delayed a request.
const DEFICIT_MAX: usize = 3;

/// A way has lost once its waits have taken this many times as long as the other's, in total.
const LOSS_MAX: u32 = 2;

/// The other way is adopted after winning this many trials in a row, which chance rarely does.
const WINS_MIN: u32 = 3;

/// The number of rounds between two trials of the other way grows up to this, while it loses.
const ROUNDS_MAX: u32 = 256;

/// Longer waits count as this long, so that a pause between two bursts decides nothing.
const COUNTED_MAX: Duration = Duration::from_millis(4);

/// A CPU limit can be set or lifted while a process runs, and is noticed after at most this long.
const CPU_CHECK_EVERY: Duration = Duration::from_secs(5);

/// The durations of some consecutive waits, in ascending order.
#[derive(Clone, Debug, Default)]
struct Round {
    waits: Vec<Duration>,
    total: Duration,
}

impl Round {
    /// Returns true if these waits, which polled, were shorter than others, which slept.
    ///
    /// Medians decide, because a few delays of any cause outweigh the gain in a total.
    fn beats(&self, sleeping: &Self) -> bool {
        if !(self.is_complete() && sleeping.is_complete()) {
            // A trial ends early only if it has lost.
            return self.is_complete();
        }
        self.total <= LOSS_MAX * sleeping.total
            && self.median() <= sleeping.median().mul_f64(GAIN_MIN)
            && self.median() <= sleeping.waits[SHORTER_WAITS_MAX]
    }

    fn add(&mut self, waited: Duration) {
        self.total += waited.min(COUNTED_MAX);
        self.waits.insert(self.count_below(waited), waited);
    }

    fn count_below(&self, limit: Duration) -> usize {
        self.waits.partition_point(|each| *each < limit)
    }

    fn is_complete(&self) -> bool {
        self.waits.len() == ROUND_WAITS
    }

    fn median(&self) -> Duration {
        self.waits[self.waits.len() / 2]
    }
}

/// Decides from the durations of waits whether the next one polls.
#[derive(Clone, Debug, Default)]
struct Policy {
    prefers_polling: bool,
    /// During a trial of the other way: the round before it.
    usual: Option<Round>,
    round: Round,
    rounds: u32,
    rounds_between_trials: u32,
    wins: u32,
}

impl Policy {
    fn polls(&self) -> bool {
        self.prefers_polling != self.usual.is_some()
    }

    fn record(&mut self, waited: Duration) {
        self.round.add(waited);
        if self.round.is_complete() || self.has_trial_lost() {
            self.end_round();
        }
    }

    fn has_trial_lost(&self) -> bool {
        let Some(usual) = &self.usual else { return false };
        let shorter = self.round.count_below(usual.median());
        let longer = self.round.waits.len() - shorter;
        self.round.total > LOSS_MAX * usual.total || self.polls() && longer >= shorter + DEFICIT_MAX
    }

    fn end_round(&mut self) {
        let round = std::mem::take(&mut self.round);
        if let Some(usual) = self.usual.take() {
            self.end_trial(usual, round);
        } else if round.median() > POLL_MAX {
            *self = Self::default();
        } else if self.rounds >= self.rounds_between_trials {
            (self.usual, self.rounds) = (Some(round), 0);
        } else {
            self.rounds += 1;
        }
    }

    fn end_trial(&mut self, usual: Round, trial: Round) {
        let helps = if self.prefers_polling { usual.beats(&trial) } else { trial.beats(&usual) };
        if helps == self.prefers_polling {
            self.wins = 0;
            self.rounds_between_trials = (4 * self.rounds_between_trials + 3).min(ROUNDS_MAX);
        } else if self.wins + 1 < WINS_MIN {
            // The next trial follows after one round.
            (self.wins, self.rounds) = (self.wins + 1, self.rounds_between_trials);
        } else {
            *self = Self { prefers_polling: helps, ..Self::default() };
        }
    }
}

/// Times one wait after the other, and polls in those for which its `Policy` says so.
#[derive(Debug, Default)]
pub struct Poller {
    policy: Policy,
    began: Option<Instant>,
    has_spare_cpu: bool,
    cpu_checked: Option<Instant>,
}

impl Poller {
    /// Begins a wait, in place of one that has not ended.
    pub fn begin(&mut self) {
        self.begin_at(Instant::now(), has_spare_cpu);
    }

    /// The check reads files, so only a wait that would poll makes it.
    fn begin_at(&mut self, now: Instant, has_spare_cpu: impl FnOnce() -> bool) {
        self.began = Some(now);
        if self.policy.polls() && self.cpu_checked.is_none_or(|at| now >= at + CPU_CHECK_EVERY) {
            (self.has_spare_cpu, self.cpu_checked) = (has_spare_cpu(), Some(now));
        }
    }

    /// Ends the wait, if one has begun.
    pub fn end(&mut self) {
        if let Some(began) = self.began.take() {
            self.policy.record(began.elapsed());
        }
    }

    /// Returns true while a wait should poll. Yield between two polls, because the awaited process
    /// may need this CPU.
    pub fn polls(&self) -> bool {
        let is_young = |began: Instant| began.elapsed() < POLL_MAX;
        self.has_spare_cpu && self.policy.polls() && self.began.is_some_and(is_young)
    }

    /// Makes a whole wait: until a descriptor is readable, a signal arrives or the timeout passes.
    pub fn wait<const N: usize>(&mut self, descriptors: &[RawFd; N], timeout: Duration) {
        self.begin();
        self.poll_or_sleep(|blocks| is_readable(descriptors, timeout * u32::from(blocks)));
        self.end();
    }

    /// Waits for a server's next request. `has_input` gets true if it should sleep until it has one.
    ///
    /// Such a wait is timed from the previous request. A send can let the receiver take the CPU, so
    /// the time from the reply would vary with the scheduler's choice, and not with the latency.
    pub fn wait_for_request(&mut self, has_input: impl FnMut(bool) -> bool) {
        self.poll_or_sleep(has_input);
        self.end();
        self.begin();
    }

    fn poll_or_sleep(&self, mut has_input: impl FnMut(bool) -> bool) {
        while self.polls() {
            if has_input(false) {
                return;
            }
            thread::yield_now();
        }
        has_input(true);
    }
}

fn is_readable<const N: usize>(descriptors: &[RawFd; N], timeout: Duration) -> bool {
    let mut watched = descriptors.map(|fd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 });
    // SAFETY: the array has the length that is passed, and outlives the call.
    unsafe { libc::poll(watched.as_mut_ptr(), N as _, timeout.as_millis() as _) > 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the fraction of `count` waits that poll. `waited_us` gets whether a wait polls.
    fn polled(policy: &mut Policy, count: u32, mut waited_us: impl FnMut(bool) -> u64) -> f64 {
        let mut polled = 0;
        for _ in 0..count {
            polled += u32::from(policy.polls());
            policy.record(Duration::from_micros(waited_us(policy.polls())));
        }
        f64::from(polled) / f64::from(count)
    }

    fn fixed(polling_us: u64, sleeping_us: u64) -> impl FnMut(bool) -> u64 {
        move |polls| if polls { polling_us } else { sleeping_us }
    }

    #[test]
    fn polling_is_adopted_where_it_shortens_the_waits() {
        let mut policy = Policy::default();
        polled(&mut policy, 200, fixed(80, 240));
        assert!(polled(&mut policy, 50_000, fixed(80, 240)) > 0.99);
    }

    #[test]
    fn cpu_limit_is_checked_only_for_polling_and_then_regularly() {
        let (mut poller, now) = (Poller::default(), Instant::now());
        poller.begin_at(now, || unreachable!());
        poller.policy.prefers_polling = true;
        poller.begin_at(now, || true);
        poller.begin_at(now + CPU_CHECK_EVERY / 2, || unreachable!());
        assert!(poller.has_spare_cpu);
        poller.begin_at(now + CPU_CHECK_EVERY, || false);
        assert!(!poller.polls());
    }

    #[test]
    fn polling_is_only_tried_where_it_gains_little() {
        assert!(polled(&mut Policy::default(), 50_000, fixed(195, 200)) < 0.01);
    }

    #[test]
    fn trials_that_lose_delay_few_of_the_first_requests() {
        assert!(polled(&mut Policy::default(), 10_000, fixed(300, 200)) < 0.002);
    }

    #[test]
    fn occasional_long_waits_do_not_hide_the_gain() {
        let mut waits = 0;
        let noisy = |polls| {
            waits += 1;
            (if polls { 220 } else { 260 }) + if waits % 41 == 0 { 3000 } else { 0 }
        };
        assert!(polled(&mut Policy::default(), 50_000, noisy) > 0.98);
    }

    #[test]
    fn rare_input_is_never_polled_for() {
        assert_eq!(polled(&mut Policy::default(), 50_000, fixed(1100, 1300)), 0.0);
    }

    #[test]
    fn polling_stops_at_once_beside_a_busy_process_that_keeps_the_yielded_cpu() {
        let mut policy = Policy::default();
        polled(&mut policy, 50_000, fixed(80, 240));
        assert!(polled(&mut policy, 10_000, fixed(3000, 300)) < 0.01);
    }

    #[test]
    fn random_arrivals_that_polling_cannot_hasten_are_rarely_polled_for() {
        let mut state = 1_u64;
        let exponential = |_| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (-300.0 * (((state >> 33) + 1) as f64 / (1_u64 << 31) as f64).ln()) as u64
        };
        assert!(polled(&mut Policy::default(), 5_000_000, exponential) < 0.05);
    }
}
