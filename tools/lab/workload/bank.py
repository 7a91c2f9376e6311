"""The bank workload: transactions that transfer money between accounts, whose total is constant."""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass

from corfu.errors import AppendError, UnavailableError
from corfu.log import Log
from corfu.transactional.tables import Table

from .recorded_transactions import RecordedTransaction, TransactionRecorder
from .recorder import Recorder

ACCOUNTS = 100
OPENING_BALANCE = 100
"""The balance of an account without a row. The bank therefore needs no initial transaction."""

TOTAL = ACCOUNTS * OPENING_BALANCE

TABLES = ("verify.accounts-even", "verify.accounts-odd")
"""The accounts are in two tables, so that half of the transfers span both."""

AUDIT_STREAM = "verify.audit"

_AMOUNT_MAX = 10
_TIMEOUT_S = 10.0
_THINK_S = 0.005
"""Mean pause between the reads of a transfer, which provokes conflicts."""

_CALLS_PER_CONNECTION = (3, 30, 300)
"""A client reconnects after one of these numbers of calls, and so reads with empty caches."""


class WrongTotalError(Exception):
    """A transaction has read balances whose sum is not `TOTAL`."""


@dataclass(frozen=True, slots=True)
class BankOptions:
    """Options of a bank's clients.

    Attributes:
        prefix: Prefix of the account keys and client names, which separates runs on one log.
        gap_s: Mean pause of a client between two transactions.
    """

    prefix: str = ""
    gap_s: float = 0.2


class Bank:
    """One client's recorded transactions on the accounts."""

    def __init__(
        self,
        log: Log,
        recorder: Recorder,
        client: str,
        prefix: str,
        numbers: Iterator[int] | None = None,
    ) -> None:
        self.recorded = TransactionRecorder(log, recorder, client, AUDIT_STREAM, prefix, numbers)
        self._log = log
        self._prefix = prefix
        # Trims before this run removed only rows of other runs. The checker finds any other loss.
        self._tables = [log.table(name, on_lost="skip") for name in TABLES]

    async def create(self) -> None:
        """Create the tables and the audit stream."""
        for table in self._tables:
            await table.create()
        await self._log.stream(AUDIT_STREAM).create()

    async def transfer(self, rng: random.Random) -> None:
        """Move a random amount between two random accounts, if the first can afford it."""
        payer, payee = map(self._row, rng.sample(range(ACCOUNTS), 2))
        amount = rng.randint(1, _AMOUNT_MAX)

        async def move(tx: RecordedTransaction) -> None:
            left = _balance(await tx.get(*payer)) - amount
            await asyncio.sleep(rng.expovariate(1 / _THINK_S))
            received = _balance(await tx.get(*payee)) + amount
            for row, balance in ((payer, left), (payee, received)) if left >= 0 else ():
                # The name makes each value unique, so a read identifies its writer.
                tx.put(*row, None if balance == OPENING_BALANCE else f"{balance} {tx.name}")

        await self.recorded.transact(move, timeout=_TIMEOUT_S)

    async def read_balance(self, rng: random.Random) -> None:
        """Read one random account outside a transaction."""
        await self.recorded.get(*self._row(rng.randrange(ACCOUNTS)), timeout=_TIMEOUT_S)

    async def check_total(self) -> None:
        """Read all accounts in one transaction. Raises WrongTotalError."""
        tables = await self.recorded.read_tables(self._tables)
        _check_total(value for rows in tables for value in rows.values())

    async def close_accounts(self) -> None:
        """Delete this run's rows. This is not recorded."""
        for number in range(ACCOUNTS):
            table, key = self._row(number)
            await table.delete(key)

    def _row(self, account: int) -> tuple[Table, str]:
        return self._tables[account % len(TABLES)], f"{self._prefix}{account}"


def _balance(value: str | None) -> int:
    return OPENING_BALANCE if value is None else int(value.partition(" ")[0])


def _check_total(values: Iterable[str]) -> None:
    total = TOTAL + sum(_balance(value) - OPENING_BALANCE for value in values)
    if total != TOTAL:
        raise WrongTotalError(f"the accounts hold {total:,} in total instead of {TOTAL:,}")


async def audit_bank(log: Log, recorder: Recorder, prefix: str, start: int = 0) -> list[str]:
    """Record the final rows and all commits from `start` on, after all clients have ended.

    Returns:
        A message if the total is wrong.
    """
    bank, problems = Bank(log, recorder, f"{prefix}auditor", prefix), []
    try:
        await bank.check_total()
    except WrongTotalError as error:
        problems.append(str(error))
    await bank.recorded.read_commits(start)
    return problems


class BankWorkload:
    """Runs one client of the bank, which transfers money and reads balances and the total."""

    def __init__(
        self,
        name: str,
        open_log: Callable[[], Awaitable[Log]],
        recorder: Recorder,
        options: BankOptions,
        seed: int,
    ) -> None:
        self._name = name
        self._open_log = open_log
        self._recorder = recorder
        self._options = options
        self._rng = random.Random(f"bank-{seed}-{name}")  # noqa: S311
        self._stopping = False

    async def run(self) -> None:
        """Run transactions until `end` is called. Raises WrongTotalError."""
        numbers = itertools.count(1)
        while not self._stopping:
            try:
                log = await self._open_log()
            except UnavailableError:
                continue
            async with log:
                await self._use(
                    Bank(log, self._recorder, self._name, self._options.prefix, numbers)
                )

    def end(self) -> None:
        """Make `run` return after the transaction in progress."""
        self._stopping = True

    async def _use(self, bank: Bank) -> None:
        """Make the calls of one connection. Only some connections load the whole tables."""
        reads_total = self._rng.random() < 0.5
        for _ in range(self._rng.choice(_CALLS_PER_CONNECTION)):
            if self._stopping:
                return
            # The history has the outcome of a call that fails.
            with suppress(AppendError, UnavailableError):
                await self._step(bank, reads_total=reads_total)
            await asyncio.sleep(self._rng.expovariate(1 / self._options.gap_s))

    async def _step(self, bank: Bank, *, reads_total: bool) -> None:
        choice = self._rng.random()
        if choice < 0.8:
            await bank.transfer(self._rng)
        elif choice < 0.85 or not reads_total:
            await bank.read_balance(self._rng)
        else:
            await bank.check_total()
