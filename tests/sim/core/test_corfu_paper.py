"""The statements of the CORFU paper, one test each, on production code in the simulator.

The paper is Balakrishnan et al., "CORFU: A Shared Log Design for Flash Clusters", NSDI 2012. Each
docstring restates one statement of its section 3, and then says how this project differs. The
comment above each group of tests names the code to read beside it.

| The paper             | This project                                          |
|-----------------------|-------------------------------------------------------|
| log position, page    | offset                                                |
| flash unit            | storage unit                                          |
| replica set           | chain, from the head to the tail unit                 |
| projection, its range | layout, segment                                       |
| sequencer             | the leader of the sequencer's replicas                |
| auxiliary             | the Paxos state machine of those replicas             |

Each test gets a new cluster of three replicas and, unless it says otherwise, one chain of three
units. Time is virtual. The Rust fast path is off, so a debugger can follow every step.
"""

import asyncio
from functools import partial

import pytest
from msgspec.structs import replace

from corfu import JunkError, TrimmedError, UnwrittenError
from corfu.cluster.layout import Segment, problems
from corfu.formats.entry import encode_entry
from corfu.messages import (
    AlreadyWritten,
    Forward,
    GetToken,
    Install,
    Read,
    Reason,
    Sealed,
    Write,
    Written,
    WrongEpoch,
)
from corfu.ports import UnansweredError
from corfu.sequencer.state.machine import apply
from corfu.sequencer.state.model import ProposeLayout
from corfu.types import State
from tests.sim.cluster import ClusterScenario
from tests.sim.core.recorder import MessageRecorder
from tests.sim.harness import as_test


class PaperCluster(ClusterScenario):
    """A cluster, and the single steps of the protocol, which a client usually performs."""

    @property
    def state(self):
        """The replicated state of the sequencer."""
        return self.leader.process.core.state

    @property
    def layout(self):
        return self.state.active

    async def ask(self, host, kind, *fields):
        """Send a request to one server, and return the reply."""
        return await self.driver.ask(host.address, kind(self.driver.new_request(), *fields), 0.1)

    async def take_token(self):
        return (await self.ask(self.leader, GetToken, self.layout.epoch, 1, 0, 0, 0, 0)).offset

    async def write(self, unit, offset, data, epoch=None):
        """Send a Write of one record, which also serves as the entry's unique id."""
        fields = offset, data.ljust(16), self.state.reserved_until, encode_entry([data], 0, b"")
        return await self.ask(unit, Write, epoch or self.layout.epoch, *fields)

    async def read(self, unit, offset, epoch=None):
        return await self.ask(unit, Read, epoch or self.layout.epoch, offset, offset + 1, 4096, 0)

    async def write_without_tail_unit(self, data):
        """Play a writer that crashes after its entry has reached all units but the last."""
        head, middle, tail = self.units
        self.network.block([middle.address], [tail.address])
        offset = await self.take_token()
        with pytest.raises(UnansweredError):
            await self.write(head, offset, data)
        self.network.heal()
        return offset

    def stored(self, offset):
        """Return the state of an offset at each unit."""
        return [unit.process.core.store.state(offset) for unit in self.units]

    async def until(self, condition):
        deadline = self.within(60)
        while not condition():
            assert self.loop.time() < deadline
            await asyncio.sleep(0.01)

    async def replace_leader(self):
        """Kill the leader, and wait until its successor has sealed the units for a new epoch."""
        epoch = self.layout.epoch
        self.leader.kill()
        await self.until(lambda: self.layout.epoch > epoch)
        await asyncio.sleep(0.05)


def paper_test(**options):
    """Run `async def test_x(cluster, log)` in a new cluster, with a connected client."""

    async def connect_and_run(test_body, cluster):
        log = await cluster.log()
        cluster.driver = log.endpoint
        await test_body(cluster, log)

    options = {"units_per_chain": 3, "native_share": 0, "change_gap_s": 0.5, **options}
    return as_test(
        lambda body: PaperCluster(**options).play(partial(connect_and_run, body)), supplied=2
    )


async def data_at(log, offset):
    (record,) = await log.read(offset)
    return record.data


# The client interface (section 3): corfu/log.py.


@paper_test()
async def test_append_returns_a_position_at_which_every_client_reads_the_entry(cluster, log):
    """`append` adds an entry and returns its position, and `read` returns the entry there.

    Here an entry can hold several records, so a position is an offset and an index.
    """
    position = await log.append(b"entry")
    other = await cluster.log()
    assert (await other.read(position)).data == b"entry"


@paper_test(chains=2, units_per_chain=2)
async def test_concurrent_clients_share_one_log(cluster, log):
    """The cluster behaves like a single copy of one log, however many clients append to it."""
    clients = {b"a": log, b"b": await cluster.log(), b"c": await cluster.log()}
    positions = await asyncio.gather(*(each.append(data) for data, each in clients.items()))
    expected = sorted(zip(positions, clients, strict=True))
    for each in clients.values():
        assert [(record.position, record.data) async for record in each.scan()] == expected


@paper_test()
async def test_read_of_an_unwritten_position_fails(cluster, log):
    """`read` returns an error for a position that has no entry."""
    position = await log.append(b"last")
    with pytest.raises(UnwrittenError):
        await log.read(position.offset + 1)


@paper_test()
async def test_trimmed_position_cannot_be_read(cluster, log):
    """`trim` declares that a position no longer has valid data.

    The paper trims single positions. Here a trim covers all offsets below its argument.
    """
    old, new = await log.append(b"old"), await log.append(b"new")
    await log.trim(new.offset)
    with pytest.raises(TrimmedError):
        await log.read(old)
    assert (await log.read(new)).data == b"new"


@paper_test()
async def test_filled_position_never_gets_an_entry(cluster, log):
    """`fill` writes junk to a position, which then cannot receive a valid value."""
    offset = await cluster.take_token()
    assert await log.fill(offset) is State.JUNK
    assert (await cluster.write(cluster.units[0], offset, b"late")).state is State.JUNK
    with pytest.raises(JunkError):
        await log.read(offset)


# Storage units (sections 3.1 and 3.6): writes.py, reads.py and control.py in
# storage_units/handlers/.


@paper_test(units_per_chain=1)
async def test_unit_reports_an_unwritten_page(cluster, log):
    """A unit answers the read of a page that was never written with "unwritten".

    Here a Read covers a range, and the reply omits the unwritten offsets.
    """
    (unit,) = cluster.units
    await cluster.write(unit, 1, b"entry")
    assert (await cluster.read(unit, 0)).entries == ()
    assert [each.offset for each in (await cluster.read(unit, 1)).entries] == [1]


@pytest.mark.rule("head-decides")
@paper_test(units_per_chain=1)
async def test_unit_writes_a_page_only_once(cluster, log):
    """A unit refuses a write to a page that is already written.

    Here a repeated Write of the same entry succeeds, because clients retransmit their datagrams.
    """
    (unit,), offset = cluster.units, await cluster.take_token()
    assert isinstance(await cluster.write(unit, offset, b"first"), Written)
    assert isinstance(await cluster.write(unit, offset, b"second"), AlreadyWritten)
    assert isinstance(await cluster.write(unit, offset, b"first"), Written)
    assert await data_at(log, offset) == b"first"


@paper_test(units_per_chain=1)
async def test_unit_neither_reads_nor_rewrites_a_trimmed_page(cluster, log):
    """A unit answers both reads and writes of a trimmed page with "trimmed"."""
    (unit,), offset = cluster.units, (await log.append(b"entry")).offset
    await log.trim(offset + 1)
    reply = await cluster.read(unit, offset)
    assert (reply.entries, reply.trim_mark) == ((), offset + 1)
    assert (await cluster.write(unit, offset, b"again")).state is State.TRIMMED


@paper_test(units_per_chain=1)
async def test_sealed_unit_rejects_the_messages_of_the_sealed_epoch(cluster, log):
    """Every message carries an epoch. After a seal, a unit rejects reads and writes of that epoch.

    The paper's seal names the epoch that ends. Here a Seal names the one that begins.
    """
    (unit,), epoch, offset = cluster.units, cluster.layout.epoch, await cluster.take_token()
    await cluster.replace_leader()
    assert isinstance(await cluster.write(unit, offset, b"late", epoch), WrongEpoch)
    assert isinstance(await cluster.read(unit, offset, epoch), WrongEpoch)


@paper_test(units_per_chain=1)
async def test_reply_to_a_seal_has_the_highest_written_page(cluster, log):
    """A unit acknowledges a seal with the highest page that it has written.

    Here the reply has the offset after that one, `local_tail`.
    """
    await cluster.write(cluster.units[0], 7, b"entry")
    cluster.network.tap = recorder = MessageRecorder()
    await cluster.replace_leader()
    assert {each.local_tail for *_, each in recorder.of_kind(Sealed)} == {8}


# Projections (section 3.2): corfu/cluster/layout.py.


@paper_test(chains=2, units_per_chain=1)
async def test_projection_divides_the_log_into_disjoint_ranges(cluster, log):
    """A projection splits the log into disjoint ranges, each with its own list of units.

    Here the last range has no end, so a growing log needs no new projection.
    """
    layout = replace(cluster.layout, segments=(Segment(0, 40, ((1,),)), Segment(40, None, ((2,),))))
    assert [layout.chain_of(each)[0].id for each in (0, 39, 40, 1 << 60)] == [1, 1, 2, 2]
    overlapping = replace(layout, segments=(Segment(0, 41, ((1,),)), layout.segments[1]))
    assert (problems(layout), problems(overlapping)) == ([], ["a gap or overlap at 40"])


@paper_test(chains=2, units_per_chain=1)
async def test_positions_of_a_range_go_to_its_units_in_turn(cluster, log):
    """Within a range, positions are mapped to units round-robin.

    The paper counts from the range's start, and maps a position to a page number. Here the count
    starts at offset 0, and a unit stores each entry under its offset in the log.
    """
    offsets = [(await log.append(b"entry")).offset for _ in range(4)]
    assert offsets == [0, 1, 2, 3]
    assert [cluster.stored(each).index(State.DATA) for each in offsets] == [0, 1, 0, 1]


# Changing projections (section 3.2.1): sequencer/leader/reconfiguration.py.


@paper_test()
async def test_new_projection_reflects_completed_writes_and_trims(cluster, log):
    """Reads in a new projection reflect all writes and trims that completed in earlier ones."""
    trimmed, kept = await log.append(b"trimmed"), await log.append(b"kept")
    await log.trim(kept.offset)
    await cluster.replace_leader()
    reader = await cluster.log()
    assert (await reader.read(kept)).data == b"kept"
    with pytest.raises(TrimmedError):
        await reader.read(trimmed)


@pytest.mark.rule("sealed-before-active")
@paper_test()
async def test_old_projection_is_sealed_before_the_new_one_is_used(cluster, log):
    """A reconfiguration first seals the current projection, and then publishes the next one.

    In the paper, any client reconfigures, and seals only the units whose mapping changes. Here the
    leader does it, and seals all units.
    """
    cluster.network.tap = recorder = MessageRecorder()
    await cluster.replace_leader()
    steps = [type(each) for *_, each in recorder.of_kind(Sealed, Install)]
    assert steps == [Sealed] * 3 + [Install] * 3


@paper_test()
async def test_only_one_of_two_reconfigurations_gets_the_next_epoch(cluster, log):
    """Each epoch is written once at the auxiliary, so one of two competing proposals fails.

    Here the proposal precedes the seal, and a second Paxos command activates it afterwards.
    """
    state, layout = cluster.state, cluster.layout
    chains = layout.open_segment.chains
    proposal = ProposeLayout(
        layout.epoch, state.last_epoch, layout.leader, layout.units, (chains,), chains, (), ()
    )
    state, first = apply(state, proposal)
    state, second = apply(state, proposal)
    assert (first.accepted, second.accepted) == (True, False)
    assert state.intent.layout.epoch == layout.epoch + 1


@paper_test()
async def test_append_in_flight_is_retried_in_the_new_projection(cluster, log):
    """A client whose request meets a seal fetches the new projection, and tries again."""
    cluster.network.block([log.endpoint.address], [cluster.units[0].address])
    append = asyncio.ensure_future(log.append(b"entry"))
    await asyncio.sleep(0.01)
    await cluster.replace_leader()
    cluster.network.heal()
    position = await append
    assert position.offset >= cluster.layout.first_offset > 0
    assert [record.position async for record in log.scan()] == [position]


@paper_test(units_per_chain=2, spares=1)
async def test_spare_takes_new_appends_at_once_and_old_entries_after_a_rebuild(cluster, log):
    """A failed unit is replaced in two steps (figure 4, and section 3.4).

    The first projection adds a spare for new positions, and leaves the old ones to the surviving
    unit. Once the spare has copied them, the second adds it to the end of their chain.
    """

    def chains():
        return [segment.chains for segment in cluster.layout.segments]

    failed, survivor, spare = cluster.units
    old = await log.append(b"old")
    failed.kill()
    await cluster.until(lambda: chains() == [((2,),), ((2, 3),)])
    await cluster.until(lambda: chains() == [((2, 3),)])
    survivor.kill()
    (copy,) = (await cluster.read(spare, old.offset)).entries
    assert copy.entry.endswith(b"old")


# Finding the tail (section 3.3): sequencer/handlers/tokens.py and corfu/client/appends/write.py.


@pytest.mark.rule("head-decides")
@paper_test()
async def test_clients_can_find_the_tail_by_contending_for_positions(cluster, log):
    """Without a sequencer, clients try one position after another. Exactly one wins each.

    The units here allow this within the window that Paxos has reserved, but the client library
    always takes a token, and so waits for an election if there is no leader.
    """

    async def append(data):
        for offset in range(3):
            if isinstance(await cluster.write(cluster.units[0], offset, data), Written):
                return offset, data
        pytest.fail("a client has lost all positions to its two competitors")

    won = dict(await asyncio.gather(append(b"a"), append(b"b"), append(b"c")))
    assert won == {offset: await data_at(log, offset) for offset in range(3)}


@paper_test()
async def test_sequencer_is_a_counter_that_removes_contention(cluster, log):
    """The sequencer returns its counter and increments it, so no two tokens are equal."""
    tokens = await asyncio.gather(*(cluster.take_token() for _ in range(3)))
    assert sorted(tokens) == [0, 1, 2]
    assert await log.tail() == 3
    assert (await log.append(b"entry")).offset == 3


@paper_test()
async def test_written_entries_are_readable_without_a_sequencer(cluster, log):
    """The sequencer is not on the path to the data: clients read directly from the units."""
    reader = await cluster.log()
    position = await log.append(b"entry")
    for replica in cluster.replicas:
        replica.kill()
    assert (await reader.read(position)).data == b"entry"


@pytest.mark.rule("epochs-share-no-offset")
@paper_test()
async def test_new_sequencer_is_named_in_a_new_projection_and_reuses_no_position(cluster, log):
    """The projection names the sequencer, so a reconfiguration replaces one that has failed.

    The paper restarts the counter at the highest page that the seal has found. Here it restarts
    above the old leader's window, so that not even an unused token is granted twice.
    """
    await log.append(b"before")
    unused, old = await cluster.take_token(), cluster.layout.leader
    await cluster.replace_leader()
    assert cluster.layout.leader.replica != old.replica
    assert (await log.append(b"after")).offset > unused


# Holes (section 3.3): read.py and chain_reader.py in corfu/client/reads/.


@paper_test()
async def test_reader_fills_the_hole_of_a_crashed_client(cluster, log):
    """An unused token leaves a hole, which a reader fills with junk in order to continue.

    Here a scan does so by itself after the hole timeout, and the leader also fills old holes.
    """
    hole = await cluster.take_token()
    await log.append(b"behind the hole")
    assert [record.data async for record in log.scan()] == [b"behind the hole"]
    assert cluster.stored(hole) == [State.JUNK] * 3


@paper_test()
async def test_slow_writer_that_loses_to_a_fill_takes_another_token(cluster, log):
    """A fill can compete with a writer that is only late. The writer then appends elsewhere."""
    filler = await cluster.log()
    cluster.network.block([log.endpoint.address], [cluster.units[0].address])
    append = asyncio.ensure_future(log.append(b"late"))
    await asyncio.sleep(0.01)
    assert await filler.fill(0) is State.JUNK
    cluster.network.heal()
    assert (await append).offset == 1
    assert await data_at(filler, 1) == b"late"


# Chain replication (section 3.4): writes.py and fills.py in storage_units/handlers/.


@paper_test()
async def test_write_passes_through_the_chain_in_order(cluster, log):
    """A write updates the units in a fixed order, and is complete when the last one has it.

    In the paper, the client writes to each unit in turn. Here each unit forwards the entry, which
    saves round trips, and the units sync their disks in parallel.
    """
    client, (head, middle, tail) = log.endpoint.address, [each.address for each in cluster.units]
    cluster.network.tap = recorder = MessageRecorder()
    await log.append(b"entry")
    path = [(source, target) for source, target, _ in recorder.of_kind(Write, Forward, Written)]
    assert path == [(client, head), (head, middle), (middle, tail), (tail, client)]


@pytest.mark.rule("head-decides", "forwarded-only")
@paper_test()
async def test_first_unit_of_the_chain_decides_between_two_writers(cluster, log):
    """Of two writers of one position, the second fails at the first unit, so readers see one value.

    The paper trusts clients to begin there. Here the later units also refuse a client's Write.
    """
    head, _, tail = cluster.units
    offset = await cluster.write_without_tail_unit(b"first")
    assert (await cluster.write(tail, offset, b"second")).reason is Reason.WRONG_UNIT
    assert isinstance(await cluster.write(head, offset, b"second"), AlreadyWritten)
    assert await data_at(log, offset) == b"first"


@paper_test()
async def test_entry_is_invisible_until_it_has_reached_all_units(cluster, log):
    """Readers ask the last unit, which reports an incomplete write as unwritten."""
    head, _, tail = cluster.units
    offset = await cluster.write_without_tail_unit(b"entry")
    assert cluster.stored(offset) == [State.DATA, State.DATA, State.EMPTY]
    assert (await cluster.read(tail, offset)).entries == ()
    assert (await cluster.read(head, offset)).reason is Reason.WRONG_UNIT


@pytest.mark.rule("any-unit-serves-closed")
@paper_test()
async def test_any_unit_serves_a_position_that_is_known_to_be_complete(cluster, log):
    """A reader that knows that a write has completed may ask any unit of the chain.

    Here that knowledge is the leader's `closed_until`, below which all offsets are final.
    """
    offset = (await log.append(b"entry")).offset
    await cluster.until(lambda: cluster.state.closed_until > offset)
    await asyncio.sleep(1)  # The units learn of it from the leader's next probe.
    for unit in cluster.units:
        (found,) = (await cluster.read(unit, offset)).entries
        assert found.entry.endswith(b"entry")


@paper_test()
async def test_chain_of_three_units_tolerates_two_failures(cluster, log):
    """With f + 1 units in a chain, a completed write survives the failure of any f of them."""
    position = await log.append(b"entry")
    head, _, tail = cluster.units
    head.kill()
    tail.kill()
    reader = await cluster.log()
    assert (await reader.read(position, timeout=60)).data == b"entry"


@pytest.mark.rule("fill-is-a-list")
@paper_test()
async def test_fill_completes_a_write_that_has_reached_the_first_unit(cluster, log):
    """If the first unit has a value, a fill copies that value down the chain instead of junk."""
    offset = await cluster.write_without_tail_unit(b"entry")
    assert await log.fill(offset) is State.DATA
    assert cluster.stored(offset) == [State.DATA] * 3


@paper_test()
async def test_fill_writes_junk_to_all_units_if_the_first_is_unwritten(cluster, log):
    """If the first unit has no value, a fill writes junk to the whole chain."""
    offset = await cluster.take_token()
    assert cluster.stored(offset) == [State.EMPTY] * 3
    await log.fill(offset)
    assert cluster.stored(offset) == [State.JUNK] * 3


# Garbage collection (section 3.5): storage_units/storage/store.py.


@paper_test(units_per_chain=1, unit_journal_bytes=128 << 10)
async def test_trim_lets_the_log_grow_without_bound_in_bounded_space(cluster, log):
    """An application only trims. The units reuse the space, and no entry changes its position.

    Here a unit frees whole journal files, so it needs no garbage collector that moves entries.
    """
    (unit,), data = cluster.units, bytes(16 << 10)
    for _ in range(16):
        positions = [await log.append(data) for _ in range(8)]
        await log.trim(positions[-1].offset)
    assert unit.disk.counters.bytes_written > 2 << 20
    assert unit.disk.used_bytes < 1 << 20
    assert (await log.read(positions[-1])).data == data
