"""A replica's record of the last backup."""

from corfu.journal.execute import execute_all
from corfu.journal.planner import replace_file
from corfu.messages import ReportBackup
from corfu.sequencer.events import PendingEffects
from corfu.sequencer.handlers.backup import BackupHandler
from corfu.sequencer.paxos.storage import BACKUP_NAME, last_backup_operations, read_last_backup
from corfu.tools.lab.sim.machine.disk import SimDisk
from corfu.types import Address

SENDER = Address("10.0.0.9", 7000)


def report(handler, offset, age_ms, now):
    handler.on_report(ReportBackup(bytes(24), offset, age_ms), SENDER, now)


def test_counts_without_a_report_are_absent():
    assert BackupHandler(PendingEffects()).counts(5.0) == {}


def test_report_of_an_older_backup_is_ignored():
    handler = BackupHandler(PendingEffects())
    report(handler, 70, 2000, now=10.0)
    report(handler, 60, 0, now=11.0)
    report(handler, 70, 9000, now=12.0)
    assert handler.counts(20.0) == {"backup_age_s": 12, "backup_offset": 70}


def test_age_after_a_restart_includes_the_downtime():
    handler, restarted, disk = *(BackupHandler(PendingEffects()) for _ in "ab"), SimDisk()
    report(handler, 70, 0, now=10.0)
    execute_all(disk, last_backup_operations(handler.export(began=-1000.0)))
    restarted.restore(read_last_backup(disk), began=-1500.0)
    assert restarted.counts(3.0) == {"backup_age_s": 493, "backup_offset": 70}


def test_invalid_file_is_ignored():
    disk = SimDisk()
    execute_all(disk, replace_file(BACKUP_NAME, b'{"offset": -1, "time": 0}'))
    assert read_last_backup(disk) is None
