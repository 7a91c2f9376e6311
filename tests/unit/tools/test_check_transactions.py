"""The history checker's rules for transactions, and the recorder that produces their histories."""

import asyncio
import itertools
import random

import pytest

import corfu
from corfu.tools.check import check
from corfu.tools.lab.history.checker import check_transaction_history
from corfu.tools.lab.history.files import HistoryFormatError, decode_history, encode_history
from corfu.tools.lab.history.summary import summary_of
from corfu.tools.lab.history.transactions import TRANSACTION_RULES
from corfu.tools.lab.workload.recorded_transactions import TransactionRecorder
from corfu.tools.lab.workload.recorder import Recorder
from corfu.tools.operations import Commit, FinalLog, Get, Items, Outcome, Put, Transaction

REFUSED, UNKNOWN = Outcome.NOT_APPENDED, Outcome.UNKNOWN


def get(key, value):
    return Get("t", key, value)


def put(key, value):
    return Put("t", key, value)


def items(**rows):
    return Items("t", tuple(rows.items()))


def call(name, invoked, completed, *steps, outcome=Outcome.APPENDED):
    return [Transaction(invoked, completed, "client", name, steps, outcome)]


def commit(name, invoked, offset, *steps, index=0):
    return [Commit(invoked, 99, "client", name, steps, (offset, index))]


def committed(name, invoked, completed, offset, *steps, outcome=Outcome.APPENDED):
    return call(name, invoked, completed, *steps, outcome=outcome) + commit(
        name, invoked, offset, *steps
    )


SETUP = committed("setup", 0, 1, 0, put("x", "0"), put("y", "0"))

ANOMALIES = {
    "lost update": (
        "serializable",
        committed("a", 2, 5, 1, get("x", "0"), put("x", "a"))
        + committed("b", 3, 6, 2, get("x", "0"), put("x", "b")),
    ),
    "write skew": (
        "serializable",
        committed("a", 2, 5, 1, get("x", "0"), get("y", "0"), put("x", "a"))
        + committed("b", 3, 6, 2, get("x", "0"), get("y", "0"), put("y", "b")),
    ),
    "phantom": (
        "serializable",
        committed("a", 2, 5, 1, put("z", "a"))
        + committed("b", 3, 6, 2, items(x="0", y="0"), put("x", "b")),
    ),
    "stale read": (
        "strict",
        committed("a", 2, 3, 1, put("x", "a")) + call("r", 4, 5, get("x", "0")),
    ),
    "deleted row that returns": (
        "strict",
        committed("a", 2, 3, 1, put("x", None)) + call("r", 4, 5, items(x="0", y="0")),
    ),
    "read that is older than an earlier read": (
        "strict",
        commit("killed", 2, 1, put("x", "a"))
        + call("r", 3, 4, get("x", "a"))
        + call("s", 5, 6, get("x", "0")),
    ),
    "read of a later write": (
        "strict",
        call("r", 2, 3, get("x", "a")) + committed("a", 4, 5, 1, put("x", "a")),
    ),
    "commits against real time": (
        "strict",
        committed("a", 2, 3, 2, put("x", "a")) + committed("b", 4, 5, 1, put("y", "b")),
    ),
    "fractured read": (
        "snapshot",
        committed("a", 2, 9, 1, put("x", "a"), put("y", "a"))
        + call("r", 3, 4, get("x", "a"), get("y", "0")),
    ),
    "fractured read of a refused transaction": (
        "snapshot",
        committed("a", 2, 9, 1, put("x", "a"), put("y", "a"))
        + call("r", 3, 4, get("x", "0"), get("y", "a"), put("x", "r"), outcome=REFUSED),
    ),
    "read of half an entry": (
        "snapshot",
        commit("a", 2, 1, put("x", "a"))
        + commit("b", 2, 1, put("y", "b"), index=1)
        + call("r", 3, 4, items(x="a", y="0")),
    ),
    "own write not read": ("snapshot", committed("a", 2, 3, 1, put("x", "a"), get("x", "0"))),
    "own row not listed": (
        "snapshot",
        call("a", 2, 3, put("z", "a"), items(x="0", y="0"), outcome=REFUSED),
    ),
    "aborted read": (
        "committed-read",
        call("a", 2, 3, put("x", "a"), outcome=REFUSED) + call("r", 4, 5, get("x", "a")),
    ),
    "intermediate read": (
        "committed-read",
        committed("a", 2, 9, 1, put("x", "first"), put("x", "a"))
        + call("r", 4, 5, get("x", "first")),
    ),
    "acknowledged but missing": ("outcome", call("a", 2, 3, put("x", "a"))),
    "refused but committed": ("outcome", committed("a", 2, 3, 1, put("x", "a"), outcome=REFUSED)),
    "restarted attempt committed": (
        "outcome",
        call("a", 2, 3, put("x", "second")) + commit("a", 2, 1, put("x", "first")),
    ),
    "committed twice": (
        "commit-once",
        committed("a", 2, 3, 1, put("x", "a")) + commit("a", 2, 2, put("x", "a")),
    ),
}

VALID = {
    "unknown and not committed": call("a", 2, 3, put("x", "a"), outcome=UNKNOWN)
    + call("r", 4, 5, get("x", "0")),
    "unknown and committed after its timeout": committed(
        "a", 2, 3, 2, put("x", "a"), outcome=UNKNOWN
    )
    + committed("b", 4, 5, 1, get("x", "0"), put("y", "b"))
    + call("r", 6, 7, items(x="a", y="b")),
    "old value read during a write": committed("a", 2, 5, 1, put("x", "a"))
    + call("r", 3, 4, get("x", "0")),
    "value written twice": committed("a", 2, 3, 1, put("x", "a"))
    + committed("b", 4, 5, 2, put("x", "0"))
    + call("r", 6, 7, get("x", "0"), get("z", None)),
    "own writes": committed("a", 2, 3, 1, put("x", None), put("z", "a"), items(y="0", z="a")),
}


@pytest.mark.parametrize("name", ANOMALIES)
def test_check_with_an_anomaly_reports_its_rule(name):
    rule, history = ANOMALIES[name]
    assert {each.rule for each in check(SETUP + history, None)} == {rule}


@pytest.mark.parametrize("outcome", [REFUSED, UNKNOWN])
def test_failed_call_may_read_an_outdated_state_but_not_a_fractured_one(outcome):
    history = SETUP + committed("a", 2, 3, 1, put("x", "a"), put("y", "a"))
    outdated = call("r", 4, 5, get("x", "0"), get("y", "0"), outcome=outcome)
    fractured = call("r", 4, 5, get("x", "0"), get("y", "a"), outcome=outcome)
    assert check(history + outdated, None) == []
    assert [each.rule for each in check(history + fractured, None)] == ["snapshot"]


def test_anomalies_cover_every_rule():
    assert {rule for rule, _ in ANOMALIES.values()} == set(TRANSACTION_RULES)


@pytest.mark.parametrize("name", VALID)
def test_check_with_a_valid_history_reports_nothing(name):
    assert check(SETUP + VALID[name], None) == []


def test_violation_names_the_row_and_both_transactions():
    (violation,) = check(SETUP + ANOMALIES["lost update"][1], None)
    assert "lost update: b has read t[x] = '0'" in violation.message
    assert "commit of a (get t[x] -> '0', put t[x] = 'a') at 1.0" in violation.message


def test_check_without_commits_needs_a_final_log():
    history = call("a", 2, 3, put("x", "a"))
    assert check(history, None) == []
    assert [each.rule for each in check(history, FinalLog({}, 0))] == ["outcome"]


def test_history_file_keeps_transactions():
    history = SETUP + [each for case in VALID.values() for each in case]
    assert decode_history(encode_history(history, None)) == (history, None)
    assert [kind.name for kind in summary_of(history).kinds] == ["transaction", "commit"]
    with pytest.raises(HistoryFormatError, match="line 1"):
        decode_history(line.replace('"put"', '"set"') for line in encode_history(SETUP, None))


def has_serial_order(calls, log_order):
    """Search all orders that agree with real time and with the order of the commits."""

    def is_valid(order):
        rows = {}
        for number, each in enumerate(order):
            if any(later.completed < each.invoked for later in order[number:]):
                return False
            for step in each.steps:
                if isinstance(step, Put):
                    rows[step.key] = step.value
                elif rows.get(step.key) != step.value:
                    return False
        return [each for each in order if each in log_order] == log_order

    return any(map(is_valid, itertools.permutations(calls)))


def test_check_agrees_with_a_search_of_all_orders():
    results = []
    for seed in range(600):
        rng, calls = random.Random(seed), []
        for name in "abcd":
            kinds = rng.choices((get, put), k=rng.randint(1, 2))
            steps = [kind(rng.choice("xy"), rng.choice((None, "1"))) for kind in kinds]
            calls += call(name, *sorted((rng.random(), rng.random())), *steps)
        writers = [each for each in calls if any(isinstance(step, Put) for step in each.steps)]
        commits = [commit(c.name, c.invoked, at, *c.steps)[0] for at, c in enumerate(writers)]
        results.append(has_serial_order(calls, writers))
        assert (not check_transaction_history(calls + commits)) == results[-1], f"seed {seed}"
    assert 50 < sum(results) < 550


async def record_increments(folder):
    history = []
    recorder = Recorder(lambda: 0.0, history.append)
    async with corfu.local(folder) as log:
        table = log.table("t")

        async def increment(tx):
            value = int(await tx.get(table, "x") or 0)
            await asyncio.sleep(0)
            tx.put(table, "x", str(value + 1))

        clients = [TransactionRecorder(log, recorder, name, "audit") for name in "abc"]
        await asyncio.gather(*(client.transact(increment) for client in clients))
        await clients[0].read_tables([table])
        value = await clients[0].get(table, "x")
        assert len(await clients[0].read_commits()) == len(clients)
    return value, {each.rule for each in check_transaction_history(history)}


def test_recorded_transactions_pass(tmp_path):
    assert asyncio.run(record_increments(tmp_path)) == ("3", set())


def test_recorded_transactions_without_conditions_fail(tmp_path, monkeypatch):
    real = corfu.formats.conditions.Condition
    monkeypatch.setattr(
        "corfu.transactional.transactions.checked_condition",
        lambda _at, _read, written, _check, _streams: real.always(written),
    )
    monkeypatch.setattr(
        "corfu.transactional.transaction_reads.TransactionReads.check_unchanged", lambda _: None
    )
    assert asyncio.run(record_increments(tmp_path))[1] == {"serializable"}
