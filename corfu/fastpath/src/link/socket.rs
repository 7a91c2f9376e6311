//! Batched system calls on a UDP socket that the caller opens and closes.
//!
//! Linux can split one buffer into datagrams of equal length (UDP_SEGMENT) and coalesce received
//! ones (UDP_GRO). Each send specifies its own segment length, so the socket has no such state.
//! Failures are counted, never returned, because the link retransmits what matters.

use std::collections::HashSet;
use std::io::{Error, ErrorKind};
use std::mem;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};

use bytes::BytesMut;

use crate::link::backlog::BacklogSender;
use crate::link::datagrams::{Datagrams, GSO_BYTES_MAX, GSO_DATAGRAMS_MAX};
use crate::link::endpoint::{BUFFER_BYTES, Endpoint};
use crate::shared::Shared;

const DATAGRAM_BYTES_MAX: usize = 65_507;

/// The most buffers that one system call sends.
const SEND_BUFFERS_MAX: usize = 64;

/// Datagrams up to this size cause no probe of their path, so they do not start a segmented buffer.
const SMALL_BYTES_MAX: usize = 512;

/// A blocked send is repeated after this long. The kernel reports writability only when half of the
/// buffer is free, which datagrams to an unreachable neighbour can prevent for seconds.
const BLOCKED_RETRY_MS: libc::c_int = 2;

/// Limits on the buffers and bytes of one `receive`, so that timers and commits are not starved.
const TURN_BUFFERS: usize = 64;
const TURN_BYTES: usize = 1 << 20;
const CALL_BUFFERS: usize = 16;

/// Large datagrams are received this many at a time, so that a unit verifies, writes and forwards
/// them while they are in the CPU's cache.
const BULK_BUFFERS: usize = 4;

/// When datagrams arrive one at a time, `recvfrom` is cheaper than `recvmmsg`. A batched receive is
/// tried again after this many single ones.
const SINGLE_RECEIVES: u8 = 8;

/// Socket counters, named as in `corfu.runtime.sockets.UdpCounters`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Counters {
    pub sent: u64,
    pub calls: u64,
    pub received: u64,
    pub errors_in: u64,
    pub errors_out: u64,
    pub oversize: u64,
    pub blocked: u64,
}

/// A bound socket, on which no method blocks. The descriptor must stay open while this is in use.
pub struct Socket {
    /// Socket counters.
    pub counters: Counters,
    /// True if several datagrams may be sent in one system call.
    pub segments: bool,
    /// The peers for which `corfu/link/path_segmentation.py` has suspended segmentation.
    pub suspended: Shared<HashSet<SocketAddr>>,
    backlog: BacklogSender,
    descriptor: RawFd,
    /// The number of single-datagram receives before the next batched one.
    single_receives: u8,
    /// True if the buffers of the last batched receive were more than half full on average.
    is_bulk: bool,
}

impl Socket {
    /// Wraps an open socket.
    pub fn new(descriptor: RawFd, segments: bool) -> Self {
        Self {
            counters: Counters::default(),
            segments,
            suspended: Shared::default(),
            backlog: BacklogSender::default(),
            descriptor,
            single_receives: 0,
            is_bulk: false,
        }
    }

    /// Returns a wrapper for a second thread, with the same backlog but counters of its own.
    pub fn for_another_thread(&self) -> Self {
        self.suspended.share_with_thread(None);
        let (suspended, backlog) = (self.suspended.clone(), self.backlog.clone());
        Self { suspended, backlog, ..Self::new(self.descriptor, self.segments) }
    }

    /// Returns the descriptor.
    pub fn descriptor(&self) -> RawFd {
        self.descriptor
    }

    /// Receives pending datagrams into an endpoint, up to the limits of one call.
    pub fn receive(&mut self, endpoint: &mut Endpoint) {
        if self.single_receives > 0 {
            self.receive_one(endpoint);
        }
        self.receive_batch(endpoint, 0);
    }

    /// Like `receive`, after the caller has received `buffers` itself.
    pub fn receive_batch(&mut self, endpoint: &mut Endpoint, mut buffers: usize) {
        if self.single_receives > 0 {
            self.single_receives -= 1;
            return;
        }
        let mut bytes = 0;
        while buffers < TURN_BUFFERS && bytes < TURN_BYTES {
            let most = if self.is_bulk { BULK_BUFFERS } else { CALL_BUFFERS };
            let (count, length) = self.receive_some(endpoint, most);
            buffers += count;
            bytes += length;
            self.is_bulk = length > count * BUFFER_BYTES / 2;
            if count < most || self.is_bulk {
                break;
            }
        }
        if buffers <= 1 {
            self.single_receives = SINGLE_RECEIVES;
        }
    }

    /// Receives all that a small buffer still holds, if bulk data has just been received. Its few
    /// messages then share one commit and one datagram of acks.
    pub fn empty_small_buffer(&mut self, endpoint: &mut Endpoint) {
        if endpoint.queued_bytes() >= BUFFER_BYTES / 4 && endpoint.has_small_buffer() {
            self.receive_some(endpoint, CALL_BUFFERS);
        }
    }

    /// Receives one more buffer of a large reply or burst. Returns false if none is pending.
    ///
    /// Each is processed before the next is received into the same memory, which therefore stays in
    /// the CPU cache. That saves more than a batched receive does.
    pub fn receive_next(&mut self, endpoint: &mut Endpoint) -> bool {
        let before = self.counters.received;
        self.receive_one(endpoint);
        self.single_receives = 1;
        self.counters.received > before
    }

    fn receive_one(&mut self, endpoint: &mut Endpoint) {
        let mut data = endpoint.buffer();
        match receive_into(self.descriptor, &mut data, libc::MSG_DONTWAIT) {
            Ok(sender) => {
                self.counters.received += 1;
                endpoint.receive_buffer(data, sender);
            }
            Err(error) => {
                self.counters.errors_in += u64::from(error.kind() != ErrorKind::WouldBlock);
                endpoint.recycle(data);
            }
        }
    }

    fn receive_some(&mut self, endpoint: &mut Endpoint, most: usize) -> (usize, usize) {
        assert!(most <= CALL_BUFFERS);
        let mut data: [BytesMut; CALL_BUFFERS] = std::array::from_fn(|_| endpoint.buffer());
        let mut iovecs: [libc::iovec; CALL_BUFFERS] = std::array::from_fn(|index| libc::iovec {
            iov_base: data[index].spare_capacity_mut().as_mut_ptr().cast(),
            iov_len: BUFFER_BYTES,
        });
        // SAFETY: all zeros is a valid value of these C structs.
        let mut senders: [libc::sockaddr_storage; CALL_BUFFERS] = unsafe { mem::zeroed() };
        let mut messages: [libc::mmsghdr; CALL_BUFFERS] = unsafe { mem::zeroed() };
        for (index, message) in messages.iter_mut().enumerate() {
            message.msg_hdr.msg_name = (&raw mut senders[index]).cast();
            message.msg_hdr.msg_namelen = size_of::<libc::sockaddr_storage>() as libc::socklen_t;
            message.msg_hdr.msg_iov = &raw mut iovecs[index];
            message.msg_hdr.msg_iovlen = 1;
        }
        // SAFETY: each message points to a buffer of its stated length and to address storage, all
        // of which outlive the call.
        let got = unsafe {
            let row = messages.as_mut_ptr();
            let flags = libc::MSG_DONTWAIT as _;
            libc::recvmmsg(self.descriptor, row, most as _, flags, std::ptr::null_mut())
        };
        if got < 0 && Error::last_os_error().kind() != ErrorKind::WouldBlock {
            self.counters.errors_in += 1;
        }
        let (count, mut bytes) = (got.max(0) as usize, 0);
        let mut data = data.into_iter();
        for (index, mut data) in data.by_ref().take(count).enumerate() {
            match address(&senders[index]) {
                Some(sender) => {
                    let length = (messages[index].msg_len as usize).min(BUFFER_BYTES);
                    bytes += length;
                    self.counters.received += 1;
                    // SAFETY: the kernel has written this many bytes.
                    unsafe { data.set_len(length) };
                    endpoint.receive_buffer(data, sender);
                }
                _ => endpoint.recycle(data),
            }
        }
        // The buffers that were used last stay on top, because they are in the CPU's cache.
        data.rev().for_each(|unused| endpoint.recycle(unused));
        (count, bytes)
    }

    /// Sends datagrams in order, in as few system calls as possible. It never blocks: what the
    /// send buffer cannot take is queued.
    pub fn send(&mut self, datagrams: &[Datagrams]) {
        let mut runs = Vec::new();
        let mut rest = datagrams;
        while let Some(first) = rest.first() {
            let together = self.segments
                && first.size() > SMALL_BYTES_MAX
                && !self.suspended.with(|suspended| suspended.contains(&first.to));
            let (now, later) = rest.split_at(if together { run(rest) } else { 1 });
            rest = later;
            if first.size() > DATAGRAM_BYTES_MAX {
                self.counters.oversize += 1;
            } else if together || first.count == 1 {
                runs.push(now);
            } else {
                self.send_runs(&mem::take(&mut runs));
                self.send_singly(now);
            }
        }
        self.send_runs(&runs);
    }

    fn send_singly(&mut self, run: &[Datagrams]) {
        self.send_runs(&singles(run).chunks(1).collect::<Vec<_>>());
    }

    fn send_runs(&mut self, mut runs: &[&[Datagrams]]) {
        while let Some(first) = runs.first() {
            if self.backlog.is_active() {
                return runs.iter().for_each(|run| self.queue(run));
            }
            match send_messages(self.descriptor, &runs[..runs.len().min(SEND_BUFFERS_MAX)]) {
                Ok(sent) => {
                    self.counters.sent += runs[..sent].iter().copied().map(count).sum::<u64>();
                    self.counters.calls += 1;
                    runs = &runs[sent..];
                }
                Err(error) => {
                    self.on_send_error(first, &error);
                    runs = &runs[1..];
                }
            }
        }
    }

    fn on_send_error(&mut self, run: &[Datagrams], error: &Error) {
        if error.kind() == ErrorKind::WouldBlock {
            self.queue(run);
        } else if count(run) > 1 && cannot_segment(error) {
            self.send_singly(run);
        } else {
            self.counters.errors_out += count(run);
        }
    }

    fn queue(&mut self, run: &[Datagrams]) {
        let new_sender = || {
            // The thread has a descriptor of its own, because it may outlive the caller's.
            // SAFETY: the descriptor is open while this socket is in use.
            let own = unsafe { BorrowedFd::borrow_raw(self.descriptor) }.try_clone_to_owned()?;
            Ok(move |run: &[Datagrams]| send_blocking(&own, run))
        };
        if self.backlog.put(run, new_sender) {
            self.counters.sent += count(run);
            self.counters.calls += 1;
        } else {
            self.counters.blocked += count(run);
        }
        self.counters.errors_out += self.backlog.take_errors();
    }
}

/// Receives into a buffer of `Endpoint::buffer`, with the flags of `recvfrom`. Returns the sender.
pub fn receive_into(
    descriptor: RawFd,
    data: &mut BytesMut,
    flags: libc::c_int,
) -> Result<SocketAddr, Error> {
    assert!(data.is_empty() && data.capacity() >= BUFFER_BYTES);
    // SAFETY: all zeros is a valid value of this C struct.
    let mut sender: libc::sockaddr_storage = unsafe { mem::zeroed() };
    let mut sender_length = size_of::<libc::sockaddr_storage>() as libc::socklen_t;
    // SAFETY: the buffer and the address storage have the lengths that are passed.
    let got = unsafe {
        let at = data.spare_capacity_mut().as_mut_ptr().cast();
        let from = (&raw mut sender).cast();
        libc::recvfrom(descriptor, at, BUFFER_BYTES, flags, from, &raw mut sender_length)
    };
    let length = usize::try_from(got).map_err(|_| Error::last_os_error())?;
    // There is no sender after a shutdown.
    let sender = address(&sender).ok_or(ErrorKind::NotConnected)?;
    // SAFETY: the kernel has written this many bytes.
    unsafe { data.set_len(length.min(BUFFER_BYTES)) };
    Ok(sender)
}

/// Sends a run as soon as the send buffer has room. Returns the number of datagrams that failed.
fn send_blocking(socket: &OwnedFd, run: &[Datagrams]) -> u64 {
    let fd = socket.as_raw_fd();
    while let Err(error) = send_messages(fd, &[run]) {
        if count(run) > 1 && cannot_segment(&error) {
            return singles(run).chunks(1).map(|single| send_blocking(socket, single)).sum();
        }
        if error.kind() != ErrorKind::WouldBlock {
            return count(run);
        }
        let mut writable = libc::pollfd { fd, events: libc::POLLOUT, revents: 0 };
        // SAFETY: the one element outlives the call. The next send reports any error.
        unsafe { libc::poll(&raw mut writable, 1, BLOCKED_RETRY_MS) };
    }
    0
}

fn singles(run: &[Datagrams]) -> Vec<Datagrams> {
    run.iter().flat_map(Datagrams::split).map(|data| Datagrams::new(run[0].to, data)).collect()
}

fn count(run: &[Datagrams]) -> u64 {
    run.iter().map(|each| each.count as u64).sum()
}

/// Returns true if the error means that segmentation failed, usually because the datagrams exceed
/// the path MTU.
fn cannot_segment(error: &Error) -> bool {
    let codes = [libc::EINVAL, libc::EIO, libc::EMSGSIZE];
    error.raw_os_error().is_some_and(|code| codes.contains(&code))
}

/// Returns how many leading items the kernel can take as one buffer. Their datagrams must have the
/// same address and length, except that the last may be shorter.
fn run(datagrams: &[Datagrams]) -> usize {
    let first = &datagrams[0];
    let segment = first.size();
    let (mut items, mut segments) = (1, first.count);
    for next in &datagrams[1..] {
        let size = next.size();
        let fits = segments + next.count <= GSO_DATAGRAMS_MAX
            && segments * segment + next.count * size <= GSO_BYTES_MAX;
        let is_last = size < segment && next.count == 1;
        if next.to != first.to || size == 0 || !(size == segment || is_last) || !fits {
            break;
        }
        items += 1;
        segments += next.count;
        if is_last {
            break;
        }
    }
    items
}

/// Storage for one control message, aligned as the kernel requires.
#[repr(C, align(8))]
struct Control([u8; 32]);

/// Sends each run as one buffer. Returns how many were sent, or the error of the first.
fn send_messages(descriptor: RawFd, runs: &[&[Datagrams]]) -> Result<usize, Error> {
    let mut iovecs = Vec::with_capacity(runs.len());
    let mut headers = Vec::with_capacity(runs.len());
    for run in runs {
        let start = iovecs.len();
        for piece in run.iter().flat_map(|datagrams| datagrams.data.pieces()) {
            let iov_base = piece.as_ptr().cast_mut().cast();
            iovecs.push(libc::iovec { iov_base, iov_len: piece.len() });
        }
        headers.push((start..iovecs.len(), raw_address(run[0].to), Control([0; 32])));
    }
    let mut messages = Vec::with_capacity(runs.len());
    for (run, (parts, (to, length), control)) in runs.iter().zip(&mut headers) {
        // SAFETY: all zeros is a valid value of this C struct.
        let mut message: libc::msghdr = unsafe { mem::zeroed() };
        message.msg_name = (&raw mut *to).cast();
        message.msg_namelen = *length;
        message.msg_iov = iovecs[parts.clone()].as_ptr().cast_mut();
        message.msg_iovlen = parts.len() as _;
        if count(run) > 1 {
            message.msg_control = (&raw mut *control).cast();
            // SAFETY: a control message with 2 bytes of data fits in the 32 bytes of `control`.
            unsafe {
                message.msg_controllen = libc::CMSG_SPACE(size_of::<u16>() as u32) as _;
                let head = libc::CMSG_FIRSTHDR(&raw const message);
                (*head).cmsg_level = libc::SOL_UDP;
                (*head).cmsg_type = libc::UDP_SEGMENT;
                (*head).cmsg_len = libc::CMSG_LEN(size_of::<u16>() as u32) as _;
                libc::CMSG_DATA(head).cast::<u16>().write_unaligned(run[0].size() as u16);
            }
        }
        messages.push(libc::mmsghdr { msg_hdr: message, msg_len: 0 });
    }
    // SAFETY: the datagrams, the addresses and the control messages outlive the call, and the
    // kernel writes only to `messages`.
    let sent = unsafe {
        let flags = libc::MSG_DONTWAIT as _;
        libc::sendmmsg(descriptor, messages.as_mut_ptr(), messages.len() as _, flags)
    };
    if sent > 0 { Ok(sent as usize) } else { Err(Error::last_os_error()) }
}

fn address(raw: &libc::sockaddr_storage) -> Option<SocketAddr> {
    let at = &raw const *raw;
    match i32::from(raw.ss_family) {
        libc::AF_INET => {
            // SAFETY: the family identifies the type, and the storage is large enough for either.
            let found = unsafe { &*at.cast::<libc::sockaddr_in>() };
            let host = Ipv4Addr::from(u32::from_be(found.sin_addr.s_addr));
            Some(SocketAddr::V4(SocketAddrV4::new(host, u16::from_be(found.sin_port))))
        }
        libc::AF_INET6 => {
            // SAFETY: as above.
            let found = unsafe { &*at.cast::<libc::sockaddr_in6>() };
            let host = Ipv6Addr::from(found.sin6_addr.s6_addr);
            Some(SocketAddr::V6(SocketAddrV6::new(host, u16::from_be(found.sin6_port), 0, 0)))
        }
        _ => None,
    }
}

fn raw_address(to: SocketAddr) -> (libc::sockaddr_storage, libc::socklen_t) {
    // SAFETY: all zeros is a valid value of this C struct.
    let mut raw: libc::sockaddr_storage = unsafe { mem::zeroed() };
    let at = &raw mut raw;
    match to {
        SocketAddr::V4(to) => {
            // SAFETY: the storage is large enough and aligned for every address type.
            let target = unsafe { &mut *at.cast::<libc::sockaddr_in>() };
            target.sin_family = libc::AF_INET as _;
            target.sin_port = to.port().to_be();
            target.sin_addr.s_addr = u32::from(*to.ip()).to_be();
            (raw, size_of::<libc::sockaddr_in>() as _)
        }
        SocketAddr::V6(to) => {
            // SAFETY: as above.
            let target = unsafe { &mut *at.cast::<libc::sockaddr_in6>() };
            target.sin6_family = libc::AF_INET6 as _;
            target.sin6_port = to.port().to_be();
            target.sin6_addr.s6_addr = to.ip().octets();
            (raw, size_of::<libc::sockaddr_in6>() as _)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;
    use crate::link::reassembly::Reassembler;

    fn datagram(to: SocketAddr, length: usize) -> Datagrams {
        Datagrams::new(to, vec![length as u8; length])
    }

    #[test]
    fn datagrams_of_one_length_to_one_peer_are_sent_together() {
        let (a, b) = (SocketAddr::from(([1, 1, 1, 1], 1)), SocketAddr::from(([1, 1, 1, 1], 2)));
        let row = |lengths: &[(SocketAddr, usize)]| -> usize {
            run(&lengths.iter().map(|(to, length)| datagram(*to, *length)).collect::<Vec<_>>())
        };
        assert_eq!(row(&[(a, 9), (a, 9), (a, 3), (a, 3)]), 3);
        assert_eq!(row(&[(a, 9), (b, 9)]), 1);
        assert_eq!(row(&[(a, 9), (a, 10)]), 1);
        assert_eq!(row(&[(a, 30_000), (a, 30_000), (a, 30_000)]), 2);
        assert_eq!(row(&[(a, 1); 100]), GSO_DATAGRAMS_MAX);
    }

    #[test]
    fn datagrams_arrive_in_order_with_their_sender() {
        for host in ["127.0.0.1:0", "[::1]:0"] {
            let Ok(own) = UdpSocket::bind(host) else { continue };
            let peer = UdpSocket::bind(host).unwrap();
            let (from, to) = (own.local_addr().unwrap(), peer.local_addr().unwrap());
            let mut sender = Socket::new(own.as_raw_fd(), true);
            sender.send(&[600, 600, 600, 7, 900].map(|length| datagram(to, length)));
            assert_eq!(sender.counters.sent, 5);
            let mut endpoint = Endpoint::new(None, 1200, Reassembler::new(1000, 1.0));
            Socket::new(peer.as_raw_fd(), true).receive(&mut endpoint);
            let found: Vec<_> = std::iter::from_fn(|| endpoint.next(None, 0.0)).collect();
            let lengths: Vec<_> = found.iter().map(|rest| rest.frames().len()).collect();
            assert_eq!(lengths, [600, 600, 600, 7, 900]);
            assert!(found.iter().all(|rest| rest.sender == from));
        }
    }

    #[test]
    fn large_datagrams_are_received_a_few_at_a_time() {
        let [own, peer] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        let mut endpoint = Endpoint::new(None, 1000, Reassembler::new(1000, 1.0));
        let mut socket = Socket::new(peer.as_raw_fd(), true);
        let mut received = |count, length| {
            for _ in 0..count {
                own.send_to(&vec![0; length], peer.local_addr().unwrap()).unwrap();
            }
            socket.receive(&mut endpoint);
            std::iter::from_fn(|| endpoint.next(None, 0.0)).count()
        };
        assert_eq!(received(2, 33_000), 2);
        assert_eq!(received(BULK_BUFFERS + 1, 33_000), BULK_BUFFERS);
        assert_eq!(received(30, 10), 31);
    }

    #[test]
    fn only_a_small_buffer_with_bulk_data_is_emptied() {
        for (size, length, expected) in
            [(212_992, 33_000, 3), (212_992, 9, 1), (4 << 20, 33_000, 1)]
        {
            let [own, peer] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
            let mut endpoint = Endpoint::new(None, 1000, Reassembler::new(1000, 1.0));
            endpoint.outbox.transfers.receive_buffers.set(None, Some(size));
            let mut socket = Socket::new(peer.as_raw_fd(), true);
            for _ in 0..3 {
                own.send_to(&vec![0; length], peer.local_addr().unwrap()).unwrap();
            }
            socket.receive_one(&mut endpoint);
            socket.empty_small_buffer(&mut endpoint);
            assert_eq!(std::iter::from_fn(|| endpoint.next(None, 0.0)).count(), expected);
        }
    }

    #[test]
    fn datagrams_to_several_peers_share_a_system_call_and_an_error_loses_only_one() {
        let [own, first, second] = [(); 3].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        let [a, b] = [&first, &second].map(|each| each.local_addr().unwrap());
        let invalid = SocketAddr::from(([127, 0, 0, 1], 0));
        let mut sender = Socket::new(own.as_raw_fd(), true);
        sender.send(&[a, b, invalid, a, b].map(|to| datagram(to, 20)));
        let Counters { sent, calls, errors_out, .. } = sender.counters;
        assert_eq!((sent, calls, errors_out), (4, 2, 1));
    }
}
