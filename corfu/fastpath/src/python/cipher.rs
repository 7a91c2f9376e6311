//! Bindings of the datagram cipher, which `corfu.link.handshake` shares with an endpoint.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use pyo3::prelude::*;
use pyo3::types::PyBytes;
use ring::rand::{SecureRandom, SystemRandom};

use super::address;
use super::endpoint::{OutgoingDatagram, sent};
use super::panics::caught;
use crate::link::cipher::{self, Entropy};
use crate::link::datagrams::Datagrams;
use crate::link::sessions::KeyName;
use crate::shared::Shared;

type Address<'py> = Bound<'py, PyAny>;
type Event<'py> = (u8, Address<'py>, Vec<u8>, Vec<u8>);

/// Native version of `DatagramCipher` in `corfu/link/cipher.py`.
#[pyclass(frozen)]
pub struct DatagramCipher(pub Shared<cipher::DatagramCipher>);

#[pymethods]
impl DatagramCipher {
    #[new]
    fn new(roles: [u8; 256], answers: [u8; 256], entropy: Bound<'_, PyAny>) -> PyResult<Self> {
        let answers = answers.map(|answer| answer != 0);
        Ok(Self(Shared::new(cipher::DatagramCipher::new(roles, answers, entropy_of(entropy)?))))
    }

    #[getter]
    fn has_events(&self) -> PyResult<bool> {
        self.with(|own| !own.reports.events.is_empty())
    }

    fn set_client_key(&self, name: KeyName, key: [u8; 32]) -> PyResult<()> {
        self.with(|own| own.set_client_key(name, key))
    }

    fn set_server_keys(
        &self,
        cluster: [u8; 8],
        secrets: Vec<[u8; 32]>,
        revoked: Vec<Vec<u8>>,
        required: bool,
    ) -> PyResult<()> {
        self.with(|own| own.set_server_keys(cluster, &secrets, revoked, required))
    }

    /// Closes the cipher after a fork. If another thread was using it, it stays locked instead.
    fn close(&self) {
        self.0.with_if_unlocked(cipher::DatagramCipher::close);
    }

    fn knows_key(&self, name: &[u8]) -> PyResult<bool> {
        self.with(|own| name.try_into().is_ok_and(|name| own.keys.knows_key(name)))
    }

    fn is_valid_key(&self, name: &[u8]) -> PyResult<bool> {
        self.with(|own| name.try_into().is_ok_and(|name| own.keys.is_valid_key(name)))
    }

    fn cookie_for(&self, peer: &Address<'_>, now: f64) -> PyResult<u32> {
        let peer = address::of_message(peer)?;
        self.with(|own| own.cookie_for(peer, now))
    }

    fn set_route(
        &self,
        to: &Address<'_>,
        name: KeyName,
        cookie: u32,
        asked_at: f64,
    ) -> PyResult<()> {
        self.with_address(to, |own, to| own.set_route(to, name, cookie, asked_at))
    }

    fn route(&self, to: &Address<'_>) -> PyResult<(Vec<u8>, u32)> {
        let route = self.with_address(to, cipher::DatagramCipher::route)?;
        Ok(route.map(|(session, cookie)| (session.to_vec(), cookie)).unwrap_or_default())
    }

    fn end_session(&self, to: &Address<'_>) -> PyResult<()> {
        self.with_address(to, cipher::DatagramCipher::end_session)
    }

    fn forget_route(&self, to: Option<&Address<'_>>) -> PyResult<()> {
        match to {
            Some(to) => self.with_address(to, |own, to| own.forget_route(Some(to))),
            None => self.with(|own| own.forget_route(None)),
        }
    }

    fn take_events<'py>(&self, py: Python<'py>) -> PyResult<Vec<Event<'py>>> {
        self.with(|own| std::mem::take(&mut own.reports.events))?
            .into_iter()
            .map(|(kind, peer, name, data)| {
                Ok((kind as u8, address::to_python(py, peer)?, name, data))
            })
            .collect()
    }

    fn drops(&self) -> PyResult<BTreeMap<&'static str, u64>> {
        self.with(|own| own.reports.drops.clone())
    }

    fn last_seen<'py>(&self, py: Python<'py>) -> PyResult<Vec<(Vec<u8>, Address<'py>, f64)>> {
        self.with(|own| {
            own.reports
                .last_seen
                .iter()
                .map(|(session_id, at)| (*session_id, *at))
                .collect::<Vec<_>>()
        })?
        .into_iter()
        .map(|((name, sender), at)| {
            Ok((name.map(Vec::from).unwrap_or_default(), address::to_python(py, sender)?, at))
        })
        .collect()
    }

    fn encrypt<'py>(
        &self,
        datagrams: &Bound<'py, PyAny>,
        now: f64,
    ) -> PyResult<Vec<OutgoingDatagram<'py>>> {
        let mut plaintext = Vec::new();
        for each in datagrams.try_iter()? {
            let (data, to): OutgoingDatagram<'_> = each?.extract()?;
            plaintext.extend(
                address::from_python(&to)?.map(|to| Datagrams::new(to, data.as_bytes().to_vec())),
            );
        }
        sent(datagrams.py(), &self.with(|own| own.encrypt(plaintext, now))?)
    }

    fn encrypt_control(&self, name: &[u8], cookie: u32, note: &[u8]) -> PyResult<Option<Vec<u8>>> {
        self.with(|own| own.encrypt_control(name.try_into().ok()?, cookie, note.to_vec()))
    }

    fn decrypt<'py>(
        &self,
        data: &[u8],
        sender: &Address<'py>,
        now: f64,
    ) -> PyResult<Vec<Bound<'py, PyBytes>>> {
        let (py, sender) = (sender.py(), address::of_message(sender)?);
        let (mut data, mut decrypted) = (data.to_vec(), VecDeque::new());
        self.with(|own| own.decrypt(&mut data, sender, now, &mut decrypted))?;
        Ok(decrypted.into_iter().map(|frames| PyBytes::new(py, &data[frames])).collect())
    }
}

impl DatagramCipher {
    fn with<R>(&self, step: impl FnOnce(&mut cipher::DatagramCipher) -> R) -> PyResult<R> {
        caught(|| self.0.with(step))
    }

    /// Runs `step` for a destination. Does nothing for an unusable address, which has no route.
    fn with_address<R: Default>(
        &self,
        to: &Address<'_>,
        step: impl FnOnce(&mut cipher::DatagramCipher, SocketAddr) -> R,
    ) -> PyResult<R> {
        address::from_python(to)?.map_or(Ok(R::default()), |to| self.with(|own| step(own, to)))
    }
}

/// Wraps an entropy function. `os.urandom` is replaced by a direct kernel call on every use, so no
/// buffered state exists that a cloned process would share.
fn entropy_of(entropy: Bound<'_, PyAny>) -> PyResult<Entropy> {
    if entropy.is(&entropy.py().import("os")?.getattr("urandom")?) {
        return Ok(Box::new(|random| SystemRandom::new().fill(random).expect("random bytes")));
    }
    let entropy = entropy.unbind();
    Ok(Box::new(move |random| {
        Python::attach(|py| {
            let given = entropy.bind(py).call1((random.len(),)).expect("random bytes");
            random.copy_from_slice(given.extract().expect("bytes"));
        });
    }))
}
