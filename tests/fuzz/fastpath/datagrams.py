"""Python's side of `datagrams.rs`: sends the same datagrams through both receive paths.

An input is one byte of `Setup`, and then steps that are joined by `SEPARATOR`. A step is one byte
of `Step` and one frame. If the receiver has a key, a cipher header precedes the frame. Lengths,
digests, cookies and tags are recomputed unless the step says otherwise, so that mutations reach
the code behind those checks.
"""

from __future__ import annotations

import random
import struct
from collections import defaultdict
from collections.abc import Iterator
from functools import lru_cache
from types import ModuleType

from xxhash import xxh3_64_intdigest

from corfu import codec
from corfu.codec import HEADER_BYTES
from corfu.config import CIPHER_OVERHEAD_BYTES, LinkSettings
from corfu.formats.entry import encode_entry
from corfu.link import LinkCounters, cipher, control
from corfu.link.handshake import ANSWER_BY_KIND, ROLE_BY_KIND
from corfu.link.reassembly import Reassembly
from corfu.link.transfer import fragment_frame, fragments_of
from corfu.messages import KIND_OF, REPLY_KINDS, Entries, Entry, Read, Write
from corfu.types import JUNK_ID, RequestId, State
from tests.fuzz.corpus import control_samples, rehashed
from tests.fuzz.decoders import seeds_of
from tests.unit.fastpath.cipher_pair import ADDRESSES, CLUSTER, KEYS, NEW, OLD

INPUT_BYTES_MAX = 4096
SEPARATOR = b"\xfeSEP"
DATAGRAM_BYTES = HEADER_BYTES + 48
ENTRIES = KIND_OF[Entries]
CLIENT_KEY = KEYS[1]


class Setup:
    """Flags that describe the receiver."""

    HAS_KEY, IS_CLIENT, ALLOWS_PLAINTEXT, REVOKES, HAS_LITTLE_MEMORY, IS_SENDING = (
        1 << bit for bit in range(6)
    )


class Step:
    """Flags that describe how a frame is sent."""

    KEEPS_LENGTH, KEEPS_DIGEST, KEEPS_COOKIE, KEEPS_TAG = (1 << bit for bit in range(4))
    IS_FRAGMENTED, IS_COALESCED, HAS_OTHER_SENDER, IS_LATE = (1 << bit for bit in range(4, 8))


_REQUEST = RequestId(CLIENT_KEY.name.ljust(16, b"\0"), 1)
_BURST, _TRANSFER = (codec.encode(Write(_REQUEST, 1, n, bytes(16), 9, bytes(200))) for n in (1, 2))
_SETTINGS = LinkSettings()
_LENGTHS = struct.Struct(">II")
_LENGTHS_AT, _FRAGMENTS = 12, slice(8, 10)
_ENTRIES_HEAD, _ENTRIES_ROW = struct.Struct(">16xI"), struct.Struct(">25sQI")


def check(native: ModuleType, data: bytes) -> int:
    """Compare both receive paths, and return the number of messages that Rust has accepted."""
    receiver = _Receiver(native, data[0] if data else 0)
    buffer, sender, now = b"", ADDRESSES[0], 0.0
    for step in filter(None, data[1:].split(SEPARATOR)):
        flags = step[0]
        if not flags & Step.IS_COALESCED:
            receiver.receive(buffer, sender, now)
            buffer, sender = b"", ADDRESSES[bool(flags & Step.HAS_OTHER_SENDER)]
            now += 25.0 if flags & Step.IS_LATE else 0.001
        buffer += receiver.datagrams_of(flags, step[1:], sender, now)
    receiver.receive(buffer, sender, now)
    return receiver.accepted


def _new_cipher(module, setup):
    made = module.DatagramCipher(ROLE_BY_KIND, ANSWER_BY_KIND, random.Random(1).randbytes)
    if setup & Setup.IS_CLIENT:
        made.set_client_key(CLIENT_KEY.name, CLIENT_KEY.secret)
    else:
        revoked = [KEYS[0].name] if setup & Setup.REVOKES else []
        required = not setup & Setup.ALLOWS_PLAINTEXT
        made.set_server_keys(CLUSTER, [OLD.secret, NEW.secret], revoked, required)
    return made


_session_cipher = lru_cache(_new_cipher(cipher, 0)._cipher)


def _new_endpoint(native, bytes_max):
    return native.Endpoint(
        CLUSTER,
        datagram_bytes_max=DATAGRAM_BYTES,
        reassembly_bytes_max=bytes_max,
        reassembly_s_max=1.0,
    )


class _Receiver:
    """A Rust endpoint, and the frames that Python has found in the same datagrams."""

    def __init__(self, native, setup):
        self.accepted = 0
        self._native = native
        self._now = now = [0.0]
        self._endpoint = _new_endpoint(native, 2000 if setup & Setup.HAS_LITTLE_MEMORY else 1 << 21)
        self._endpoint.enable_transfers(_SETTINGS, bytes(REPLY_KINDS), 0)
        self._endpoint.clock, self._endpoint.on_deadline = lambda: now[0], lambda _: None
        self._fragments = defaultdict(list)
        """By sender and message, each with whether its digest is right."""
        self._cipher = None
        if setup & Setup.HAS_KEY:
            self._cipher = _new_cipher(cipher, setup)
            self._native_cipher = self._endpoint.cipher = _new_cipher(native, setup)
        if setup & Setup.IS_SENDING:
            # Otherwise acks would be decoded, but never applied.
            assert self._endpoint.send_request(ADDRESSES[0], _BURST)
            assert self._endpoint.transfer(ADDRESSES[0], _TRANSFER, 60.0, 0.0)
            assert self._endpoint.outgoing()

    def datagrams_of(self, flags, step, sender, now):
        """Return the datagrams of a step, coalesced."""
        if self._cipher is None or len(step) < cipher.HEAD.size or step[:2] != cipher.MAGIC:
            return b"".join(_frames_of(flags, step))
        head, frames = step[: cipher.HEAD.size], _frames_of(flags, step[cipher.HEAD.size :])
        _, direction, length, session, cookie, salt, first = cipher.HEAD.unpack(head)
        if flags & Step.KEEPS_TAG or not self._cipher.knows_key(session[:9]):
            return step
        if not flags & Step.KEEPS_COOKIE:
            cookie = self._cipher.cookie_for(sender, now)
            assert cookie == self._native_cipher.cookie_for(sender, now)
        key, datagrams = _session_cipher(direction, session), b""
        for counter, frame in enumerate(frames, first):
            size = length if flags & Step.KEEPS_LENGTH else len(frame) + CIPHER_OVERHEAD_BYTES
            fields = direction, size, session, cookie, salt, counter % 2**32
            head = cipher.HEAD.pack(cipher.MAGIC, *fields)
            datagrams += head + key.encrypt(head[26:] + b"\0\0", frame, head)
        return datagrams

    def receive(self, buffer, sender, now):
        """Give a buffer to both sides, and check everything that Rust returns or sends."""
        if not buffer:
            return
        self._now[0] = now
        self._endpoint.receive(buffer, sender)
        returned = [data for data, _ in iter(lambda: self._endpoint.next(None, now), None)]
        plaintexts = [buffer] if self._cipher is None else self._decrypt(buffer, sender, now)
        for plaintext in plaintexts:
            self._record_frames(plaintext, sender)
        for data in returned:
            if not any(data in plaintext for plaintext in plaintexts):
                self._check_reassembled(data, sender)
            for frame in codec.decode_untrusted(data).frames:
                self.accepted += 1
                if frame.kind == ENTRIES and frame.fragments == 1:
                    _check_entries(self._native, frame)
        self._endpoint.tick_transfers(now)
        for data, _ in self._endpoint.outgoing():
            frames, fault = codec.decode_untrusted(data)
            assert not fault
            for frame in frames:
                if frame.kind == control.FRAGMENT_ACK:
                    control.decode_ack(frame.payload)

    def _decrypt(self, buffer, sender, now):
        plaintexts = self._cipher.decrypt(buffer, sender, now)
        assert self._cipher.take_events() == self._native_cipher.take_events()
        assert self._cipher.drops() == self._native_cipher.drops()
        return plaintexts

    def _record_frames(self, plaintext, sender):
        frames, fault = codec.decode_untrusted(plaintext)
        fields = [(*each[:6], *each.request, *each[7:]) for each in frames]
        assert self._native.decode_untrusted(plaintext) == (fields, fault)
        self._record_fragments(frames, sender, is_intact=True)
        while fault == "digest":
            # Rule `verified-once`: Rust may use this frame, and continue after it.
            start = sum(HEADER_BYTES + len(each.payload) for each in frames)
            end = start + HEADER_BYTES + _LENGTHS.unpack_from(plaintext, start + _LENGTHS_AT)[0]
            repaired, plaintext = rehashed(bytearray(plaintext[start:end])), plaintext[end:]
            self._record_fragments(codec.decode_untrusted(repaired).frames, sender, is_intact=False)
            frames, fault = codec.decode_untrusted(plaintext)
            self._record_fragments(frames, sender, is_intact=True)

    def _record_fragments(self, frames, sender, *, is_intact):
        for frame in frames:
            self._fragments[sender, frame.kind, *frame[6:9]].append((frame, is_intact))

    def _check_reassembled(self, data, sender):
        """Check that Python builds the same body from some of the received fragments.

        The two sides may evict different ones, so Python is given those that match the body.
        """
        (whole,) = codec.decode_untrusted(data).frames
        body = bytes(whole.payload)
        is_verified = whole.kind == ENTRIES and _with_entry_digests(body) == body
        sizes, last = defaultdict(list), []
        for frame, is_intact in self._fragments[sender, whole.kind, *whole[6:9]]:
            size, is_last = len(frame.payload), frame.fragment + 1 == frame.fragments
            at = len(body) - size if is_last else frame.fragment * size
            if (is_intact or is_verified) and body[at : at + size] == frame.payload:
                group = frame.flags, frame.fragments, frame.total, size
                (last if is_last else sizes[group]).append(frame)
        for frames in sizes.values():
            python = Reassembly(bytes_max=1 << 30, s_max=1.0, ack_room=1, counters=LinkCounters())
            own_last = [each for each in last if each.fragments == frames[0].fragments]
            if any(python.add(frame, sender, 0.0)[0] == body for frame in frames + own_last):
                return
        raise AssertionError(f"Python cannot reassemble {whole._replace(payload=body)}")


def _check_entries(native, frame):
    endpoint, found = _new_endpoint(native, 0), []
    endpoint.receive(codec.encode_frame(frame), ADDRESSES[0])
    endpoint.process(0.0, lambda message, *_: found.append(message) or True)
    for reply in found:
        if isinstance(reply, Entries):
            assert reply == codec.decode_body(frame.kind, *frame[6:])
            # The entries are parsed next, which must not panic.
            native.decode_values(reply.entries, reply.offset, reply.end, True, True)


def _frames_of(flags, data):
    """Return a step's frame or its fragments, with the fields that the step does not keep."""
    if len(data) < HEADER_BYTES:
        return [data]
    frame, length = bytearray(data), len(data) - HEADER_BYTES
    is_whole = frame[_FRAGMENTS] == b"\0\1"
    if not flags & Step.KEEPS_LENGTH:
        total = length if is_whole else _LENGTHS.unpack_from(frame, _LENGTHS_AT)[1]
        _LENGTHS.pack_into(frame, _LENGTHS_AT, length, total)
    if flags & Step.KEEPS_DIGEST:
        return [bytes(frame)]
    if is_whole and frame[3] == ENTRIES:
        frame[HEADER_BYTES:] = _with_entry_digests(data[HEADER_BYTES:]) or data[HEADER_BYTES:]
    data = bytes(rehashed(frame))
    if flags & Step.IS_FRAGMENTED and is_whole and length:
        for whole in codec.decode_untrusted(data).frames:
            wire = codec.Encoded(whole.kind, *whole[6:9], (whole.payload,), length)
            return _fragments(wire, whole.flags)
    return [data]


def _fragments(wire, flags):
    layout, body = fragments_of(wire.size, DATAGRAM_BYTES), memoryview(wire.body)
    return [fragment_frame(wire, body, CLUSTER, flags, n, layout) for n in range(layout[0])]


def _with_entry_digests(body):
    """Return an `Entries` body with the right digests, or None if its lengths do not add up."""
    if len(body) < _ENTRIES_HEAD.size:
        return None
    at = end = _ENTRIES_HEAD.size + _ENTRIES_HEAD.unpack_from(body)[0] * _ENTRIES_ROW.size
    if end > len(body):
        return None
    rows = []
    for fields, digest, length in _ENTRIES_ROW.iter_unpack(body[_ENTRIES_HEAD.size : end]):
        entry = body[at : (at := at + length)]
        # An open offset has the digest 0.
        right = xxh3_64_intdigest(entry) if digest and length else digest
        rows.append(_ENTRIES_ROW.pack(fields, right, length))
    return body[: _ENTRIES_HEAD.size] + b"".join(rows) + body[end:] if at == len(body) else None


def seeds() -> Iterator[bytes]:
    """Yield valid traffic for every kind of receiver."""
    for setup, direction, key in (
        (0, 0, None),
        (Setup.HAS_LITTLE_MEMORY, 0, None),
        (Setup.HAS_KEY | Setup.ALLOWS_PLAINTEXT, 0, None),
        (Setup.HAS_KEY | Setup.IS_CLIENT, cipher.TO_CLIENT, CLIENT_KEY),
        *((Setup.HAS_KEY, cipher.TO_SERVER, each) for each in KEYS[:3]),
    ):
        for flags, frames in _traffic():
            steps = [bytes([flags]) + _head(direction, key, n) + it for n, it in enumerate(frames)]
            is_ack = frames[0][3] == control.FRAGMENT_ACK
            yield bytes([setup | Setup.IS_SENDING * is_ack]) + SEPARATOR.join(steps)
    hello = _head(cipher.CONTROL, CLIENT_KEY, 0) + bytes(cipher.CONTROL_BYTES)
    yield bytes([Setup.HAS_KEY, 0]) + hello


def _head(direction, key, counter):
    if key is None:
        return b""
    return cipher.HEAD.pack(cipher.MAGIC, direction, 0, key.name + bytes(8), 0, bytes(6), counter)


def _traffic():
    """Yield lists of frames, each with the flags of its steps."""
    stored = [encode_entry([b"a", b"", bytes(120)], 5), *seeds_of("compressed")[:2]]
    entries = [
        Entry(n, State.DATA, JUNK_ID, xxh3_64_intdigest(it), it) for n, it in enumerate(stored)
    ]
    junk = Entry(3, State.JUNK, JUNK_ID, 0, b"")
    replies = [Entries(_REQUEST, 1, 0, 4, 0, (each, junk)) for each in entries]
    read, *replies = map(codec.encode, [Read(_REQUEST, 1, 0, 4, 9, 9), *replies])
    yield Step.IS_COALESCED, [codec.encode_whole(each, CLUSTER) for each in (read, *replies)]
    for wire in (_BURST, replies[0]):
        yield Step.IS_FRAGMENTED, [codec.encode_whole(wire, CLUSTER)]
        for flags in (0, control.FLAG_TRANSFER):
            yield Step.IS_COALESCED, _fragments(wire, flags)
            yield Step.IS_COALESCED | Step.KEEPS_DIGEST, _fragments(wire, flags)
            yield 0, _fragments(wire, flags)[::-1]
    for wire, flags in ((_BURST, 0), (_TRANSFER, control.FLAG_TRANSFER)):
        yield 0, [each.datagram for each in control_samples(wire, CLUSTER, flags)]
