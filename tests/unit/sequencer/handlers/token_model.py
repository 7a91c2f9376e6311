"""Test helpers: a state machine that checks the token handler against a model."""

from __future__ import annotations

from types import ModuleType

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from corfu.messages import GetToken, Grant, Rejected, Rejection
from corfu.sequencer.handlers import grants as fallback
from corfu.sequencer.handlers.tokens import TokenHandler, TokenReply
from corfu.sequencer.settings import SequencerSettings
from corfu.types import Address, Epoch, Offset, RequestId
from tests.unit.sequencer.fast_path_front import FastPathFront
from tests.unit.sequencer.replica_bench import incarnation

SETTINGS = SequencerSettings(
    window_offsets_min=8, answers_max=2, clients_max=3, waiting_max=4, waiting_s=1.0
)

CLIENTS = st.integers(1, 3)


class TokenModel(RuleBasedStateMachine):
    """One token handler at a time; each epoch starts where the previous reservation ends."""

    implementation: ModuleType = fallback

    def __init__(self) -> None:
        super().__init__()
        self.front = FastPathFront(None if self.implementation is fallback else self.implementation)
        self.now = 0.0
        self.closed = False
        self.epoch = 0
        self.reserved = 0
        self.sequences = dict.fromkeys((1, 2, 3), 0)
        self.granted: dict[tuple[Epoch, RequestId], Grant] = {}
        self.owners: dict[int, RequestId] = {}
        self.waiting: dict[RequestId, GetToken] = {}
        self.old: dict[RequestId, GetToken] = {}
        self.begin(8)

    @rule(window=st.integers(0, 30))
    def begin(self, window: int) -> None:
        """Begin the next epoch: resubmit waiting requests, and skip the old reservation."""
        self.epoch += 1
        first = self.reserved
        self.reserved = first + window
        granted = self.implementation.Grants(
            Epoch(self.epoch), Offset(first), Offset(self.reserved), SETTINGS,
            self.implementation.WriteReports(), self.implementation.GrantTimes(),
        )  # fmt: skip
        self.handler = TokenHandler(granted, SETTINGS)
        self.waiting.clear()
        self.closed = False

    @precondition(lambda self: not self.closed)
    @rule(
        client=CLIENTS,
        count=st.integers(0, 5),
        back=st.sampled_from([0, 0, 0, 1]),
        oldest=st.booleans(),
    )
    def ask(self, client: int, count: int, back: int, oldest: bool) -> None:
        """Send a new request, occasionally for the previous epoch."""
        self.sequences[client] += 1
        request = RequestId(incarnation(client), self.sequences[client])
        low = request.sequence if oldest else 0
        self._ask(GetToken(request, Epoch(self.epoch - back), count, low, 0, 0, 0))

    @precondition(lambda self: not self.closed)
    @rule(data=st.data())
    def ask_again(self, data: st.DataObject) -> None:
        """Repeat a request, most often of this epoch: the same grant, or none."""
        of_now = [r for r, message in self.old.items() if message.epoch == self.epoch]
        choices = sorted(of_now) or sorted(self.old)
        if choices:
            self._ask(self.old[data.draw(st.sampled_from(choices))])

    @precondition(lambda self: not self.closed)
    @rule(client=CLIENTS, oldest=st.booleans())
    def deliver_late_duplicate(self, client: int, oldest: bool) -> None:
        """Send a request, and repeat it after the client's next one."""
        self.ask(client, 1, 0, oldest=False)
        first = self.old[RequestId(incarnation(client), self.sequences[client])]
        self.ask(client, 1, 0, oldest)
        self._ask(first)

    @precondition(lambda self: not self.closed)
    @rule(accepted=st.booleans())
    def reserve(self, accepted: bool) -> None:
        """Reserve the window that the handler asks for, which may fail."""
        until = self.handler.reserve(self.now)
        if until is None:
            return
        assert until >= self.reserved
        if accepted:
            self.reserved = until
        self._take(self.handler.reserved(until if accepted else None, self.now))

    @precondition(lambda self: not self.closed)
    @rule(seconds=st.sampled_from([0.1, 0.6, 1.1]))
    def wait(self, seconds: float) -> None:
        """Advance time. No request waits for more than a second."""
        self.now += seconds
        self._take(self.handler.serve(self.now))

    @rule()
    def close(self) -> None:
        """Depose the leader: nothing more is granted before the next epoch."""
        self.handler.close()
        assert self.handler.serve(self.now) == []
        self.waiting.clear()
        self.closed = True

    @invariant()
    def window_is_kept(self) -> None:
        """Nothing is granted beyond what was reserved."""
        assert self.handler.next <= self.reserved
        assert len(self.handler.waiting()) <= SETTINGS.waiting_max

    def _ask(self, message: GetToken) -> None:
        self.old[message.request] = message
        self.waiting[message.request] = message
        answers = self.front.ask(self.handler, message, Address("10.9.9.9", 1), self.now)
        if message.epoch != self.epoch or not message.count:
            assert len(answers) == 1
            (only,) = answers
            assert isinstance(only.message, Rejected)
            assert only.message.reason in (Rejection.WRONG_EPOCH, Rejection.MALFORMED)
            del self.waiting[message.request]
            return
        self._take(answers)

    def _take(self, answers: list[TokenReply]) -> None:
        for answer in answers:
            message = answer.message
            asked = self.waiting.pop(message.request)
            key = (Epoch(self.epoch), message.request)
            if isinstance(message, Rejected):
                assert message.reason in (Rejection.TOO_OLD, Rejection.BUSY)
                # A request is too old only if it was granted before, or its client has given it up.
                continue
            known = self.granted.setdefault(key, message)
            assert known == message, "a repeated request got a second grant"
            assert (message.epoch, message.count) == (asked.epoch, asked.count)
            assert message.offset + message.count <= message.window_end <= self.reserved
            for offset in range(message.offset, message.offset + message.count):
                assert self.owners.setdefault(offset, message.request) == message.request


def model(of: ModuleType) -> type[TokenModel]:
    """Return the model of a token handler built from this implementation."""

    class Model(TokenModel):
        implementation = of

    return Model
