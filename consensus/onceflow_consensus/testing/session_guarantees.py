"""Checks a recorded history for read-your-writes and the other session guarantees.

Usage: ``python -m onceflow_consensus.testing.session_guarantees FILE``.

The four guarantees are from Terry and others ("Session guarantees for weakly consistent replicated
data", 1994). Each process in the history counts as one session.

- Read your writes: a read returns the session's earlier write, or a newer value.
- Monotonic reads: a read returns what the session read before, or a newer value.
- Monotonic writes: a write is newer than the session's earlier writes.
- Writes follow reads: a write is newer than the values that the session has read.

A history does not say which values are newer. The checker therefore derives constraints of the form
"value A is older than value B". The guarantees hold if and only if these constraints have no cycle.
A cycle is reported as the counterexample.

Observation is transitive. A session that reads a write has also observed everything that the writer
had written and read, on any key.

Each value must identify its write. A key must therefore never be written twice with the same value,
or with null.
"""

from __future__ import annotations

import sys
from bisect import bisect_right
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum

from onceflow_consensus.testing.datadriven_cases import EXIT_DIFFERENCE, EXIT_PASS
from onceflow_consensus.testing.operation_history import (
    INITIAL_VALUE,
    ClientOperation,
    OperationKind,
    OperationOutcome,
    UncheckableHistoryError,
    run_history_checker,
)


class SessionGuarantee(Enum):
    """The consistency rules that the session checker enforces, such as read-your-writes.

    When the checker concludes that one value must be older than another, it cites one of these
    rules.
    """

    READ_YOUR_WRITES = "read your writes"
    MONOTONIC_READS = "monotonic reads"
    MONOTONIC_WRITES = "monotonic writes"
    WRITES_FOLLOW_READS = "writes follow reads"
    BEGINNING = "what a key begins with is older than what is written to it"
    ONLY_WRITTEN = "what is read was written before"


@dataclass(frozen=True, slots=True)
class OrderConstraint:
    """A requirement that a key's value ``older`` was written before its value ``newer``.

    ``operation`` is the client operation that implies this order. It is None for the rule that a
    key's initial value precedes all other values.
    """

    older: str
    newer: str
    guarantee: SessionGuarantee
    operation: ClientOperation | None

    def describe(self) -> str:
        """Return a one-line description of the constraint."""
        because = "it begins with it" if self.operation is None else self.operation.describe()
        return f"{self.older} before {self.newer} ({self.guarantee.value}): {because}"


_Author = tuple[str, int]
"""The id of a write: the client session that made it, and its number in that session.

A write of unknown outcome could take effect at any time, even after the client's later writes. It
is therefore assigned to a made-up session of its own.
"""


@dataclass(slots=True)
class _WritesSeenBySession:
    """The writes that one client session has observed.

    ``known`` counts them per writing session. For example, ``{"a": 3}`` means that this session has
    observed the first three writes of session "a".
    """

    writes: int = 0
    known: dict[str, int] = field(default_factory=dict[str, int])

    def merge_known_writes(self, others: dict[str, int]) -> None:
        for author, count in others.items():
            if self.known.get(author, 0) < count:
                self.known[author] = count


class _OrderConstraintCollector:
    """Collects constraints of the form "value A is older than value B" for each key.

    The constraints follow from a history of client operations. Add the operations in time order.
    """

    def __init__(self) -> None:
        self.constraints: defaultdict[str, list[OrderConstraint]] = defaultdict(list)
        self._sessions: dict[str, _WritesSeenBySession] = {}
        self._dependencies: dict[tuple[str, str], dict[str, int]] = {}
        self._written: dict[str, dict[str, tuple[list[int], list[str]]]] = {}

    def add_write(self, item: ClientOperation) -> None:
        """Record a write, and add the ordering constraints that follow from it.

        The writer's session may already have seen values of this key. The written value must be
        newer than all of those values.

        Call this method when the write begins in the history, not when it ends.
        """
        session = self._sessions.setdefault(item.process, _WritesSeenBySession())
        name = (item.key, item.value)
        if name in self._dependencies or item.value == INITIAL_VALUE:
            raise UncheckableHistoryError(
                f"{item.value} is written to key {item.key} twice, or is null: a read of it does "
                "not tell whose it is"
            )
        if item.op is OperationKind.CAS and item.outcome is OperationOutcome.OK:
            self._add_constraints_for_seen_value(session, item, item.expected)
        for author, value in self._iter_newest_observed_values(session, item.key):
            guarantee = (
                SessionGuarantee.MONOTONIC_WRITES
                if author == item.process
                else SessionGuarantee.WRITES_FOLLOW_READS
            )
            self._add_constraint(item, value, item.value, guarantee)
        if item.op is OperationKind.CAS:
            # This holds even if the outcome is unknown: if it succeeded, it saw this value.
            self._add_constraint(
                item, item.expected, item.value, SessionGuarantee.WRITES_FOLLOW_READS
            )
        self.constraints[item.key].append(
            OrderConstraint(INITIAL_VALUE, item.value, SessionGuarantee.BEGINNING, None)
        )
        author, number = self._assign_write_id(session, item)
        self._dependencies[name] = {**session.known, author: number}
        numbers, values = self._written.setdefault(item.key, {}).setdefault(author, ([], []))
        numbers.append(number)
        values.append(item.value)
        if item.outcome is OperationOutcome.OK:
            session.known[author] = number

    def add_read(self, item: ClientOperation) -> None:
        """Add the ordering constraints that follow from a completed read.

        The result must be at least as new as every value of the key that the session has observed.
        """
        session = self._sessions.setdefault(item.process, _WritesSeenBySession())
        self._add_constraints_for_seen_value(session, item, item.value)

    def _add_constraints_for_seen_value(
        self, session: _WritesSeenBySession, item: ClientOperation, seen: str
    ) -> None:
        for author, value in self._iter_newest_observed_values(session, item.key):
            guarantee = (
                SessionGuarantee.READ_YOUR_WRITES
                if author == item.process
                else SessionGuarantee.MONOTONIC_READS
            )
            self._add_constraint(item, value, seen, guarantee)
        dependencies = self._dependencies.get((item.key, seen))
        if dependencies is not None:
            session.merge_known_writes(dependencies)
        elif seen != INITIAL_VALUE and item.op is OperationKind.READ:
            # Report it as a cycle of length one. A compare-and-set is exempt, because it may have
            # seen a value that was written after it began.
            self.constraints[item.key].append(
                OrderConstraint(seen, seen, SessionGuarantee.ONLY_WRITTEN, item)
            )

    def _assign_write_id(self, session: _WritesSeenBySession, item: ClientOperation) -> _Author:
        if item.outcome is OperationOutcome.UNKNOWN:
            return f"{item.process} at {item.invoked}", 1
        session.writes += 1
        return item.process, session.writes

    def _iter_newest_observed_values(
        self, session: _WritesSeenBySession, key: str
    ) -> Iterator[tuple[str, str]]:
        """Yield the newest value of ``key`` that ``session`` has seen from each writer.

        The items are ``(writer, value)`` pairs. A writer is a client session that wrote the key.
        """
        for author, (numbers, values) in self._written.get(key, {}).items():
            count = bisect_right(numbers, session.known.get(author, 0))
            if count:
                yield author, values[count - 1]

    def _add_constraint(
        self, item: ClientOperation, older: str, newer: str, guarantee: SessionGuarantee
    ) -> None:
        if older != newer:
            self.constraints[item.key].append(OrderConstraint(older, newer, guarantee, item))


def find_session_violation(operations: Sequence[ClientOperation]) -> list[OrderConstraint]:
    """Check a history for read-your-writes and the three other session guarantees.

    The guarantees imply constraints of the form "value A is older than value B". A cycle of
    such constraints is a violation. Return the shortest cycle, or an empty list if there is
    none.
    """
    collector = _OrderConstraintCollector()
    writes = [(item.invoked, item) for item in operations if item.is_update]
    reads = [
        (item.returned, item)
        for item in operations
        if item.op is OperationKind.READ and item.returned is not None
    ]
    for _, item in sorted(writes + reads, key=lambda pair: pair[0]):
        if item.is_update:
            collector.add_write(item)
        else:
            collector.add_read(item)
    cycles = [_find_shortest_cycle(constraints) for constraints in collector.constraints.values()]
    return min((cycle for cycle in cycles if cycle), key=len, default=list[OrderConstraint]())


def _find_shortest_cycle(constraints: Sequence[OrderConstraint]) -> list[OrderConstraint]:
    following: dict[str, dict[str, OrderConstraint]] = {}
    for constraint in constraints:
        following.setdefault(constraint.older, {}).setdefault(constraint.newer, constraint)
    shortest: list[OrderConstraint] = []
    for start in _find_cycle_candidates(following):
        cycle = _find_cycle_through(start, following)
        if cycle and (not shortest or len(cycle) < len(shortest)):
            shortest = cycle
    return shortest


def _find_cycle_candidates(following: dict[str, dict[str, OrderConstraint]]) -> set[str]:
    """Return the values that may lie on a cycle of "is older than" constraints.

    ``following[a][b]`` is the constraint that the value ``a`` is older than the value ``b``. The
    result includes every value on a cycle, and possibly others. It is empty if there is no cycle.
    """
    forwards = {older: set(edges) for older, edges in following.items()}
    backwards: dict[str, set[str]] = {}
    for older, edges in forwards.items():
        for newer in edges:
            backwards.setdefault(newer, set()).add(older)
    values = set(forwards) | set(backwards)
    return _prune_nodes_without_predecessor(
        _prune_nodes_without_predecessor(values, forwards, backwards), backwards, forwards
    )


def _prune_nodes_without_predecessor(
    values: set[str], forwards: dict[str, set[str]], backwards: dict[str, set[str]]
) -> set[str]:
    """Repeatedly remove the graph nodes without incoming edges, and return the other nodes."""
    none: set[str] = set()
    left = set(values)
    sources = {value: len(backwards.get(value, none) & left) for value in left}
    ready = [value for value, count in sources.items() if count == 0]
    while ready:
        value = ready.pop()
        left.discard(value)
        for newer in forwards.get(value, none) & left:
            sources[newer] -= 1
            if sources[newer] == 0:
                ready.append(newer)
    return left


def _find_cycle_through(
    start: str, following: dict[str, dict[str, OrderConstraint]]
) -> list[OrderConstraint]:
    """Return the shortest cycle that leads from the value ``start`` back to itself, or ``[]``.

    ``following[a][b]`` is an edge: the constraint that the value ``a`` is older than the value
    ``b``.
    """
    came_by: dict[str, OrderConstraint] = {}
    frontier = deque([start])
    while frontier and start not in came_by:
        value = frontier.popleft()
        for newer, constraint in following.get(value, {}).items():
            if newer not in came_by:
                came_by[newer] = constraint
                frontier.append(newer)
    cycle: list[OrderConstraint] = []
    value = start
    while value in came_by and (not cycle or value != start):
        cycle.append(came_by[value])
        value = came_by[value].older
    return cycle[::-1] if cycle and value == start and start in came_by else []


def report_session_guarantees(operations: list[ClientOperation]) -> tuple[int, str]:
    """Check the session guarantees, and return the exit code and the message to print."""
    cycle = find_session_violation(operations)
    if not cycle:
        sessions = len({item.process for item in operations})
        return EXIT_PASS, f"valid: {len(operations)} operations of {sessions} sessions"
    return EXIT_DIFFERENCE, "\n".join(
        ["invalid: these statements go round in a circle", *(item.describe() for item in cycle)]
    )


if __name__ == "__main__":
    sys.exit(run_history_checker("session_guarantees", report_session_guarantees, sys.argv[1:]))
