"""Checks whether a recorded history of client operations is linearizable.

Usage: ``python -m onceflow_consensus.testing.linearizability FILE``.

A history is linearizable if a single copy of the data could have produced it, with each
operation taking effect between its start and its end (Herlihy and Wing, 1990). For each
key separately, the checker searches for such an order of the operations.

If no valid order exists, the checker reports a minimal counterexample. It takes the
shortest failing prefix of the history, and removes unnecessary operations. Each step
removes either a read, or all writes and reads of one value. Such a removal cannot create
a new violation.

The search is Wing and Gong's, with Lowe's memoization ("Testing for linearizability",
2017). To *linearize* an operation means to append it to the order. A *search state*
(`_PartialLinearization`) holds the operations linearized so far, as bit sets, and the
resulting value. To stay small, the bit set of completed operations starts at the first
operation that is not yet linearized.

The search takes these shortcuts, which never miss a valid order:

- A read of the current value is linearized immediately, because it changes nothing.
- A remaining operation may need the current value. If no remaining write can restore that
  value, the key is not overwritten yet.
- Writes that no operation observes are placed directly before another write.
- An operation of unknown outcome is linearized only if its value is needed by an
  operation that could come next. Among identical operations, only the first is tried.
- Two search states may differ only in which operations of unknown outcome they have used.
  The later state is skipped if its operations include all those of the earlier state.
"""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import replace
from typing import NamedTuple

from onceflow_consensus.testing.datadriven_cases import EXIT_DIFFERENCE, EXIT_PASS
from onceflow_consensus.testing.operation_history import (
    INITIAL_VALUE,
    ClientOperation,
    OperationKind,
    OperationOutcome,
    UncheckableHistoryError,
    group_operations_by_key,
    run_history_checker,
)

MAX_CONFIGURATIONS = 2_000_000
"""The maximum number of search states that the linearizability check visits per key.

That many states take about 1 GB. The problem is NP-complete, so some histories will
exceed any limit. The hard cases have many concurrent writes but few distinct values.
"""

_UNSEEN = "(a value that nobody sees)"
"""Placeholder for any written value that no operation has read.

It is not valid JSON, so it cannot equal a real value.
"""


class _PartialLinearization(NamedTuple):
    """One state in the search for a valid sequential order of a key's operations.

    It records which operations are in the order so far. Completed operations must all appear in the
    order. Operations of unknown outcome are optional.

    Fields:
        base: all completed operations below this index are in the order.
        taken: a bit set. Bit n means that the completed operation ``base + n`` is in the order.
        optional_taken: a bit set. Bit n means that the optional operation n is in the order.
        value: the key's value after the ordered operations.
    """

    base: int
    taken: int
    optional_taken: int
    value: str


def is_linearizable(operations: Sequence[ClientOperation]) -> bool:
    """Return whether the operations on one key are linearizable."""
    return _LinearizationSearch(operations).has_valid_order()


def _select_relevant_operations(
    operations: Sequence[ClientOperation],
) -> tuple[list[ClientOperation], list[ClientOperation]]:
    """Return the operations that the linearizability check needs, as (required, optional).

    The required operations are those that succeeded. The optional operations are updates
    whose outcome is unknown, so they may or may not have taken effect. Such an update is left
    out unless its value was seen: returned by a read, or expected by a compare-and-set.
    """
    required = [item for item in operations if item.outcome is OperationOutcome.OK]
    optional = [
        item for item in operations if item.outcome is OperationOutcome.UNKNOWN and item.is_update
    ]
    while True:
        needed = _collect_observed_values([*required, *optional])
        relevant = [item for item in optional if item.value in needed]
        if len(relevant) == len(optional):
            return required, relevant
        optional = relevant


def _collect_observed_values(operations: Sequence[ClientOperation]) -> set[str]:
    return {
        item.value if item.op is OperationKind.READ else item.expected
        for item in operations
        if item.op is not OperationKind.WRITE
    }


class _LinearizationSearch:
    def __init__(self, operations: Sequence[ClientOperation]) -> None:
        self._required, self._optional = _select_relevant_operations(operations)
        self._invoked = [item.invoked for item in self._required]
        self._optional_invoked = [item.invoked for item in self._optional]
        needed = _collect_observed_values([*self._required, *self._optional])
        self._is_unseen = [
            item.op is OperationKind.WRITE and item.value not in needed for item in self._required
        ]
        self._observers: dict[str, list[int]] = {}
        self._writers: dict[str, list[int]] = {}
        self._optional_writers: dict[str, list[int]] = {}
        self._visited: dict[tuple[int, int, str], list[int]] = {}
        for index, item in enumerate(self._required):
            if item.op is not OperationKind.WRITE:
                seen = item.value if item.op is OperationKind.READ else item.expected
                self._observers.setdefault(seen, []).append(index)
            if item.is_update:
                self._writers.setdefault(item.value, []).append(index)
        for index, item in enumerate(self._optional):
            self._optional_writers.setdefault(item.value, []).append(index)

        self._known_values = {INITIAL_VALUE, *self._writers, *self._optional_writers}

    def has_valid_order(self) -> bool:
        """Search depth-first for a valid order, skipping states that were already visited."""
        if any(value not in self._known_values for value in self._observers):
            return False
        first = self._linearize_matching_reads(_PartialLinearization(0, 0, 0, INITIAL_VALUE))
        stack = [self._iter_next_states(first)]
        configurations = 0
        while stack:
            following = next(stack[-1], None)
            if following is None:
                stack.pop()
                continue
            if following.base == len(self._required):
                return True
            if self._visit_and_check_redundant(following):
                continue
            configurations += 1
            if configurations > MAX_CONFIGURATIONS:
                raise UncheckableHistoryError(
                    f"undecided after {MAX_CONFIGURATIONS} configurations; record fewer "
                    "concurrent operations per key, or write distinct values"
                )
            stack.append(self._iter_next_states(following))
        return first.base == len(self._required)

    def _visit_and_check_redundant(self, at: _PartialLinearization) -> bool:
        """Return True if the search state ``at`` can be skipped. Otherwise mark it as visited.

        ``at`` can be skipped if the search has already visited the same state.

        Operations of unknown outcome are optional, and using more of them only leaves fewer
        choices. So ``at`` can also be skipped if it equals a visited state plus some extra
        optional operations.
        """
        met = self._visited.setdefault((at.base, at.taken, at.value), [])
        # An otherwise equal state that used only a subset of these optional operations covers this
        # one.
        if any(taken & ~at.optional_taken == 0 for taken in met):
            return True
        met.append(at.optional_taken)
        return False

    def _find_possible_next_operations(self, at: _PartialLinearization) -> tuple[list[int], int]:
        """Find the completed operations that could be the next one in the sequential order.

        The order must respect real time: if A ended before B began, A comes first. So an
        operation is a candidate only if no other remaining operation ended before it began.

        Returns:
            The pair (indices of the candidates, earliest end time of a candidate).
        """
        enabled: list[int] = []
        first_end = -1
        left = ~at.taken
        while True:
            bit = left & -left
            index = at.base + bit.bit_length() - 1
            if index >= len(self._required) or 0 <= first_end < self._invoked[index]:
                return enabled, first_end
            enabled.append(index)
            end = self._required[index].returned or 0
            first_end = end if first_end < 0 else min(first_end, end)
            left ^= bit

    def _linearize_matching_reads(self, at: _PartialLinearization) -> _PartialLinearization:
        """Extend the partial order ``at`` with all the reads that fit at its end.

        A read fits if it is allowed to come next, and if it returned the value that the key has
        at that point.
        """
        while True:
            enabled, _ = self._find_possible_next_operations(at)
            fitting = [
                index
                for index in enabled
                if self._required[index].op is OperationKind.READ
                and self._required[index].value == at.value
            ]
            if not fitting:
                return at
            at = _linearize_operations(at, fitting, at.value)

    def _iter_next_states(self, at: _PartialLinearization) -> Iterator[_PartialLinearization]:
        enabled, first_end = self._find_possible_next_operations(at)
        awaiting = self._find_operations_needing_current_value(at)
        updates = [index for index in enabled if self._required[index].is_update]
        updates.sort(key=lambda index: self._required[index].returned or 0)
        for index in updates:
            item = self._required[index]
            is_possible = item.expected == at.value and not awaiting - {index}
            if item.op is OperationKind.CAS and is_possible:
                yield self._linearize_matching_reads(_linearize_operations(at, [index], item.value))
        if awaiting:
            return
        unseen = [index for index in updates if self._is_unseen[index]]
        for index in updates:
            item = self._required[index]
            if item.op is OperationKind.WRITE and not self._is_unseen[index]:
                yield self._linearize_matching_reads(
                    _linearize_operations(at, [*unseen, index], item.value)
                )
        if unseen:
            yield _linearize_operations(at, unseen, _UNSEEN)
        for index in self._iter_useful_unconfirmed_writes(at, enabled, first_end):
            taken = at.optional_taken | 1 << index
            value = self._optional[index].value
            yield self._linearize_matching_reads(at._replace(optional_taken=taken, value=value))

    def _find_operations_needing_current_value(self, at: _PartialLinearization) -> set[int]:
        """Return the remaining operations that must run before the key is overwritten.

        Some remaining operations may have seen the key's current value. If a remaining write can
        set that value again, they can run later, and the result is empty. Otherwise they must run
        before the value changes.

        At most two operations are returned. The caller only needs to know whether there are
        none, one or several.
        """
        if self._find_unlinearized_operations(at, self._writers.get(at.value, ()), 1):
            return set()
        for index in self._optional_writers.get(at.value, ()):
            if not at.optional_taken >> index & 1:
                return set()
        return set(self._find_unlinearized_operations(at, self._observers.get(at.value, ()), 2))

    def _find_unlinearized_operations(
        self, at: _PartialLinearization, indices: Sequence[int], count: int
    ) -> list[int]:
        """Return up to ``count`` operations that are still missing from the sequence ``at``.

        ``indices`` lists the operations to consider, and must be ascending. The result is
        descending, and starts with the highest missing index.
        """
        left: list[int] = []
        for index in reversed(indices):
            if index < at.base or len(left) == count:
                break
            if not at.taken >> (index - at.base) & 1:
                left.append(index)
        return left

    def _iter_useful_unconfirmed_writes(
        self, at: _PartialLinearization, enabled: list[int], first_end: int
    ) -> Iterator[int]:
        """Yield the indexes of the writes of unknown outcome that are worth trying next.

        A write of unknown outcome may or may not have taken effect. The search needs to place it in
        the order only if another operation has to see the written value.

        Args:
            at: the order that the search has built so far.
            enabled: the indexes of the completed operations that can come next; see
                `_find_possible_next_operations`.
            first_end: the earliest end time of those operations. A write that started later cannot
                come next.
        """
        count = bisect_left(self._optional_invoked, first_end)
        open_ones = [index for index in range(count) if not at.optional_taken >> index & 1]
        if not open_ones:
            return
        wanted = _collect_observed_values([self._required[index] for index in enabled])
        tried: set[tuple[OperationKind, str, str]] = set()
        # A compare-and-set of unknown outcome can itself need another one before it.
        found = True
        while found:
            found = False
            for index in open_ones:
                item = self._optional[index]
                alike = (item.op, item.expected, item.value)
                if item.value not in wanted or alike in tried:
                    continue
                tried.add(alike)
                found = True
                if item.op is OperationKind.CAS:
                    wanted.add(item.expected)
                if item.op is OperationKind.WRITE or item.expected == at.value:
                    yield index


def _linearize_operations(
    at: _PartialLinearization, indices: Sequence[int], value: str
) -> _PartialLinearization:
    taken = at.taken
    for index in indices:
        taken |= 1 << (index - at.base)
    ones = (~taken & (taken + 1)).bit_length() - 1
    return _PartialLinearization(at.base + ones, taken >> ones, at.optional_taken, value)


MAX_EXPLAINED_KEYS = 8
"""The maximum number of non-linearizable keys that the checker examines in detail.

It builds a minimal counterexample for each of these keys, and reports the smallest.
"""

SHRUNK_OPERATIONS_MAX = 300_000
"""The work limit for minimizing one counterexample, as a number of operations checked.

That is about ten seconds of work. The limit does not affect whether a history counts as
linearizable.
"""

RELAXED = ", whatever it found"
"""A note that is appended to a compare-and-set operation in a printed counterexample.

It means that the comparison is irrelevant: the history is invalid even if the operation is treated
as a plain write.
"""


def find_linearizability_violation(operations: Sequence[ClientOperation]) -> list[ClientOperation]:
    """Return the smallest counterexample, or an empty list if the history is linearizable."""
    wrong = [
        items
        for items in group_operations_by_key(operations).values()
        if not is_linearizable(items)
    ]
    explained = [_CounterexampleShrinker(items).operations for items in wrong[:MAX_EXPLAINED_KEYS]]
    return min(explained, key=len, default=list[ClientOperation]())


def _truncate_history(
    operations: Sequence[ClientOperation], position: int
) -> list[ClientOperation]:
    """Cut off a history at ``position``, as if the recording had stopped there.

    Writes that were still running get an unknown outcome. Reads that were still running are
    dropped.
    """
    known: list[ClientOperation] = []
    for item in operations:
        if item.invoked > position:
            break
        if item.returned is None or item.returned <= position:
            known.append(item)
        elif item.is_update:
            known.append(replace(item, outcome=OperationOutcome.UNKNOWN, returned=None, ended=None))
    return known


class _CounterexampleShrinker:
    """Shrinks the non-linearizable history of one key, within a fixed search budget."""

    def __init__(self, operations: Sequence[ClientOperation]) -> None:
        self._budget = SHRUNK_OPERATIONS_MAX
        self.operations = self._find_shortest_failing_prefix(operations)
        size = len(self.operations) + 1
        while len(self.operations) < size:
            size = len(self.operations)
            self._remove_unneeded_operations(
                {item.value for item in self.operations} - {INITIAL_VALUE},
                remove_operations_on_values,
            )
            reads = {item for item in self.operations if item.op is OperationKind.READ}
            self._remove_unneeded_operations(reads, _remove_operations)

    def _find_shortest_failing_prefix(
        self, operations: Sequence[ClientOperation]
    ) -> list[ClientOperation]:
        """Find the shortest non-linearizable prefix by binary search."""
        ends = sorted(item.returned for item in operations if item.returned is not None)
        low, high = 0, len(ends) - 1
        while low < high:
            middle = (low + high) // 2
            if self._is_counterexample(_truncate_history(operations, ends[middle])):
                high = middle
            else:
                low = middle + 1
        return _truncate_history(operations, ends[low])

    def _is_counterexample(self, operations: Sequence[ClientOperation]) -> bool:
        """Return True if the operations are not linearizable.

        Return False if the search budget is too small to decide.
        """
        self._budget -= len(operations)
        if self._budget < 0:
            return False
        try:
            return not is_linearizable(operations)
        except UncheckableHistoryError:
            return False

    def _remove_unneeded_operations[T](
        self,
        candidates: AbstractSet[T],
        without: Callable[[Sequence[ClientOperation], AbstractSet[T]], list[ClientOperation]],
    ) -> None:
        """Remove the ``candidates`` that are not needed to keep the history non-linearizable.

        The method tries to remove large groups of candidates first, and then ever smaller groups.

        Args:
            candidates: the parts of the history to try removing.
            without: called as ``without(operations, group)``. It returns ``operations``
                without the candidates in ``group``.
        """
        left = sorted(candidates, key=str)
        size = max(1, len(left) // 2)
        while size:
            for start in range(0, len(left), size):
                smaller = without(self.operations, frozenset(left[start : start + size]))
                if len(smaller) < len(self.operations) and self._is_counterexample(smaller):
                    self.operations = smaller
            size //= 2


def _remove_operations(
    operations: Sequence[ClientOperation], out: AbstractSet[ClientOperation]
) -> list[ClientOperation]:
    return [item for item in operations if item not in out]


def remove_operations_on_values(
    operations: Sequence[ClientOperation], out: AbstractSet[str]
) -> list[ClientOperation]:
    """Return a copy of the history in which the values in ``out`` do not occur.

    Operations that wrote or read such a value are removed. A compare-and-set that expected
    such a value becomes a plain write. Both changes only remove constraints, so a
    linearizable history stays linearizable.
    """
    return [
        replace(item, op=OperationKind.WRITE, expected=INITIAL_VALUE)
        if item.expected in out
        else item
        for item in operations
        if item.value not in out
    ]


def report_linearizability(operations: list[ClientOperation]) -> tuple[int, str]:
    """Check linearizability, and return the exit code and the message to print."""
    counterexample = find_linearizability_violation(operations)
    if not counterexample:
        keys = len(group_operations_by_key(operations))
        return EXIT_PASS, f"valid: {len(operations)} operations on {keys} keys"
    originals = {item.invoked: item for item in operations}
    lines = [
        originals[item.invoked].describe()
        + (RELAXED if item.op is not originals[item.invoked].op else "")
        for item in counterexample
    ]
    return EXIT_DIFFERENCE, "\n".join(
        [f"invalid: no order explains these {len(lines)} operations", *lines]
    )


if __name__ == "__main__":
    sys.exit(run_history_checker("linearizability", report_linearizability, sys.argv[1:]))
