"""Every exception class of the package survives copying and pickling unchanged."""

from __future__ import annotations

import copy
import functools
import importlib
import inspect
import pickle
import pkgutil
from collections.abc import Iterator
from http import HTTPStatus
from typing import get_type_hints

import corfu
from corfu.errors import Outcome, PortableError, UnavailableError
from corfu.formats.batches import BatchErrorCode
from corfu.gateway.kafka.state.errors import Code
from corfu.gateway.kinesis.errors import ErrorType
from corfu.gateway.pulsar.protocol.errors import ServerError
from corfu.journal.format import RecordHeader
from corfu.tools.cli.common.failure import Status
from corfu.types import Address, Offset, Position

SAMPLES: dict[object, object] = {
    bool: True,
    int: 7,
    int | None: 8,
    float: 0.25,
    str: "words",
    str | None: "word",
    tuple[str, ...]: ("one", "two"),
    bytes: b"cluster1",
    Address: Address("10.0.0.1", 9700),
    list[str]: ["one", "two"],
    tuple[Position, ...]: (Position(Offset(7), 3),),
    Outcome: "unknown",
    RecordHeader | None: RecordHeader(1, 0, 7, 2, bytes(16), 5, 9),
    Status: Status.LOCAL,
    BatchErrorCode: BatchErrorCode.INVALID_RECORD,
    Code: Code.INVALID_RECORD,
    ErrorType: ErrorType.NOT_FOUND,
    ServerError: ServerError.TOPIC_NOT_FOUND,
    HTTPStatus: HTTPStatus.NOT_FOUND,
    list[int]: [1, 2],
}
"""A sample value for each parameter type of an exception's `__init__`. Add new types here."""


def _below(kind: type[BaseException]) -> Iterator[type[BaseException]]:
    for derived in kind.__subclasses__():
        yield derived
        yield from _below(derived)


@functools.cache
def exception_classes() -> list[type[BaseException]]:
    """Load every module of the package; return all exception classes that they define."""
    for module in pkgutil.walk_packages(corfu.__path__, "corfu."):
        if not module.name.endswith(".__main__"):
            importlib.import_module(module.name)
    own = {kind for kind in _below(BaseException) if kind.__module__.split(".")[0] == "corfu"}
    return sorted(own, key=lambda kind: (kind.__module__, kind.__qualname__))


def made(kind: type[BaseException]) -> BaseException:
    """Return an instance of the class, with a sample value for each parameter."""
    own = inspect.getattr_static(kind, "__init__")
    if not inspect.isfunction(own):
        return kind("words")
    hints = get_type_hints(own)
    values = []
    for name in list(inspect.signature(own).parameters)[1:]:
        hint = getattr(hints[name], "__supertype__", hints[name])
        assert hint in SAMPLES, f"{kind.__name__}({name}: {hint}): add a value to SAMPLES"
        values.append(SAMPLES[hint])
    return kind(*values)


def differences(error: BaseException) -> list[str]:
    """Return the ways of copying that change the error."""
    ways = {
        "copy": copy.copy,
        "deepcopy": copy.deepcopy,
        **{
            f"pickle {protocol}": lambda e, p=protocol: pickle.loads(pickle.dumps(e, p))
            for protocol in range(pickle.HIGHEST_PROTOCOL + 1)
        },
    }
    found = []
    for way, copied in ways.items():
        try:
            same = copied(error)
        except TypeError as failure:
            found.append(f"{type(error).__name__}, {way}: {failure}")
            continue
        if (type(same), str(same), same.args, vars(same)) != (
            type(error),
            str(error),
            error.args,
            vars(error),
        ):
            found.append(f"{type(error).__name__}, {way}: {same!r} {vars(same)}")
    return found


def test_exception_of_every_class_copied_is_the_same() -> None:
    classes = exception_classes()
    assert {corfu.TrimmedError, corfu.MissingCodecError, corfu.CorruptionError} < set(classes)
    assert [line for kind in classes for line in differences(made(kind))] == []


def test_error_copied_keeps_what_was_added_later() -> None:
    error = UnavailableError("no answer", "unknown")
    error.add_note("while the order was booked")
    same = pickle.loads(pickle.dumps(error))
    assert (same.outcome, same.__notes__) == ("unknown", ["while the order was booked"])


def test_error_class_of_a_program_with_an_init_of_its_own_is_copied() -> None:
    class OrderError(corfu.CorfuError):
        def __init__(self, order: int, *, shop: str) -> None:
            super().__init__(f"order {order} of {shop} failed")
            self.order = order

    same = copy.copy(OrderError(7, shop="north"))
    assert (type(same), str(same), same.order) == (OrderError, "order 7 of north failed", 7)
    assert isinstance(same, PortableError)
