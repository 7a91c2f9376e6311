"""The file in which a founding replica keeps the services that its bootstrap lists."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import MsgspecError, json

from corfu.errors import UsageError
from corfu.journal.execute import execute_all
from corfu.journal.planner import replace_file
from corfu.ports import Disk

from .state.services import ServiceId

SERVICES_NAME = "services"


def write_first_services(disk: Disk, services: Sequence[ServiceId]) -> None:
    """Durably record the services that a new folder's cluster expects from its start."""
    if services:
        execute_all(disk, replace_file(SERVICES_NAME, json.encode(services)))


def read_first_services(disk: Disk) -> list[ServiceId]:
    """Return the recorded services. Raises UsageError and OSError."""
    if SERVICES_NAME not in disk.names():
        return []
    try:
        data = disk.read(SERVICES_NAME, 0, disk.size(SERVICES_NAME))
        return json.decode(data, type=list[ServiceId])
    except (MsgspecError, UnicodeDecodeError) as error:
        raise UsageError(f"the file {SERVICES_NAME} is damaged: delete it ({error})") from error
