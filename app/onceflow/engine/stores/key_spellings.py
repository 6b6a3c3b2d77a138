"""Checks that each key of a table has the same bytes in all records, and so one partition.

Where the *form* of a record key can be told, such as plain text or JSON with spaces, it is an
aspect of the table's rule. Otherwise, and for keys such as 1.5 and 1.50 that are equal within one
form, it takes the evidence that two partitions have used the key.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NamedTuple, cast
from zlib import crc32

from onceflow.decisions.key_sightings import KeySightings, SplitKey
from onceflow.engine.serde.schema_codec import get_schema_aware_codec
from onceflow.engine.stores.key_parts import FIELDS, TEXT, find_forms, split_key
from onceflow.engine.stores.partition_check import PartitionCheck
from onceflow.engine.stores.placement_rules import FORM
from onceflow.errors import OnceflowError
from onceflow.ids import Partition
from onceflow.limits import WATCHED_KEYS_MAX
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.schemas.registered_schema import get_schema_prefix
from onceflow.serialization.tables.key_equality import (
    KeyEncodingCount,
    count_equal_key_encodings,
    encode_canonical_key,
)

_WRAPPED: Final = frozenset({"wrapped"})


class KeyUse(NamedTuple):
    """A table key, the part of it that is the record's key, and that record key's bytes."""

    key: Any
    part: Any
    raw: bytes
    source: Partition


class SpellingCheck:
    """Compares the record keys of one table. It is also the table's `KeyWatch`."""

    def __init__(self, partitions: PartitionCheck) -> None:
        self._partitions = partitions
        self._table = partitions.table
        self._rules = partitions.rules
        self._diagnostics = partitions.context.diagnostics
        self._waiting: dict[bytes, KeyUse] = {}
        """The recent keys, until one appears whose form does not determine its bytes."""
        self._sightings: KeySightings | None = None
        self._has_new_keys = False

    @property
    def needs_every_key(self) -> bool:
        return self._sightings is not None

    def check(
        self, use: KeyUse, channel: Any, fail_if_alone: Callable[[str], None]
    ) -> dict[str, frozenset[str]]:
        """Return the choices that a key leaves for the rule, or refuse the key.

        ``fail_if_alone`` gets the cause first, and raises if only this record is at fault.
        """
        forms = self._find_forms(use, channel)
        if forms and self._rules.find_conflict(self._table, {FORM: forms}):
            cause = f"a record key of {use.source.topic} is serialized differently from the others"
            self._reject(cause, fail_if_alone)
            return {}
        if not self._partitions.is_grouped(use.source.topic):  # The sender watches those.
            is_determined = bool(forms) and forms != _WRAPPED
            has_equals = count_equal_key_encodings(use.part) is KeyEncodingCount.MANY
            if self._sightings is None and (has_equals or not is_determined):
                self._start_sightings()
            if not self._try_add(use):
                cause = f"a record of {use.source.topic} spells its key differently from another"
                self._reject(cause, fail_if_alone)
        return {FORM: forms} if forms else {}

    def _find_forms(self, use: KeyUse, channel: Any) -> frozenset[str]:
        _, part, raw, source = use
        if is_registered(channel):
            # A new schema id moves a key to another partition, unless the partitioner skips it.
            with_id = f"registry {(get_schema_prefix(raw) or b'').hex()}"
            is_skipped = self._partitions.may_skip_schema_id(raw, source.number)
            return frozenset({with_id, "registry"} if is_skipped else {with_id})
        return find_forms(part, raw) or (_WRAPPED if _is_wrapped(raw, part) else frozenset())

    def _reject(self, cause: str, fail_if_alone: Callable[[str], None]) -> None:
        kind = DiagnosticKind.KEY_FORMAT_MISMATCH
        if not self._diagnostics.is_silenced(kind, self._table):
            fail_if_alone(cause)
            meaning = f"{cause}, so equal keys of {self._table} are in different partitions"
            self._diagnostics.refuse(kind, table=self._table, meaning=meaning)

    def _start_sightings(self) -> None:
        name = f"table {self._table}"
        self._sightings = KeySightings(f"{name} {self._partitions.count}")
        self._rules.watches[name] = self
        for each in self._waiting.values():
            self._try_add(each)
        self._waiting.clear()

    def _try_add(self, use: KeyUse) -> bool:
        """Note the partition of a key; return False instead if another one has used the key."""
        if self._sightings is None:
            if len(self._waiting) >= WATCHED_KEYS_MAX:
                self._waiting.clear()
            self._waiting[use.raw] = use
            return True
        with suppress(TypeError, ValueError, OnceflowError):  # It needs a serializer of its own.
            text = encode_canonical_key(use.key, order=sorted)
            sighting = text, use.source.number, crc32(use.raw)
            if self._sightings.has_conflict(*sighting):
                return False
            self._sightings.add(*sighting)
            self._has_new_keys = True
        return True

    @property
    def has_keys(self) -> bool:
        return self._has_new_keys

    def collect(self) -> KeySightings:
        self._has_new_keys = False
        return cast("KeySightings", self._sightings)

    def report(self, split: SplitKey) -> None:
        first, second = sorted(split.partitions)
        self._diagnostics.report(
            DiagnosticKind.KEY_FORMAT_MISMATCH,
            table=self._table,
            meaning=f"records spell one key of {self._table} in several ways, so that it has "
            f"entries in the partitions {first} and {second}",
        )


def is_registered(channel: Any) -> bool:
    """Return whether the keys of a topic begin with a Schema Registry prefix."""
    return get_schema_aware_codec(channel.schema.key_serializer) is not None


def _is_wrapped(raw: bytes, part: Any) -> bool:
    """Return whether a record key is a JSON object or array of another shape than ``part``."""
    shape = split_key(part)[0]
    return (raw[:1] == b"{" and shape != FIELDS) or (raw[:1] == b"[" and shape == TEXT)
