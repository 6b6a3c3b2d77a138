"""Decides how long ``deduplicate()`` keeps ids, and which records it can therefore check.

The grace period of a deduplication is extended to cover the windows behind it. A record that lags
further is late. So is one whose id may have been deleted under an earlier, shorter grace period.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import NamedTuple

from onceflow.decisions.dataflow import CALLBACK, Access, Dataflow


class IdRetention(NamedTuple):
    """The grace periods of the ids in one partition of a deduplication. This is a stored format.

    Fields:
        current_ms: The grace period of new ids.
        former_ms: The shortest grace period of the ids up to the event time ``until_ms``.
    """

    current_ms: int
    former_ms: int = 0
    until_ms: int = -1

    def change_to(self, grace_ms: int, now_ms: int, within_ms: int) -> IdRetention:
        """Return the retention after the grace period has become ``grace_ms`` at ``now_ms``."""
        if grace_ms == self.current_ms:
            return self
        # Only a record that is not late anyway can depend on the former ids.
        has_former = self.until_ms >= 0 and now_ms - grace_ms < self.until_ms + within_ms
        former_ms = min(self.former_ms, self.current_ms) if has_former else self.current_ms
        return IdRetention(grace_ms, former_ms, max(now_ms, self.until_ms))

    def get_grace_ms(self, at_ms: int, within_ms: int) -> int:
        """Return how far a record with the timestamp ``at_ms`` may lag, and still be checked."""
        if self.until_ms < 0 or at_ms >= self.until_ms + within_ms:
            return self.current_ms
        return min(self.former_ms, self.current_ms)


def find_reached_tables(
    flow: Dataflow, table: str, outputs: Iterable[str], closing: Container[str]
) -> set[str]:
    """Return the tables that a record can reach once the deduplication ``table`` has passed it.

    Args:
        flow: The application's graph.
        table: The table of the ids. The agents that use it get the records.
        outputs: The internal topics that get the records too.
        closing: The tables whose windows close. The search ends there, because a record that is too
            old for such a table causes no result.
    """
    first = flow.get_processors(Access.USES, table)
    topics = {*outputs}
    tables: set[str] = set()

    def has_record(processor: str) -> bool:
        if processor.startswith(CALLBACK):
            name = processor.removeprefix(CALLBACK)
            return name in tables and name not in closing
        return processor in first or not topics.isdisjoint(flow.get_inputs(processor))

    def is_reached(access: Access, target: str) -> bool:
        return any(map(has_record, flow.get_possible_processors(access, target)))

    size = -1
    while size < (size := len(topics) + len(tables)):
        topics |= {each for each in flow.topics if is_reached(Access.SENDS, each)}
        topics |= {each for each, sources in flow.origins.items() if sources & topics}
        for name, facts in flow.tables.items():
            if topics & facts.fed_by if facts.fed_by else is_reached(Access.USES, name):
                tables.add(name)
                topics |= set[str]() if name in closing else facts.results
    return tables - {table}
