"""Keeps the encoding of a deduplication's ids when a deployment reorders the fields of their class.

An id's JSON has the fields in the order of their class, and decides the id's key and partition. So
the first order of each set of field names is stored, and later deployments encode in that order.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from onceflow.engine.metadata import kinds

if TYPE_CHECKING:
    from onceflow.engine.metadata.store import MetadataStore


class IdFieldOrders:
    """The field orders of the ids in one deduplication table."""

    def __init__(self, table: str, metadata: MetadataStore) -> None:
        self._table = table
        self._metadata = metadata
        self._as_of: object = None
        self._orders: dict[tuple[str, ...], Sequence[str]] = {}
        self._added: list[list[str]] = []

    def get_order(self, names: tuple[str, ...]) -> Sequence[str]:
        """Return the field ``names`` in their stored order. A new set of names is stored."""
        if self._as_of is not self._metadata.snapshot:
            self._as_of = self._metadata.snapshot
            self._orders.clear()
        if names not in self._orders:
            self._orders[names] = self._find_or_store(names)
        return self._orders[names]

    def _find_or_store(self, names: tuple[str, ...]) -> Sequence[str]:
        stored = self._metadata.get(kinds.ID_FIELD_ORDERS, self._table) or []
        known = [each for each in stored if sorted(each) == sorted(names)]
        if known:
            return names if [*names] in known else known[0]
        if [*names] not in self._added:
            self._added.append([*names])
        added = [each for each in self._added if each not in stored]
        self._metadata.put(kinds.ID_FIELD_ORDERS, self._table, [*stored, *added])
        return names
