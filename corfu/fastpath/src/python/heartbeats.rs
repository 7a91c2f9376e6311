//! Bindings of the thread that repeats heartbeats, for `corfu.client.thread_standby`.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use pyo3::prelude::*;
use ring::rand::{SecureRandom, SystemRandom};

use super::address;
use super::panics::caught;
use crate::heartbeats::repeater::{EncryptedLinks, Heartbeat, HostPort, Repeater};
use crate::heartbeats::thread::{self, Update};
use crate::link::cipher::DatagramCipher;
use crate::link::frame::{Head, Request};
use crate::link::sessions::KeyName;

/// The tables `ROLE_BY_KIND` and `ANSWER_BY_KIND`, and the name and secret of an access key.
type Access = ([u8; 256], [u8; 256], KeyName, [u8; 32]);

/// One member's thread; see `corfu/fastpath/src/heartbeats/thread.rs`. It ends with this object.
#[pyclass(frozen)]
pub struct HeartbeatThread {
    cluster: [u8; 8],
    thread: Mutex<thread::HeartbeatThread>,
}

#[pymethods]
impl HeartbeatThread {
    #[new]
    fn new(cluster: [u8; 8], access: Option<Access>) -> PyResult<Self> {
        let links = access.map(|(roles, answers, name, secret)| {
            let entropy = |out: &mut [u8]| SystemRandom::new().fill(out).expect("random bytes");
            let cipher = DatagramCipher::new(roles, answers.map(|it| it != 0), Box::new(entropy));
            EncryptedLinks::new(cipher, name, secret)
        });
        let thread = thread::HeartbeatThread::start(Repeater::new(links))?;
        Ok(Self { cluster, thread: Mutex::new(thread) })
    }

    /// Has a heartbeat sent every `interval_s`, unless another call follows within `delay_s`.
    /// Returns the text of an error that the thread has had since the last call.
    fn put(
        &self,
        heartbeat: (u8, Request, Vec<u8>),
        delay_s: f64,
        interval_s: f64,
        addresses: Vec<Bound<'_, PyAny>>,
        names: Option<Vec<HostPort>>,
    ) -> PyResult<Option<String>> {
        let (kind, request, body) = heartbeat;
        let head = Head { kind, request, cluster: self.cluster, ..Head::default() };
        let usable = addresses.iter().filter_map(|each| address::from_python(each).transpose());
        let addresses = usable.collect::<PyResult<_>>()?;
        caught(|| {
            let update = Update {
                heartbeat: Heartbeat { head, body },
                due: Instant::now() + Duration::from_secs_f64(delay_s),
                interval: Duration::from_secs_f64(interval_s),
                addresses,
                names,
            };
            let thread = self.thread.lock().expect("no earlier call has panicked");
            thread.put(update).map(|error| error.to_string())
        })
    }
}
