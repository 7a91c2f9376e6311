//! Round-trip estimation and congestion control for one peer. Mirrors `corfu/link/peers.py`, except
//! that requests which need retransmission are handed over to Python.

use std::net::SocketAddr;

use crate::link::outbox::BURST_BYTES_MAX;

/// Growth of the window per window of acknowledged bytes. For a far peer the window doubles instead
/// (slow start), until it is first halved.
const WINDOW_STEP_BYTES: usize = 64 << 10;

/// For a near peer, transfers double the window up to this size. A receiver sends no acks while it
/// works on a message, so a smaller window leaves the sender idle.
const NEAR_SLOW_START_BYTES: usize = 2 << 20;

/// The window stops growing while the mean round trip exceeds the shortest by this much. That
/// indicates queueing, and sending more would delay this and other traffic. It does not apply to
/// loopback: on one machine each window would stop at a different size, and the smallest would be
/// slow.
const QUEUE_S_MAX: f64 = 0.1;

/// How long the shortest round trip stays valid, since the route may become longer.
const SHORTEST_S: f64 = 10.0;

/// A peer is far if all its round trips were longer than this. Near peers are on the same machine
/// or network. There a slow reply is late rather than lost, and retransmitting would delay it
/// further.
const FAR_S: f64 = 0.005;

/// Minimum timeout for far peers. For near peers it is a setting.
const FAR_TIMEOUT_S_MIN: f64 = 0.01;

/// One lost byte per this many acknowledged bytes does not halve the window. A congested path loses
/// more than that, and a merely lossy path would otherwise be unusable.
const LOST_SHARE: usize = 50;

/// Maximum bytes that may be lost at once without halving the window.
const SPARE_BYTES_MAX: usize = 16 << 10;

/// A peer with a small receive buffer is sent at most its size in this time, or in a round trip if
/// that is shorter. The datagrams on a longer path do not occupy the buffer.
const BUFFER_DRAIN_S: f64 = 0.001;

/// The receive window in buffers, after no, one and two recent losses. Linux doubles a buffer, and
/// releases a quarter of the result late. Its overhead is 3% for coalesced datagrams, and up to 100%
/// for single ones.
const BUFFERS_AFTER_LOSSES: [f64; 3] = [1.45, 1.0, 0.75];

/// The receive window is restored after this long without loss.
const LOSSLESS_S: f64 = 60.0;

const BACKOFF_MAX: u32 = 8;

/// The timeouts and window sizes of Python's `LinkSettings`.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkSettings {
    /// The timeout before the first round trip has been measured.
    pub retransmit_s_initial: f64,
    /// Minimum timeout for near peers.
    pub retransmit_s_min: f64,
    /// Maximum timeout.
    pub retransmit_s_max: f64,
    /// Initial limit on the bytes in flight to one peer.
    pub window_bytes_initial: usize,
    /// Minimum window.
    pub window_bytes_min: usize,
    /// Maximum window.
    pub window_bytes_max: usize,
}

/// The round-trip estimate and congestion window for one address.
#[derive(Debug)]
pub struct Peer {
    /// The size of its receive buffer, if that is small. It limits only transfers.
    pub small_buffer: Option<usize>,
    settings: LinkSettings,
    timeout: f64,
    variance: f64,
    mean: Option<f64>,
    backoff: u32,
    sent: u64,
    answered: u64,
    answered_at: f64,
    overdue_at: f64,
    halved_at: f64,
    losses: usize,
    lost_at: f64,
    shortest: f64,
    shortest_at: f64,
    nearest: f64,
    spare: usize,
    slow_start_threshold: usize,
    window: usize,
    in_flight: usize,
}

impl Peer {
    /// Creates a peer without round-trip samples.
    pub fn new(settings: LinkSettings) -> Self {
        Self {
            small_buffer: None,
            settings,
            timeout: settings.retransmit_s_initial,
            variance: 0.0,
            mean: None,
            backoff: 0,
            sent: 0,
            answered: 0,
            answered_at: f64::NEG_INFINITY,
            overdue_at: f64::NEG_INFINITY,
            halved_at: f64::NEG_INFINITY,
            losses: 0,
            lost_at: f64::NEG_INFINITY,
            shortest: f64::INFINITY,
            shortest_at: f64::NEG_INFINITY,
            nearest: f64::INFINITY,
            spare: SPARE_BYTES_MAX,
            slow_start_threshold: settings.window_bytes_max,
            window: settings.window_bytes_initial,
            in_flight: 0,
        }
    }

    /// Marks the peer as near if its address is a loopback address. On a busy machine, round trips
    /// alone would make local processes look far.
    pub fn set_address(&mut self, address: SocketAddr) {
        if address.ip().is_loopback() {
            self.nearest = 0.0;
        }
    }

    /// Returns true if no bytes are in flight.
    pub fn is_idle(&self) -> bool {
        self.in_flight == 0
    }

    /// Returns the congestion window in bytes.
    pub fn window(&self) -> usize {
        self.window
    }

    /// Returns the smoothed round-trip time, or None before the first sample.
    pub fn round_trip_s(&self) -> Option<f64> {
        self.mean
    }

    /// Returns true if the window has room for `size` more bytes. An empty window admits any size.
    pub fn fits(&self, size: usize) -> bool {
        self.in_flight == 0 || self.in_flight + size <= self.window.min(self.receive_window())
    }

    /// Returns true if `size` bytes should wait for an ack, instead of being sent in two steps.
    ///
    /// Each step causes an ack, which makes room for another equally short one (the silly window
    /// syndrome of RFC 813). Half a burst in flight is enough to cause an ack.
    pub fn should_defer(&self, size: usize) -> bool {
        self.in_flight >= BURST_BYTES_MAX / 2 && self.in_flight + size > self.receive_window()
    }

    fn receive_window(&self) -> usize {
        let round_trip_s = if self.mean.is_some() { self.nearest } else { 0.0 };
        let buffers = (round_trip_s / BUFFER_DRAIN_S).max(BUFFERS_AFTER_LOSSES[self.losses]);
        self.small_buffer.map_or(usize::MAX, |size| (size as f64 * buffers) as usize)
    }

    /// Counts `size` bytes as in flight, and returns the request's send number.
    pub fn on_send(&mut self, size: usize) -> u64 {
        self.in_flight += size;
        self.sent += 1;
        self.sent
    }

    /// Records the reply to the request with send number `number`, which was sent only once.
    pub fn answered(&mut self, number: u64, size: usize, sent_at: f64, now: f64) {
        self.sample(now - sent_at, now);
        self.answered_late(number, size, now);
    }

    /// Like `answered`, for a reply whose delay is no sample of the round trip.
    pub fn answered_late(&mut self, number: u64, size: usize, now: f64) {
        self.on_acked(size, size > BURST_BYTES_MAX);
        self.answered_at = now;
        self.on_arrived(number);
    }

    /// Records that a request has arrived, so that the earlier ones are not merely queued.
    pub fn on_arrived(&mut self, number: u64) {
        self.answered = self.answered.max(number);
    }

    /// Removes acknowledged bytes from flight. The window may grow.
    pub fn on_acked(&mut self, size: usize, is_transfer: bool) {
        self.spare = SPARE_BYTES_MAX.min(self.spare + size / LOST_SHARE);
        // An underused window does not grow (RFC 7661).
        if 2 * self.in_flight > self.window && !self.is_queueing() {
            let may_double = self.is_far() || is_transfer && self.window < NEAR_SLOW_START_BYTES;
            let doubles = may_double && self.window < self.slow_start_threshold;
            let step = if doubles { size } else { (WINDOW_STEP_BYTES * size / self.window).max(1) };
            self.window = (self.window + step).min(self.settings.window_bytes_max);
        }
        self.in_flight -= size;
    }

    fn is_queueing(&self) -> bool {
        self.nearest > 0.0 && self.mean.is_some_and(|mean| mean > self.shortest + QUEUE_S_MAX)
    }

    /// Returns true if no round trip was as short as `FAR_S`.
    pub fn is_far(&self) -> bool {
        self.nearest > FAR_S
    }

    /// Removes from flight the bytes of a request that is handed over to Python.
    pub fn on_abandon(&mut self, size: usize) {
        self.in_flight -= size;
    }

    /// Returns true if the peer is still working on requests sent before `number`.
    ///
    /// It has replied recently, but to no later request. So it has probably not reached this one
    /// yet, and a retransmission would only slow it further.
    pub fn is_behind(&self, number: u64, now: f64) -> bool {
        number > self.answered && now - self.answered_at < self.timeout
    }

    /// Returns the current timeout, including backoff. A far peer's first timeout causes no
    /// backoff, because it most likely means a lost packet.
    pub fn interval(&self) -> f64 {
        self.interval_after(0)
    }

    /// Returns the timeout of something that has been retried this many times.
    pub fn interval_after(&self, retries: u32) -> f64 {
        let backoff = self.backoff.saturating_sub(self.is_far().into());
        let doublings = backoff.max(retries).min(BACKOFF_MAX);
        (self.timeout * f64::from(1 << doublings)).min(self.settings.retransmit_s_max)
    }

    /// Records the timeout of a request of `size` bytes.
    pub fn timed_out(&mut self, size: usize, now: f64) {
        if now >= self.overdue_at + self.timeout {
            self.overdue_at = now;
            // The backoff lasts until the next sample. Otherwise no sample could be taken after the
            // round trip has grown (RFC 6298, 5.5 to 5.7).
            self.backoff = (self.backoff + 1).min(BACKOFF_MAX);
        }
        // The initial timeout is only a guess, so its expiry indicates a long path rather than
        // loss.
        if self.mean.is_some() {
            self.lost(size, now);
        }
    }

    /// Records a timely gap report for `size` bytes. The round trip is unchanged, so backoff ends.
    pub fn on_nack(&mut self, size: usize, now: f64) {
        self.backoff = 0;
        self.lost(size, now);
    }

    /// Records lost bytes. Heavy loss halves the window, at most once per timeout.
    pub fn lost(&mut self, size: usize, now: f64) {
        if size > 0 && now >= self.lost_at + self.timeout {
            self.lost_at = now;
            self.losses = (self.losses + 1).min(BUFFERS_AFTER_LOSSES.len() - 1);
        }
        let many = size > self.spare;
        self.spare = self.spare.saturating_sub(size);
        if many && now >= self.halved_at + self.timeout {
            self.halved_at = now;
            self.window = self.settings.window_bytes_min.max(self.window / 2);
            self.slow_start_threshold = self.window;
        }
    }

    /// Updates the timeout from a round-trip sample.
    pub fn sample(&mut self, round_trip_s: f64, now: f64) {
        if round_trip_s <= self.shortest || now > self.shortest_at + SHORTEST_S {
            (self.shortest, self.shortest_at) = (round_trip_s, now);
        }
        if now >= self.lost_at + LOSSLESS_S {
            self.losses = 0;
        }
        let mean = if let Some(mean) = self.mean {
            self.variance += ((round_trip_s - mean).abs() - self.variance) / 4.0;
            mean + (round_trip_s - mean) / 8.0
        } else {
            self.variance = round_trip_s / 2.0;
            round_trip_s
        };
        self.mean = Some(mean);
        let settings = &self.settings;
        self.nearest = self.nearest.min(round_trip_s);
        let near = settings.retransmit_s_min;
        let least = if self.is_far() { near.min(FAR_TIMEOUT_S_MIN) } else { near };
        // Keep a margin even if round trips do not vary.
        self.timeout =
            (mean + (4.0 * self.variance).max(mean / 4.0)).clamp(least, settings.retransmit_s_max);
        self.backoff = 0;
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) const SETTINGS: LinkSettings = LinkSettings {
        retransmit_s_initial: 0.1,
        retransmit_s_min: 0.03,
        retransmit_s_max: 2.0,
        window_bytes_initial: 100_000,
        window_bytes_min: 10_000,
        window_bytes_max: 200_000,
    };

    /// Sends a request of `size` bytes and records its reply after `took` seconds.
    fn answer(peer: &mut Peer, size: usize, took: f64, now: f64) {
        let number = peer.on_send(size);
        peer.answered(number, size, now - took, now);
    }

    #[test]
    fn window_that_is_used_doubles_until_it_was_halved_and_then_grows_by_steps() {
        let mut peer = Peer::new(SETTINGS);
        answer(&mut peer, 40_000, 0.01, 1.0);
        assert_eq!(peer.window, 100_000);
        peer.on_send(40_000);
        answer(&mut peer, 30_000, 0.01, 1.0);
        assert_eq!(peer.window, 130_000);
        peer.lost(SPARE_BYTES_MAX, 1.0);
        assert_eq!(peer.window, 130_000);
        peer.lost(10, 1.0);
        peer.lost(10, 1.01);
        assert_eq!(peer.window, 65_000);
        answer(&mut peer, 6_500, 0.01, 1.02);
        assert_eq!(peer.window, 65_000 + WINDOW_STEP_BYTES / 10);
    }

    #[test]
    fn window_of_a_near_peer_doubles_only_for_transfers_and_up_to_a_limit() {
        let limit = NEAR_SLOW_START_BYTES;
        let cases = [(limit / 2, true, limit), (limit / 2, false, 0), (limit, true, 0)];
        for (window, is_transfer, doubled) in cases {
            let sizes = LinkSettings { window_bytes_initial: window, ..SETTINGS };
            let mut peer = Peer::new(LinkSettings { window_bytes_max: 4 * limit, ..sizes });
            peer.sample(0.001, 1.0);
            peer.on_send(window);
            peer.on_acked(window, is_transfer);
            assert_eq!(peer.window, doubled.max(window + WINDOW_STEP_BYTES));
        }
    }

    #[test]
    fn receive_window_shrinks_once_per_timeout_until_losses_have_ended() {
        let mut peer = Peer { small_buffer: Some(40_000), ..Peer::new(SETTINGS) };
        let losses = [(0, 1.0), (1, 1.0), (1, 1.01), (1, 2.0), (1, 3.0)];
        let windows = losses.map(|(size, now)| {
            peer.lost(size, now);
            peer.receive_window()
        });
        assert_eq!(windows, [58_000, 40_000, 40_000, 30_000, 30_000]);
        for (now, window) in [(2.0 + LOSSLESS_S, 30_000), (3.0 + LOSSLESS_S, 58_000)] {
            peer.sample(0.0001, now);
            assert_eq!(peer.receive_window(), window);
        }
    }

    #[test]
    fn send_is_deferred_only_by_a_small_buffer_and_while_an_ack_is_expected() {
        let mut peer = Peer { small_buffer: Some(50_000), ..Peer::new(SETTINGS) };
        peer.on_send(10_000);
        assert!(!peer.should_defer(70_000));
        peer.on_send(30_000);
        assert_eq!([32_500, 32_501].map(|size| peer.should_defer(size)), [false, true]);
        peer.small_buffer = None;
        assert!(!peer.should_defer(1 << 20));
    }

    #[test]
    fn window_does_not_grow_during_queueing_delay() {
        let mut peer = Peer::new(SETTINGS);
        answer(&mut peer, 10, 0.03, 1.0);
        peer.on_send(90_000);
        for _ in 0..30 {
            answer(&mut peer, 10, 0.14, 2.0);
        }
        let window = peer.window;
        answer(&mut peer, 10_000, 0.14, 3.0);
        assert_eq!(peer.window, window);
        // The route has become longer.
        answer(&mut peer, 10_000, 0.14, 13.0);
        assert_eq!(peer.window, window + 10_000);
    }

    #[test]
    fn window_of_a_near_peer_grows_despite_queueing_only_on_loopback() {
        for (host, step) in [([127, 0, 0, 1], WINDOW_STEP_BYTES / 10), ([10, 0, 0, 1], 0)] {
            let mut peer = Peer::new(SETTINGS);
            peer.set_address(SocketAddr::from((host, 1)));
            answer(&mut peer, 10, 0.001, 1.0);
            peer.on_send(90_000);
            answer(&mut peer, 10_000, 0.9, 2.0);
            assert_eq!(peer.window, 100_000 + step);
        }
    }

    #[test]
    fn timeouts_halve_the_window_once_and_back_off_until_the_next_reply() {
        let mut peer = Peer::new(SETTINGS);
        peer.timed_out(60_000, 0.5);
        assert_eq!((peer.window, peer.interval()), (100_000, 0.1));
        answer(&mut peer, 10, 0.0625, 1.0);
        assert_eq!(peer.interval(), 0.1875);
        peer.timed_out(20_000, 2.0);
        peer.timed_out(20_000, 2.05);
        assert_eq!((peer.window, peer.interval()), (50_000, 0.1875));
        // One timeout may be a loss. Two in a row mean that the round trip has grown.
        peer.timed_out(20_000, 2.5);
        assert_eq!(peer.interval(), 0.375);
        peer.on_nack(10, 2.6);
        assert_eq!(peer.interval(), 0.1875);
        answer(&mut peer, 10, 0.001, 3.0);
        assert!(peer.interval() < 0.25);
    }

    #[test]
    fn only_a_peer_that_is_far_away_is_asked_again_at_once() {
        for (usual, least) in [(0.004, 0.03), (0.006, 0.01)] {
            let mut peer = Peer::new(SETTINGS);
            for number in 0..50 {
                answer(&mut peer, 10, usual, f64::from(number));
            }
            assert_eq!(peer.interval(), least);
            peer.timed_out(10, 100.0);
            assert_eq!(peer.interval(), if least < 0.03 { least } else { 2.0 * least });
        }
    }

    #[test]
    fn peer_that_answers_earlier_requests_is_only_behind() {
        let mut peer = Peer::new(SETTINGS);
        let numbers: Vec<_> = (0..3).map(|_| peer.on_send(10)).collect();
        assert!(!peer.is_behind(numbers[1], 1.0));
        peer.answered(numbers[0], 10, 0.99, 1.0);
        assert!(peer.is_behind(numbers[1], 1.01));
        assert!(!peer.is_behind(numbers[1], 1.05));
        peer.answered(numbers[2], 10, 0.99, 1.0);
        assert!(!peer.is_behind(numbers[1], 1.01));
    }
}
