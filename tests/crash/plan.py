"""The subjects of the campaign, and the number of states for each."""

from __future__ import annotations

from collections.abc import Callable

from tests.crash.campaign import DAMAGES
from tests.crash.cleaner_subject import CleanerSubject
from tests.crash.journal_subject import JournalSubject
from tests.crash.local_subject import LocalSubject
from tests.crash.process_subjects import ReplicaSubject, UnitSubject
from tests.crash.subject import Subject

SUBJECTS: dict[str, Callable[[], Subject]] = {
    "journal": JournalSubject,
    "unit": UnitSubject,
    "replica": ReplicaSubject,
    "local": LocalSubject,
    "cleaner": CleanerSubject,
}

SHARES: dict[tuple[str, str], int] = {
    ("journal", "crash"): 112_000,
    ("journal", "crash again"): 12_000,
    ("journal", "flip"): 297_000,
    ("journal", "sector"): 20_000,
    ("journal", "cut"): 3_000,
    ("unit", "crash"): 2_500,
    ("unit", "crash again"): 1_000,
    ("unit", "flip"): 3_500,
    ("unit", "sector"): 1_000,
    ("unit", "cut"): 700,
    ("replica", "crash"): 1_500,
    ("replica", "crash again"): 1_000,
    ("replica", "flip"): 4_500,
    ("replica", "sector"): 1_000,
    ("replica", "cut"): 700,
    ("local", "crash"): 16_000,
    ("local", "crash again"): 2_000,
    ("local", "flip"): 22_000,
    ("local", "sector"): 1_500,
    ("local", "cut"): 1_000,
    ("cleaner", "crash"): 4_000,
    ("cleaner", "flip"): 4_000,
}
"""States per subject in a full campaign. Most go to the journal, which all servers use and which
recovers fastest. The others cover how whole processes interpret their journals and other files.
"""


def first_seed(damage: str, seed: int) -> int:
    """Return the first seed for a kind of damage, so that each kind has its own traces."""
    return seed + 1_000_000 * DAMAGES.index(damage)
