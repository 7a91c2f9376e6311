"""The fuzz corpus: valid datagrams of every message, in every form that a link sends."""

from __future__ import annotations

import random
import re
import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from corfu import codec
from corfu.codec import (
    EXTENDED_NUMBER_BYTES,
    HEADER_BYTES,
    NO_CLUSTER,
    OPEN_KINDS,
    Encoded,
    Frame,
    decode_body,
    encode,
    encode_frame,
    encode_whole,
    shape_of,
)
from corfu.link.control import (
    COMPLETE,
    FLAG_TRANSFER,
    FRAGMENT_ACK,
    FRAGMENT_PROBE,
    PARTIAL,
    UNKNOWN,
    FragmentAck,
    FragmentProbe,
    encode_ack,
    encode_probe,
)
from corfu.link.transfer import fragment_frame, fragments_of
from corfu.messages import KINDS, Message
from corfu.types import ClusterId, Epoch, Offset, RequestId

from .values import MessageGenerator, Names

DIGEST_AT = HEADER_BYTES - 8
SMALL_DATAGRAM = 160
"""Datagram size for fragmented samples: small, so that most messages need several."""

_DIGEST = struct.Struct(">Q")


class Sample(NamedTuple):
    """One valid single-frame datagram, and the positions of the integers in its body.

    The integers are u64 in a packed body, and CBOR otherwise.
    """

    datagram: bytes
    kind: int
    form: str
    integers: tuple[tuple[int, int], ...] = ()
    packed: bool = False


@dataclass(frozen=True, slots=True)
class Corpus:
    """Samples grouped by use. Each of `sets` holds the fragments of one message."""

    singles: list[Sample]
    control: list[Sample]
    sets: list[list[Sample]]

    @property
    def forms(self) -> dict[int, set[str]]:
        """Return which forms there are of each kind."""
        found: dict[int, set[str]] = {}
        for sample in (*self.singles, *self.control, *(s for each in self.sets for s in each)):
            found.setdefault(sample.kind, set()).add(sample.form)
        return found


def rehashed(datagram: bytearray) -> bytearray:
    """Return a single-frame datagram with its digest recomputed."""
    view = memoryview(datagram)
    seed = xxh3_64_intdigest(view[:DIGEST_AT])
    _DIGEST.pack_into(datagram, DIGEST_AT, xxh3_64_intdigest(view[HEADER_BYTES:], seed))
    return datagram


def build(
    names: Names, seed: int, *, each: int = 24, often: Iterable[type[Message]] = ()
) -> Corpus:
    """Build the corpus: `each` messages of every kind, and four times as many of some kinds."""
    favoured = frozenset(often)
    rng = random.Random(seed)
    maker = MessageGenerator(names, rng)
    corpus = Corpus([], [], [])
    for kind in sorted(KINDS):
        for number in range(4 * each if KINDS[kind] in favoured else each):
            wire = encode(maker.message(KINDS[kind]))
            if len(wire.body) > 8000:
                continue
            corpus.singles.append(_single(wire, names.cluster, "single"))
            if number == 0 and kind in OPEN_KINDS:
                corpus.singles.append(_single(wire, NO_CLUSTER, "no cluster"))
            if number < 2:
                corpus.sets.append(_fragments(_longer(wire), names.cluster, 0))
                flags = FLAG_TRANSFER | rng.randrange(256)
                corpus.sets.append(_fragments(_longer(wire), names.cluster, flags))
                corpus.control.extend(control_samples(wire, names.cluster, flags))
    return corpus


def _longer(wire: Encoded) -> Encoded:
    """Return the message, or another of its kind whose body needs several fragments.

    A short body is padded with zeros: fixed-size messages have no longer form, and reassembly does
    not depend on the content.
    """
    wanted = 2 * (SMALL_DATAGRAM - HEADER_BYTES) + 9
    return wire._replace(parts=(wire.body.ljust(wanted, b"\0"),), size=max(wanted, wire.size))


def _single(wire: Encoded, cluster: ClusterId, form: str) -> Sample:
    datagram = encode_whole(wire, cluster)
    kind = type(decode_body(*wire[:4], wire.body))
    if wire.kind not in KINDS:
        # An extended number precedes the fields.
        start = HEADER_BYTES + EXTENDED_NUMBER_BYTES
        integers = () if shape_of(kind).packed else cbor_integers(datagram, start)
        return Sample(datagram, wire.kind, form, tuple(integers))
    if shape_of(kind).packed:
        return Sample(datagram, wire.kind, form, tuple(packed_integers(kind)), packed=True)
    return Sample(datagram, wire.kind, form, tuple(cbor_integers(datagram, HEADER_BYTES)))


def _fragments(wire: Encoded, cluster: ClusterId, flags: int) -> list[Sample]:
    layout, body = fragments_of(wire.size, SMALL_DATAGRAM), memoryview(wire.body)
    form = "transfer" if flags else "burst"
    return [
        Sample(fragment_frame(wire, body, cluster, flags, number, layout), wire.kind, form)
        for number in range(layout[0])
    ]


def control_samples(wire: Encoded, cluster: ClusterId, flags: int) -> list[Sample]:
    """Return acks and a probe about a transfer of a message."""
    about = (wire.request, wire.epoch, wire.offset)
    acks = (
        FragmentAck(wire.kind, UNKNOWN, 1, 0, 0, 0, 0),
        FragmentAck(wire.kind, PARTIAL, 0, 1, 9, 3, 0x155),
        FragmentAck(wire.kind, COMPLETE, 2, 0xFFFF, 0, 0xFFFF, 0),
    )
    samples = [
        _control_sample(FRAGMENT_ACK, flags, cluster, about, encode_ack(ack)) for ack in acks
    ]
    probe = encode_probe(FragmentProbe(wire.kind, 1))
    samples.append(_control_sample(FRAGMENT_PROBE, flags, cluster, about, probe))
    return samples


def _control_sample(
    kind: int,
    flags: int,
    cluster: ClusterId,
    about: tuple[RequestId, Epoch, Offset],
    payload: bytes,
) -> Sample:
    frame = Frame(kind, flags, 0, 1, len(payload), cluster, *about, payload)
    return Sample(encode_frame(frame), kind, "control")


def packed_integers(kind: type[Message]) -> list[tuple[int, int]]:
    """Return the u64 positions in a packed body, up to its first list, bytes or address."""
    codes, row = "", codec._Row(codec._Source())
    for name, field in codec.body_fields(kind).items():
        try:
            row.add(name, field)
        except codec._NeedsCborError:
            break
        codes = row._codes
    found: list[tuple[int, int]] = []
    at = HEADER_BYTES
    for count, code in re.findall(r"(\d*)([a-zA-Z])", codes):
        size = struct.calcsize(f">{count}{code}")
        if code == "Q":
            found.append((at, at + size))
        at += size
    return found


def cbor_integers(data: bytes, start: int) -> list[tuple[int, int]]:
    """Return (start, end) of every unsigned integer of the CBOR values from `start` on."""
    found: list[tuple[int, int]] = []
    at = start
    while at < len(data):
        major, argument = data[at] >> 5, data[at] & 31
        extra = 1 << argument - 24 if 24 <= argument <= 27 else 0
        length = int.from_bytes(data[at + 1 : at + 1 + extra]) if extra else argument
        if major == 0:
            found.append((at, at + 1 + extra))
        at += 1 + extra + (length if major in (2, 3) else 0)
    return found


def encode_integer(value: int) -> bytes:
    """Return the one canonical CBOR form of an unsigned integer."""
    if value < 24:
        return bytes((value,))
    for argument, size in ((24, 1), (25, 2), (26, 4)):
        if value < 1 << 8 * size:
            return bytes((argument,)) + value.to_bytes(size)
    return b"\x1b" + value.to_bytes(8)


def every_datagram(corpus: Corpus) -> Sequence[Sample]:
    """Return all sample datagrams, including each fragment of the fragmented messages."""
    return [*corpus.singles, *corpus.control, *(s for each in corpus.sets for s in each)]
