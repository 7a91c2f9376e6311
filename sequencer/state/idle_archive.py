"""The idle archive of a new cluster: an archive that is off, and that the leader may turn on.

While it is idle, gateways store the policies of their streams, which delete nothing yet. No I/O.
Every command tolerates being applied late or twice.
"""

from __future__ import annotations

from msgspec.structs import replace

from corfu.cluster.features import ClusterFeature
from corfu.formats import schema
from corfu.messages import DEFAULT_ARCHIVE, ArchiveConfig, StreamPolicy

from .archive import ConfigureArchive, limits_problem
from .archive_placement import enable_placement
from .directory import IDLE_CONFIG, Directory, DirectoryCommand, Kind, OpenFeature
from .policies import enforce_gateway_policies, states_after

_ACTIVATED = b"activated"


def was_activated(directory: Directory) -> bool:
    """Return True if the leader has turned the archive on, and not an operator."""
    return directory.get(Kind.ARCHIVE, _ACTIVATED) is not None


def idle_config_of(directory: Directory) -> ArchiveConfig | None:
    """Return the settings that the archive will be activated with; None unless it is idle."""
    row = directory.get(Kind.ARCHIVE, IDLE_CONFIG)
    return None if row is None else schema.unpack(ArchiveConfig, row)


class OpenIdleArchive(OpenFeature, frozen=True):
    """Command that replaces `OpenChains` in a new cluster, and also creates the idle archive."""

    feature = ClusterFeature.RELEASE_0_5

    def apply(self, directory: Directory) -> str | None:
        """Enable the feature, and store the default settings unless there are others."""
        if not directory.has_policies:
            directory.enable(ClusterFeature.ARCHIVE)
            directory.put(Kind.ARCHIVE, IDLE_CONFIG, schema.pack(DEFAULT_ARCHIVE))
            enable_placement(directory)
        return super().apply(directory)


class OpenNewCluster(OpenFeature, frozen=True):
    """Command that enables the features of releases 0.5 and 0.6 in a new cluster, atomically.

    Only leaders of release 0.6 propose it.
    """

    feature = ClusterFeature.RELEASE_0_6

    has_idle_archive: bool

    def apply(self, directory: Directory) -> str | None:
        """Enable both features, and create the idle archive if that is wanted."""
        if self.has_idle_archive:
            OpenIdleArchive(OpenIdleArchive.feature.version).apply(directory)
        directory.enable(ClusterFeature.RELEASE_0_5)
        return super().apply(directory)


class ConfigureIdleArchive(DirectoryCommand, frozen=True):
    """Command for a `SetArchive` with revision 0."""

    config: ArchiveConfig

    def apply(self, directory: Directory) -> str | None:
        """Replace the settings of an idle archive, which stays idle."""
        if not directory.has_idle_archive:
            return "the archive is no longer idle: see corfu archive show"
        if problem := limits_problem(self.config):
            return problem
        directory.put(Kind.ARCHIVE, IDLE_CONFIG, schema.pack(self.config))
        return None


class ActivateArchive(ConfigureArchive, frozen=True):
    """Command that turns an idle archive on, with the policies that gateways have stored."""

    def problem(self, directory: Directory) -> str | None:
        """Also refuse if the settings have changed since the leader checked them."""
        if idle_config_of(directory) != replace(self.config, revision=0):
            return "somebody else has just changed the archive's settings: see corfu archive show"
        return super().problem(directory)

    def prepare_streams(self, directory: Directory) -> None:
        """Keep the policies and deletions that gateways have stored."""
        directory.put(Kind.ARCHIVE, _ACTIVATED, b"")
        enforce_gateway_policies(directory)


def pause_idle_archive(directory: Directory) -> bool:
    """Keep the stored policies of a restored cluster from deleting. Return False if it has none."""
    config = idle_config_of(directory)
    if config is None:
        return False
    states = states_after(directory, 0, len(directory.entries(Kind.POLICY)))
    if all(each.policy == StreamPolicy() or each.is_kept_forever for each in states):
        return False
    ConfigureIdleArchive(replace(config, is_paused=True)).apply(directory)
    return True
