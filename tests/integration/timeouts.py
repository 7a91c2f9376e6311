"""Replica settings that keep a busy machine from causing a failover in a test's cluster.

With the default timeouts, a process that gets no CPU for a second is dropped from its chain or
loses its leadership. The new epoch then closes offsets and moves copies, which most tests do not
expect.
"""

UNIT_TIMEOUTS = (
    "unit_dead_s=120",
    "host_dead_s=120",
    "second_dead_s=120",
    "last_chain_dead_s=120",
    "boot_grace_s=120",
    "seal_s=10",
)

ELECTION_TIMEOUTS = ("election_s_min=2", "election_s_max=3")
"""The first election also waits this long, and a single replica has no competitor."""


def replica_settings(sequencers=1, *, failover=False):
    """Return `NAME=VALUE` settings. Only a test of a failover keeps the default timeouts."""
    # The default would delay each join by 10 s.
    settings = ("change_gap_s=1",)
    if failover:
        return settings
    return settings + UNIT_TIMEOUTS + (ELECTION_TIMEOUTS if sequencers > 1 else ())


def set_options(settings):
    """Return the options that pass settings to `corfu dev` or to a replica."""
    return tuple(word for setting in settings for word in ("--set", setting))
