//! A thread that writes and syncs journal batches. It completes each commit as a step of the data
//! path, or else signals it through a socket that the event loop watches.

use std::fs::File;
use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use crate::link::gather::GatherBuffer;
use crate::scheduling;
use crate::shared::begin_concurrent_section;

/// Data to write and sync.
pub struct Batch {
    /// The file to write to.
    pub file: Arc<File>,
    /// The position in the file.
    pub position: u64,
    /// The bytes to write.
    pub data: GatherBuffer,
}

/// The most elements in one vectored write (`IOV_MAX`).
const WRITE_PARTS_MAX: usize = 1024;

/// Writes a whole buffer at a position of a file.
pub fn write_all_at(file: &File, data: &GatherBuffer, mut position: u64) -> io::Result<()> {
    let pieces: Vec<_> = data.pieces().collect();
    let mut slices: Vec<_> = pieces.iter().map(|piece| IoSlice::new(piece)).collect();
    let mut rest = &mut slices[..];
    while rest.len() > 1 {
        let count = rest.len().min(WRITE_PARTS_MAX) as libc::c_int;
        // SAFETY: an `IoSlice` has the layout of an `iovec`, and the slices outlive the call.
        let written = unsafe {
            libc::pwritev(file.as_raw_fd(), rest.as_ptr().cast(), count, position as libc::off_t)
        };
        match usize::try_from(written).map_err(|_| io::Error::last_os_error()) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Ok(written) => {
                IoSlice::advance_slices(&mut rest, written);
                position += written as u64;
            }
            Err(error) if error.kind() == ErrorKind::Interrupted => (),
            Err(error) => return Err(error),
        }
    }
    rest.first().map_or(Ok(()), |last| file.write_all_at(last, position))
}

/// Inclusive upper bounds of the commit latency histogram, in microseconds. A last bucket counts
/// longer commits. Must equal `COMMIT_BOUNDS_US` in `corfu/runtime/committer.py`.
const BOUNDS_US: [u64; 13] = [
    100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000, 500_000,
    1_000_000,
];

/// Latency statistics of batches. Only the disk thread updates them.
#[derive(Default)]
struct Times {
    smoothed_us: AtomicU64,
    total_us: AtomicU64,
    counts: [AtomicU64; BOUNDS_US.len() + 1],
}

impl Times {
    fn add(&self, us: u64) {
        let before = self.smoothed_us.load(Ordering::Relaxed);
        self.smoothed_us
            .store(if before == 0 { us.max(1) } else { (7 * before + us) / 8 }, Ordering::Relaxed);
        self.total_us.fetch_add(us, Ordering::Relaxed);
        let number = BOUNDS_US.partition_point(|bound| *bound < us);
        self.counts[number].fetch_add(1, Ordering::Relaxed);
    }
}

type Failure = Arc<Mutex<Option<io::Error>>>;

/// Completes a commit, or returns false if the event loop must do that.
pub type Complete = Box<dyn Fn() -> bool + Send + Sync>;

/// A handle for submitting batches to the thread.
#[derive(Clone)]
pub struct Batches(Sender<Option<Batch>>);

impl Batches {
    /// Queues a batch behind all earlier ones.
    pub fn submit(&self, batch: Batch) -> io::Result<()> {
        let ended = |_| io::Error::other("the thread that works on the disk has ended");
        self.0.send(Some(batch)).map_err(ended)
    }
}

/// The disk thread and its completion signal.
pub struct DiskThread {
    /// The handle for submitting batches.
    pub batches: Batches,
    /// Called after each batch, once it is set.
    pub complete: Arc<OnceLock<Complete>>,
    events: UnixStream,
    failure: Failure,
    times: Arc<Times>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl DiskThread {
    /// Starts the thread.
    pub fn start() -> io::Result<Self> {
        let (sender, batches) = channel();
        let (events, notifier) = UnixStream::pair()?;
        events.set_nonblocking(true)?;
        let failure = Failure::default();
        let thread_failure = Arc::clone(&failure);
        let times = Arc::new(Times::default());
        let thread_times = Arc::clone(&times);
        let complete = Arc::new(OnceLock::new());
        let thread_complete = Arc::clone(&complete);
        let thread = thread::Builder::new().name("disk-0".into()).spawn(move || {
            work(&batches, notifier, &thread_complete, &thread_failure, &thread_times)
        })?;
        let thread = Mutex::new(Some(thread));
        Ok(Self { batches: Batches(sender), complete, events, failure, times, thread })
    }

    /// Returns a descriptor that becomes readable when a batch has finished.
    pub fn descriptor(&self) -> RawFd {
        self.events.as_raw_fd()
    }

    /// Returns the smoothed batch latency in microseconds; 0 before the first batch.
    pub fn took_us(&self) -> u64 {
        self.times.smoothed_us.load(Ordering::Relaxed)
    }

    /// Returns the total latency of all batches in microseconds, and the histogram's counts.
    pub fn times(&self) -> (u64, Vec<u64>) {
        let counts = self.times.counts.iter().map(|count| count.load(Ordering::Relaxed));
        (self.times.total_us.load(Ordering::Relaxed), counts.collect())
    }

    /// Returns true if a batch has become durable since the last call. An error means that a batch
    /// failed and the state of the disk is unknown.
    pub fn ended(&self) -> io::Result<bool> {
        match (&self.events).read(&mut [0]) {
            Ok(0) => {
                let failure =
                    self.failure.lock().expect("no thread panics while holding this lock").take();
                Err(failure.unwrap_or_else(|| io::Error::other("the disk's thread has ended")))
            }
            Ok(_) => Ok(true),
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
            {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Finishes the queued batches, then stops and joins the thread.
    pub fn close(&self) {
        // The send fails only if the thread has already stopped.
        let _ = self.batches.0.send(None);
        if let Some(thread) =
            self.thread.lock().expect("no thread panics while holding this lock").take()
        {
            let _ = thread.join();
        }
    }
}

/// The thread's main loop. It stops at the first failure, because nothing may be written after data
/// that may be lost. It does not retry, because after a failed sync the kernel may mark the lost
/// pages clean.
fn work(
    batches: &Receiver<Option<Batch>>,
    mut notifier: UnixStream,
    complete: &OnceLock<Complete>,
    failure: &Mutex<Option<io::Error>>,
    times: &Times,
) {
    begin_concurrent_section();
    scheduling::run_first();
    while let Ok(Some(batch)) = batches.recv() {
        let began = Instant::now();
        let written = write_all_at(&batch.file, &batch.data, batch.position);
        if let Err(error) = written.and_then(|()| batch.file.sync_data()) {
            *failure.lock().expect("no thread panics while holding this lock") = Some(error);
            return;
        }
        times.add(began.elapsed().as_micros() as u64);
        let is_complete = complete.get().is_some_and(|complete| complete());
        if !is_complete && notifier.write_all(&[0]).is_err() {
            // The other end of the socket was closed.
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::OpenOptions;

    use super::*;

    fn wait(thread: &DiskThread) -> io::Result<()> {
        thread.events.set_nonblocking(false)?;
        thread.ended().map(|ended| assert!(ended))
    }

    #[test]
    fn batches_are_written_in_order_and_each_is_signalled() {
        let path = std::env::temp_dir().join(format!("corfu-disk-thread-{}", std::process::id()));
        let file = Arc::new(File::create(&path).unwrap());
        let thread = DiskThread::start().unwrap();
        assert!(!thread.ended().unwrap());
        assert_eq!(thread.took_us(), 0);
        for (position, data) in [(0, b"abcd"), (2, b"efgh")] {
            let batch = Batch { file: Arc::clone(&file), position, data: data.to_vec().into() };
            thread.batches.submit(batch).unwrap();
        }
        wait(&thread).unwrap();
        wait(&thread).unwrap();
        assert!(thread.took_us() > 0);
        assert_eq!(thread.times().1.iter().sum::<u64>(), 2);
        assert_eq!(std::fs::read(&path).unwrap(), b"abefgh");
        std::fs::remove_file(&path).unwrap();
        thread.close();
        thread.close();
    }

    #[test]
    fn buffer_with_more_pieces_than_one_call_takes_is_written_whole() {
        let path = std::env::temp_dir().join(format!("corfu-pieces-{}", std::process::id()));
        let (long, mut data) = (bytes::Bytes::from(vec![7; 9000]), GatherBuffer::default());
        for number in 0..WRITE_PARTS_MAX as u32 {
            data.push(&number.to_be_bytes()[..]);
            data.push(&long);
        }
        write_all_at(&File::create(&path).unwrap(), &data, 3).unwrap();
        assert!(std::fs::read(&path).unwrap()[3..] == data.into_vec());
        std::fs::remove_file(&path).unwrap();
    }

    #[test]
    fn times_are_counted_up_to_and_with_each_bound() {
        let times = Times::default();
        for us in [0, 100, 101, 1_000_000, 1_000_001] {
            times.add(us);
        }
        let counts = times.counts.map(AtomicU64::into_inner);
        assert_eq!(counts, [2, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1]);
        assert_eq!(times.total_us.into_inner(), 2_000_202);
    }

    #[test]
    fn after_a_failure_nothing_is_written_any_more() {
        let thread = DiskThread::start().unwrap();
        let file = Arc::new(OpenOptions::new().read(true).open("/dev/null").unwrap());
        let batch = || Batch { file: Arc::clone(&file), position: 0, data: vec![1].into() };
        thread.batches.submit(batch()).unwrap();
        let error = wait(&thread).unwrap_err();
        assert!(error.raw_os_error().is_some());
        thread.close();
        assert!(thread.batches.submit(batch()).is_err());
    }
}
