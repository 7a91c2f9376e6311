"""mypy accepts correct calls of the public API, and rejects wrong ones."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.more, pytest.mark.processes]

ROOT = Path(__file__).parents[3]

ASYNC = """
from typing import assert_type
from corfu import Log, Member, StreamRecord, Transaction
import corfu.sync

async def move(tx: Transaction, account: str, amount: int = 1) -> int: return amount
def plain(tx: Transaction) -> str: return ""
async def handle(tx: Transaction, record: StreamRecord) -> None: ...
def without_tx(record: StreamRecord) -> None: ...
def other_api(tx: OTHER, record: StreamRecord | None = None) -> None: ...

async def main(log: Log, member: Member, tx: Transaction) -> None:
    assert_type(await log.transact(move, "a", 5, timeout=1), int)
    assert_type(await log.transact(move, "a"), int)
    assert_type(await log.transact(plain), str)
    await log.transact(lambda tx: tx.append("s", "text"))
    await log.transact(move, 5, "a")  # wrong
    await log.transact(move)  # wrong
    await log.transact(move, "a", 5, 6)  # wrong
    await log.transact(move, "a", amount=5)  # wrong
    await log.transact(plain, 1)  # wrong
    await log.transact(other_api)  # wrong
    await member.process(handle, tries=2)
    await member.process(lambda tx, record: tx.append("s", record.data))
    await member.process(move)  # wrong
    await member.process(without_tx)  # wrong
    await member.process(other_api)  # wrong
    await log.append("text")
    await log.append_many(["text", b"bytes", log.stream("s").record("text")])
    await log.stream("s").append("text")
    await log.stream("s").append("text", unchanged_since=0)
    log.submit("text")
    log.stream("s").submit("text")
    await log.append(5)  # wrong
"""

BLOCKING = re.sub(r": (Log|Member|Transaction)\b", r": corfu.sync.Sync\1", ASYNC)
PROGRAMS = {
    "awaiting": ASYNC.replace("OTHER", "corfu.sync.SyncTransaction"),
    "blocking": re.sub("async |await ", "", BLOCKING).replace("OTHER", "Transaction"),
}


def test_mypy_reports_exactly_the_wrong_calls(tmp_path):
    expected = set()
    for name, text in PROGRAMS.items():
        (tmp_path / f"{name}.py").write_text(text)
        lines = enumerate(text.splitlines(), 1)
        expected |= {(name, str(number)) for number, line in lines if line.endswith("# wrong")}
    done = subprocess.run(
        [sys.executable, "-m", "mypy", *tmp_path.glob("*.py")],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    found = re.findall(rf"\b({'|'.join(PROGRAMS)})\.py:(\d+): error", done.stdout)
    assert set(found) == expected, done.stdout + done.stderr
