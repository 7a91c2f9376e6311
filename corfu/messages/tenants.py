"""Messages about tenants, quotas and gateway marks, numbered 180 to 189.

A key is *marked* if it is an admin's, or a writer's whose name has the gateway mark.
"""

from __future__ import annotations

from corfu.cluster.rights import KeyRights, Quotas, RightsChange
from corfu.keys import KeyName, Role, ScramHash
from corfu.messages.gateways import Login
from corfu.messages.kinds import numbered
from corfu.messages.sequencer import SequencerMessage

TENANTS_LEVEL = 3
"""The lowest gateway level whose gateways enforce the rights of tenants."""

RIGHTS_PER_MESSAGE_MAX = 500
"""The maximum number of rules and limits in one change, and of rows in one page."""

NOT_MARKED = "needs a key with the gateway mark"
"""Part of the reason with which the leader refuses a request from a key that is not marked."""

RIGHTS_CHANGED = "the rights have changed meanwhile: try again"
"""The reason for refusing a change whose `based_on` is not the current revision."""


@numbered(180, Role.READER)
class GetRightsStatus(SequencerMessage, frozen=True):
    """Gateway to leader: report the revision of keys and rights. Gateways poll this."""


@numbered(181, reply=True)
class RightsStatusIs(SequencerMessage, frozen=True):
    """Leader to client: the status of keys and rights.

    Attributes:
        revision: Increases with every change of keys, rules, quotas or marks.
        has_tenants: Whether an unrevoked tenant key exists.
        is_marked: Whether the sender's key is marked. Always True while keys are not required.
        is_open: Whether the directory is open to tenants, so that no replica can be older.
    """

    revision: int
    has_tenants: bool
    is_marked: bool
    is_open: bool


@numbered(182, Role.WRITER)
class FindLogins(SequencerMessage, frozen=True):
    """Gateway to leader: return the SCRAM verifiers and quotas of the access key named `label`.

    Only a marked key gets those of tenants, and a request without a key gets none. If `name` is
    given, `label` is ignored, and only the key with that name is returned.
    """

    label: str
    name: KeyName | None
    hash: ScramHash


@numbered(183, reply=True)
class LoginsFound(SequencerMessage, frozen=True):
    """Reply to `FindLogins`, as of this `RightsStatusIs.revision`.

    Attributes:
        label: The name of the keys; "" if a lookup by `name` found none.
        quotas: The limits in force, including defaults.
        rules_revision: Changes whenever the rules of `label` do; 0 if it never had any.
    """

    revision: int
    label: str
    salt: bytes
    logins: tuple[Login, ...]
    quotas: Quotas
    rules_revision: int


@numbered(184, Role.WRITER)
class ListRights(SequencerMessage, frozen=True):
    """Marked key to leader: return the page after `skip` rows, for one label or for all (None)."""

    label: str | None
    skip: int


@numbered(185, reply=True)
class RightsAre(SequencerMessage, frozen=True):
    """Reply to `ListRights`. A label's rules may continue on the next page.

    A page that has `more` holds `RIGHTS_PER_MESSAGE_MAX` rows. Pages fit together only if they have
    the same `revision`: that of all rights, or for one label its `LoginsFound.rules_revision`.
    """

    revision: int
    keys: tuple[KeyRights, ...]
    more: bool


@numbered(186, Role.WRITER)
class ChangeRights(SequencerMessage, frozen=True):
    """Marked key to leader: apply all changes or none, if the revision is still `based_on`.

    A gateway names the `admin` who has logged in. The reply is a `RightsStatusIs`. Also carries
    `EnableTenants`.
    """

    based_on: int
    changes: tuple[RightsChange, ...]
    admin: str


@numbered(187, Role.ADMIN)
class MarkGateway(SequencerMessage, frozen=True):
    """Tool to leader: set or remove a writer's gateway mark, if the revision is still `based_on`.

    The reply is a `RightsStatusIs`.
    """

    based_on: int
    label: str
    marked: bool


@numbered(188, Role.ADMIN)
class ListAllKeys(SequencerMessage, frozen=True):
    """Tool to leader: like `GetKeyStatus`, but also list the access keys."""
