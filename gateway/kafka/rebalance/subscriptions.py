"""Subscriptions to topics by name or regex, and conversions of partition assignments."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

import re2

from corfu.cluster.rights import Operation, ResourceType, RuleSet
from corfu.gateway.kafka.state.errors import Code, RefusedError
from corfu.gateway.kafka.state.groups import KafkaMember, PartitionAssignment

REGEX_BYTES_MAX = 256 << 10
"""Size limit of a compiled regex. RE2's time is proportional to this and to the name's length."""
_STEPS_PER_BATCH = 500_000
"""Matching budget per call, in instructions times characters: a few milliseconds at worst."""
_STEPS_PER_MATCH = 1000

TopicPartition = tuple[bytes, int]
"""A topic id and a partition number."""


def partitions_of(assignment: PartitionAssignment) -> set[TopicPartition]:
    """Return the set of partitions in an assignment."""
    return {(topic, number) for topic, numbers in assignment.items() for number in numbers}


def assignment_of(partitions: Iterable[TopicPartition]) -> PartitionAssignment:
    """Return the assignment that consists of these partitions."""
    numbers: defaultdict[bytes, list[int]] = defaultdict(list)
    for topic, number in partitions:
        numbers[topic].append(number)
    return {topic: tuple(sorted(numbers[topic])) for topic in sorted(numbers)}


class TopicInfo(NamedTuple):
    """A topic's id and partition count, which is all that an assignor needs."""

    id: bytes
    partitions: int


def compile_regex(text: str, field: str) -> re2._Regexp:
    """Compile the regex from the request field named `field`, or raise RefusedError."""
    options = re2.Options()
    options.max_mem, options.log_errors, options.never_capture = REGEX_BYTES_MAX, False, True
    try:
        return re2.compile(text, options)
    except re2.error as error:
        reason = error.args[0].decode(errors="replace")
        raise RefusedError(
            Code.INVALID_REGULAR_EXPRESSION,
            f"{field} `{text}` is not a valid regular expression: {reason}.",
        ) from None


class _RegexMatcher:
    """A client's regex, and the topic names that it is known to match."""

    def __init__(self, text: str) -> None:
        self._compiled = compile_regex(text, "SubscribedTopicRegex")
        self.matching: set[str] = set()
        self._topics: Mapping[str, TopicInfo] = {}
        self._untried: list[str] = []

    def refresh(self, topics: Mapping[str, TopicInfo]) -> bool:
        """Match a bounded number of new topic names. Return True if there were any."""
        if topics is not self._topics:
            self._untried += [name for name in topics if name not in self._topics]
            self.matching &= topics.keys()
            self._topics = topics
        steps = 0
        while self._untried and steps < _STEPS_PER_BATCH:
            name = self._untried.pop()
            steps += _STEPS_PER_MATCH + len(name) * self._compiled.programsize
            if name in topics and self._compiled.fullmatch(name):
                self.matching.add(name)
        return steps > 0


class TopicCatalog:
    """One group's view of the topics, with the cached matches of its members' regexes."""

    def __init__(self) -> None:
        self.topics: Mapping[str, TopicInfo] = {}
        """Topics by name. The mapping is replaced, not mutated, when topics change."""
        self.rights_revision = 0
        """Incremented when the topics that a member may describe have changed."""
        self._names_by_id: dict[bytes, str] = {}
        self._regexes: dict[str, _RegexMatcher] = {}
        self._rules: dict[str, RuleSet | None] = {}
        """The rules of each member at its last request. Empty until a tenant has sent one."""

    def restrict(self, member_id: str, rules: RuleSet | None, members: Collection[str]) -> None:
        """Limit a member to the topics that a tenant's rules let it describe; None for no limit.

        Call this before each of the member's requests, with the ids of the current members.
        """
        if rules is None and not self._rules:
            return
        if member_id not in self._rules or self._rules[member_id] is not rules:
            if len(self._rules) > 2 * len(members):
                self._rules = {id_: each for id_, each in self._rules.items() if id_ in members}
            self._rules[member_id] = rules
            self.rights_revision += 1

    def refresh(self, topics: Mapping[str, TopicInfo], regexes: Iterable[str]) -> bool:
        """Match a few more topic names. Call until it returns False, yielding between calls.

        Raises:
            RefusedError: A regex is malformed or too large.
        """
        if topics is not self.topics:
            self.topics, self._names_by_id = topics, {}
        for text in filter(None, regexes):
            if text not in self._regexes:
                self._regexes[text] = _RegexMatcher(text)
            if self._regexes[text].refresh(topics):
                return True
        return False

    def retain(self, regexes: Iterable[str]) -> None:
        """Drop the cached matches of all regexes except these."""
        self._regexes = {text: self._regexes[text] for text in regexes if text in self._regexes}

    def names(self, member: KafkaMember) -> list[str]:
        """Return the topics that a member subscribes to. Its regex must have been refreshed."""
        matching: Iterable[str] = self._regexes[member.regex].matching if member.regex else ()
        if self._rules and member.id not in self._rules:
            # A new coordinator does not know this member's rights yet, so it gains no topic.
            matching = [name for name in matching if self.topics[name].id in member.target]
        names = sorted(name for name in {*member.topics, *matching} if name in self.topics)
        if (rules := self._rules.get(member.id)) is None:
            return names
        return [
            name for name in names if rules.allows(Operation.DESCRIBE, ResourceType.TOPIC, name)
        ]

    def by_id(self, named: Mapping[str, Sequence[int]]) -> set[TopicPartition]:
        """Convert a classic member's partitions from topic names to ids; omit unknown topics."""
        return {
            (self.topics[name].id, number)
            for name, numbers in named.items()
            if name in self.topics
            for number in numbers
        }

    def by_name(self, assignment: PartitionAssignment) -> dict[str, tuple[int, ...]]:
        """Convert an assignment from topic ids to names, for a classic member."""
        if not self._names_by_id:
            self._names_by_id = {each.id: name for name, each in self.topics.items()}
        names = self._names_by_id
        return {names[id_]: numbers for id_, numbers in assignment.items() if id_ in names}
