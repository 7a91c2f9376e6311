//! Waits for input, and polls before it sleeps while that is measured to shorten the waits.
//!
//! On some machines, waking a CPU takes longer than handling a request. On others, or beside busy
//! processes, polling only takes CPU time from those that are awaited. So both ways are timed.

use std::num::NonZero;
use std::os::fd::RawFd;
use std::sync::LazyLock;
use std::thread;
use std::time::{Duration, Instant};

/// A wait polls for at most this long. Beyond that, a wake-up adds little to it.
const POLL_MAX: Duration = Duration::from_millis(1);

/// Both ways are compared by the total of this many waits.
const ROUND_WAITS: u32 = 32;

/// Polling helps if its waits take at most this fraction of the time of the others.
const GAIN_MIN: f64 = 0.9;

/// The other way is adopted after winning this many trials in a row, which chance rarely does.
const WINS_MIN: u32 = 3;

/// The number of rounds between two trials of the other way doubles up to this, while it loses.
const ROUNDS_MAX: u32 = 256;

/// Longer waits count as this long, so that a pause between two bursts decides nothing.
const COUNTED_MAX: Duration = Duration::from_millis(4);

/// False with one CPU, or under a cgroup limit of less than two, where polling takes the time that
/// the work needs.
static HAS_SPARE_CPU: LazyLock<bool> =
    LazyLock::new(|| thread::available_parallelism().map_or(1, NonZero::get) > 1);

/// Decides from the durations of waits whether the next one polls.
#[derive(Clone, Debug, Default)]
struct Policy {
    prefers_polling: bool,
    /// During a trial of the other way: the total of the round before it.
    usual_total: Option<Duration>,
    total: Duration,
    waits: u32,
    /// The number of waits in this round that polling would have covered.
    short_waits: u32,
    rounds: u32,
    rounds_between_trials: u32,
    wins: u32,
}

impl Policy {
    fn polls(&self) -> bool {
        self.prefers_polling != self.usual_total.is_some()
    }

    fn record(&mut self, waited: Duration) {
        self.total += waited.min(COUNTED_MAX);
        self.waits += 1;
        self.short_waits += u32::from(waited <= POLL_MAX);
        let has_lost = self.usual_total.is_some_and(|usual| self.total > usual.div_f64(GAIN_MIN));
        if self.waits == ROUND_WAITS || has_lost {
            self.end_round();
        }
    }

    fn end_round(&mut self) {
        let are_short = 2 * self.short_waits > self.waits;
        let total = std::mem::take(&mut self.total);
        (self.waits, self.short_waits) = (0, 0);
        if let Some(usual) = self.usual_total.take() {
            self.end_trial(usual, total);
        } else if !are_short {
            *self = Self::default();
        } else if self.rounds >= self.rounds_between_trials {
            (self.usual_total, self.rounds) = (Some(total), 0);
        } else {
            self.rounds += 1;
        }
    }

    fn end_trial(&mut self, usual: Duration, trial: Duration) {
        let (polling, sleeping) =
            if self.prefers_polling { (usual, trial) } else { (trial, usual) };
        let helps = polling <= sleeping.mul_f64(GAIN_MIN);
        if helps == self.prefers_polling {
            self.wins = 0;
            self.rounds_between_trials = (2 * self.rounds_between_trials + 1).min(ROUNDS_MAX);
        } else if self.wins + 1 < WINS_MIN {
            // The next trial follows after one round.
            (self.wins, self.rounds) = (self.wins + 1, self.rounds_between_trials);
        } else {
            *self = Self { prefers_polling: helps, ..Self::default() };
        }
    }
}

/// The result of `Poller::poll`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Polled {
    /// A descriptor is readable.
    Readable,
    /// The time of this call is over, but not that of the wait.
    Pending,
    /// The wait has ended, or must sleep from now on.
    Over,
}

/// Times one wait after the other, and polls in those for which its `Policy` says so.
#[derive(Debug, Default)]
pub struct Poller {
    policy: Policy,
    began: Option<Instant>,
}

impl Poller {
    /// Begins a wait, in place of one that has not ended. Returns true if it should `poll`.
    pub fn begin(&mut self) -> bool {
        self.began = Some(Instant::now());
        self.polls()
    }

    /// Ends the wait, if one has begun.
    pub fn end(&mut self) {
        if let Some(began) = self.began.take() {
            self.policy.record(began.elapsed());
        }
    }

    /// Returns true between `begin` and `end`.
    pub fn is_waiting(&self) -> bool {
        self.began.is_some()
    }

    /// Polls for at most `most`.
    pub fn poll<const N: usize>(&self, descriptors: &[RawFd; N], most: Duration) -> Polled {
        let Some(began) = self.began.filter(|_| self.polls()) else { return Polled::Over };
        let until = Instant::now() + most;
        while !is_readable(descriptors, Duration::ZERO) {
            match Instant::now() {
                now if now >= began + POLL_MAX => return Polled::Over,
                now if now >= until => return Polled::Pending,
                // The awaited process may need this CPU.
                _ => thread::yield_now(),
            }
        }
        Polled::Readable
    }

    /// Makes a whole wait: until a descriptor is readable, a signal arrives or the timeout passes.
    pub fn wait<const N: usize>(&mut self, descriptors: &[RawFd; N], timeout: Duration) {
        if !(self.begin() && self.poll(descriptors, POLL_MAX) == Polled::Readable) {
            is_readable(descriptors, timeout);
        }
        self.end();
    }

    fn polls(&self) -> bool {
        self.policy.polls() && *HAS_SPARE_CPU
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
    fn polling_is_only_tried_where_it_gains_little() {
        assert!(polled(&mut Policy::default(), 50_000, fixed(190, 200)) < 0.01);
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
