"""Every message between processes: one frozen value each, with its number.

Requests are imperatives, replies participles or nouns. Every message begins with the id of the
request it is or answers; a reply's id equals its request's. `data` holds what clients and units
exchange per entry, `units` what the sequencer tells units, `sequencer` what clients and tools ask
the sequencer and what replicas tell each other. All that these files define is offered here.
"""

from corfu.messages.data import *
from corfu.messages.directory import *
from corfu.messages.gateways import *
from corfu.messages.groups import *
from corfu.messages.keys import *
from corfu.messages.kinds import NUMBERED
from corfu.messages.kinds import REPLIES as REPLIES
from corfu.messages.kinds import Message as Message
from corfu.messages.paxos import *
from corfu.messages.sequencer import *
from corfu.messages.units import *

KINDS: dict[int, type[Message]] = dict(sorted(NUMBERED.items()))
"""Every message by its number, ascending."""

KIND_OF: dict[type[Message], int] = {message: number for number, message in KINDS.items()}


def members_of(family: type[Message]) -> tuple[type[Message], ...]:
    """Return the messages of a family, such as `PaxosMessage`."""
    return tuple(message for message in KINDS.values() if issubclass(message, family))
