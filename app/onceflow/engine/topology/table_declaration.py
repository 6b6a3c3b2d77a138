"""What the dataflow graph knows about a table or aggregate."""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Any, Protocol


class TableDeclaration(Protocol):
    """The part of `StateSource` that needs no state store. `StoredTable` explains the members."""

    @property
    def name(self) -> str: ...

    @property
    def partition_count(self) -> int: ...

    @property
    def follows_clock(self) -> bool: ...

    @property
    def late(self) -> str | None: ...

    @property
    def fed_by(self) -> frozenset[str] | None: ...

    @property
    def pairs_topics(self) -> frozenset[str]: ...

    @property
    def materialized_topics(self) -> frozenset[str]: ...

    @property
    def changelog_topic_name(self) -> str: ...

    @property
    def callback_delay_ms(self) -> int: ...

    def closes_windows(self) -> bool: ...


class AggregateDeclaration(TableDeclaration, Protocol):
    """An aggregate, which sends its results itself instead of calling a callback."""

    @property
    def can_have_late_records(self) -> bool: ...

    @property
    def outputs(self) -> Mapping[Any, Any]: ...

    def sends_results_to(self, topics: Container[str]) -> bool: ...
