"""Python's side of `bodies.rs`. An input is a frame's kind, epoch and offset, and then a body."""

from __future__ import annotations

import random
import struct
from collections.abc import Iterator
from typing import Any

from corfu import codec, messages
from corfu.formats.entry import encode_entry
from corfu.formats.partial import RecordChoice
from corfu.link import control
from corfu.link.handshake import CONTROL_BODY, ControlType
from corfu.messages import CONDITION_HASHES_MAX, READ_HEADS, READ_OPEN, READ_PUSH, TOKEN_STREAMS_MAX
from corfu.messages.data import HeldOffset
from corfu.types import OFFSET_MAX, Address, Range, RequestId, State
from tests.fuzz.corpus import control_samples
from tests.fuzz.decoders import seeds_of
from tests.fuzz.values import MessageGenerator
from tests.fuzz.world import UNIT_NAMES
from tests.unit.corfu.batching import RECORDS, entry_of

INPUT_BYTES_MAX = 34_000
"""Room for a condition with too many hashes."""

HEAD = struct.Struct(">BQQ")
HANDSHAKE = 0
"""The kind of an input whose body is a handshake's control message. No frame has this kind."""

STORED_OFFSETS = 4
"""The unit that receives a `FillList` stores the offsets below this one."""

REQUEST = RequestId(bytes(16), 0)

MESSAGE_NAMES = """
    Write FanOutWrite Offer Deliver Forward Durable Fill FillList Read ReadFiltered ReadPartial
    GetToken GetTokenIf GetStreamToken GetStreamTokenIf RelayAppend RelayAppendIf
    Grant Relayed MayHaveChanged Written ReadDelayed Stored NotLeader
"""


def check(data: bytes, found: dict[str, Any]) -> None:
    """Check that Python accepts an input, with the fields that Rust has `found` in it."""
    (kind, epoch, offset), body = HEAD.unpack_from(data), data[HEAD.size :]
    if kind == control.FRAGMENT_ACK:
        ack = control.decode_ack(body)
        expected = {name: getattr(ack, name) for name in ("kind", "state", "serial", "trigger")}
        expected["missing"] = control.gaps_in(ack) if ack.state == control.PARTIAL else []
        found = found | {"missing": found["missing"] if ack.state == control.PARTIAL else []}
    elif kind == control.FRAGMENT_PROBE:
        expected = control.decode_probe(body)._asdict()
    elif kind == HANDSHAKE:
        control_type, subject, cookie = CONTROL_BODY.unpack(body)
        assert (control_type, subject[:8]) == (ControlType.COOKIE, bytes(8))
        expected = {"cookie": cookie}
    else:
        expected = fields_of(codec.decode_body(kind, REQUEST, epoch, offset, body))
    found = {name: _comparable(name, value) for name, value in found.items()}
    found = {name: value for name, value in found.items() if value is not None}
    assert found == expected, f"kind {kind}: Rust has {found}, and Python has {expected}"


def _comparable(name: str, value: Any) -> Any:
    if name in ("client", "leader"):
        return Address(str(value[0]), value[1])
    return value


def fields_of(message: Any) -> dict[str, Any]:
    """Return all fields of a message's body, in the form in which Rust keeps them."""
    fields = {name: getattr(message, name) for name in _body_names(type(message))}
    for name in fields.keys() & {"streams", "entries"}:
        fields[name] = list(fields[name])
    if len(fields.get("streams", ())) > TOKEN_STREAMS_MAX:
        del fields["streams"]
    if isinstance(message, messages.ReadFiltered):
        flags, is_endless = message.flags, message.end == OFFSET_MAX
        assert not flags & ~(READ_HEADS | READ_OPEN | READ_PUSH)
        pushes = bool(flags & READ_PUSH) and is_endless
        fields["flags"] = bool(flags & READ_HEADS), bool(flags & READ_OPEN), pushes
    if isinstance(message, messages.ReadPartial):
        assert RecordChoice.decode(message.choice) is not None
    if isinstance(message, messages.FillList):
        assert all(each == _held(each.offset) for each in fields.pop("held"))
        assert all(each.offset < STORED_OFFSETS for each in message.held)
        fields["junk"] = [offset for run in message.junk for offset in range(run.start, run.end)]
    if isinstance(message, messages.RelayAppendIf):
        fields["hashes"] = b"".join(each.to_bytes(8) for each in message.hashes)
        if not message.hashes and not message.reads:
            del fields["snapshot"], fields["reads"], fields["hashes"]
    return fields


def _body_names(kind: Any) -> Iterator[str]:
    return (name for name in kind.__struct_fields__ if name not in codec.IN_HEADER)


def _held(offset: int) -> HeldOffset:
    return HeldOffset(offset, State.DATA, b"\1" * 16, 1)


def seeds() -> Iterator[bytes]:
    """Yield valid inputs of every kind that Rust decodes."""
    maker = MessageGenerator(UNIT_NAMES, random.Random(1))
    random_messages = [maker.message(getattr(messages, name)) for name in 4 * MESSAGE_NAMES.split()]
    for wire in map(codec.encode, [*random_messages, *directed_messages()]):
        yield HEAD.pack(wire.kind, wire.epoch, wire.offset) + wire.body
    for sample in control_samples(wire, UNIT_NAMES.cluster, 0):
        yield HEAD.pack(sample.kind, 0, 0) + sample.datagram[codec.HEADER_BYTES :]
    yield HEAD.pack(HANDSHAKE, 0, 0) + CONTROL_BODY.pack(ControlType.COOKIE, bytes(24), 7)


def directed_messages() -> Iterator[messages.Message]:
    """Yield messages whose fields must agree in ways that the generator does not know."""
    client, head = Address("2001:db8::1", 7), (REQUEST, 1, 0)
    labelled = [encode_entry([b"a", b"", b"c"], 5, headers) for headers in seeds_of("labels")]
    for entry in (*labelled, *seeds_of("compressed"), entry_of((1, 0, RECORDS), (2, 9, RECORDS))):
        yield messages.Write(*head, bytes(16), 9, entry)
    yield messages.FillList(*head, 9, client, (Range(4, 6), Range(7, 9)), (_held(0), _held(3)))
    yield messages.Fill(*head, 9, False)
    yield messages.NotLeader(REQUEST, 1, Address("leader.invalid", 7000))
    for choice in (RecordChoice(slots=5), RecordChoice(ranges=[(1, 0, 2), (1, 3, 4)])):
        yield messages.ReadPartial(*head, OFFSET_MAX, 9, 9, READ_PUSH, 1, (1,), choice.encode())
    request = (REQUEST, 1, 1, 0, 0, 0, 0)
    yield messages.GetStreamToken(*request, (1,) * TOKEN_STREAMS_MAX)
    yield messages.GetTokenIf(*request, 5, 1, bytes(8 * CONDITION_HASHES_MAX))
    yield messages.GetStreamTokenIf(*request, 5, 1, bytes(16), (1, 2))
    yield messages.RelayAppendIf(*head, 0, 0, 0, 0, bytes(16), 5, 1, (7, 8), b"entry")
