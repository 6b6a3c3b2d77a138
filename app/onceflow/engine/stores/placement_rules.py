"""What the workers of an application have learned about how each table's keys are placed.

A table's *rule* maps each of its keys to a partition. It has several *aspects*: the partitioner,
the form in which record keys are serialized, and where the record key is within table keys of each
shape. Every access leaves only the choices that explain it. While each aspect has a choice left,
one function explains all accesses, so no key was used in two partitions.

Every narrowing is a metadata record with a key of its own. Workers never overwrite each other's
records, and the rule is the intersection of all of them, in any order.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Final

from onceflow.decisions.key_sightings import KeyWatch
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords, MetadataStore
from onceflow.environment import env

type Choices = Mapping[str, frozenset[str]]
"""The choices for some aspects. A missing aspect allows every choice."""

PARTITIONER: Final = "partitioner"
FORM: Final = "form"

PROOF_KEYS: Final = 32
"""The number of right keys that no wrong program or partitioner has by chance."""

PROOF_OFFSET: Final = 1000
"""From this offset on, a topic that has had right keys counts as right, however few they were."""

_STRAY_MEMORY_S: Final = 3600.0
"""Wrong keys that are further apart than this do not add up."""

_RIGHT_PER_STRAY: Final = 4
"""A wrong partitioner misplaces at least half of the keys, so it stays well below this ratio."""


@dataclass(slots=True)
class TopicEvidence:
    """How the keys of one topic have fitted one table.

    Fields:
        stored: the number of right keys according to the metadata: 0, 1 or `PROOF_KEYS`.
        right: the first right keys in this process.
        strays: the wrong keys since the last long series of right ones.
        streak: the number of right keys since the last wrong one.
        stray_s: the monotonic time of the last wrong key.
    """

    stored: int = 0
    right: set[bytes] = field(default_factory=set[bytes])
    strays: set[bytes] = field(default_factory=set[bytes])
    streak: int = 0
    stray_s: float = 0.0

    @property
    def right_count(self) -> int:
        return max(self.stored, len(self.right))

    def is_exception(self, strays: set[bytes], right: set[bytes]) -> bool:
        """Count wrong keys, and return whether they are too few to be a fault of the program.

        ``right`` has further keys of the topic that fit, but have not been processed.
        """
        now_s = env.monotonic()
        if now_s - self.stray_s > _STRAY_MEMORY_S:
            self.strays.clear()
        self.stray_s = now_s
        self.strays |= strays
        self.streak = 0
        count = max(self.stored, len(self.right | right))
        return count > 0 and len(self.strays) <= max(1, count // _RIGHT_PER_STRAY)


class PlacementRules:
    """The rules and the evidence of all tables of an application.

    Attributes:
        version: Changes whenever a rule does.
        unconfirmed: This worker's narrowings that it has not read back; see `rule_check`.
        watches: Where a table enters itself to have its sightings compared; see `key_spellings`.
        rule_out_growth: Raises if added partitions may explain a misplaced record.
    """

    def __init__(
        self, store: MetadataStore, incarnation: str, watches: dict[str, KeyWatch]
    ) -> None:
        self.version = 0
        self.unconfirmed: dict[tuple[str, bytes], tuple[str, list[str]]] = {}
        self.watches = watches
        self.rule_out_growth: Callable[[], None] = lambda: None
        self._deleted: set[tuple[str, bytes]] = set()
        self._incarnation = incarnation
        self._store = store
        self._loaded = NO_METADATA
        self._rules = defaultdict[str, dict[str, frozenset[str]]](dict)
        self._evidence = defaultdict[tuple[str, str], TopicEvidence](TopicEvidence)

    def load(self) -> None:
        """Add what other workers and earlier runs have stored."""
        snapshot = self._store.snapshot
        if snapshot is not self._loaded:
            self._loaded = snapshot
            self.merge(snapshot)

    def merge(self, snapshot: MetadataRecords) -> None:
        for key, (aspect, choices) in snapshot.scan(kinds.KEY_RULE).items():
            if key not in self._deleted:
                self._intersect(key[0], aspect, frozenset(choices))
            self.unconfirmed.pop(key, None)
        for table, entry in snapshot.scan(kinds.RIGHT_KEYS):
            count, _, topic = entry.decode().partition(" ")
            evidence = self._evidence[table, topic]
            evidence.stored = max(evidence.stored, int(count))

    def get_rule(self, table: str) -> Choices:
        return self._rules[table]

    def get_evidence(self, table: str, topic: str) -> TopicEvidence:
        return self._evidence[table, topic]

    def has_had_right_key(self, topic: str) -> bool:
        """Return whether a record of ``topic`` has had the right key for any table."""
        return any(each.right_count for (_, name), each in self._evidence.items() if name == topic)

    def is_proven(self, table: str) -> bool:
        """Return whether so many keys fit the table's rule that chance cannot have chosen it."""
        counts = (each.stored for (name, _), each in self._evidence.items() if name == table)
        return PROOF_KEYS in counts

    def find_conflict(self, table: str, choices: Choices) -> str | None:
        """Return an aspect for which the table's rule has none of ``choices``."""
        rule = self._rules[table]
        for aspect, allowed in choices.items():
            if allowed.isdisjoint(rule.get(aspect, allowed)):
                return aspect
        return None

    def narrow(self, table: str, choices: Choices) -> None:
        """Remove all other choices from the table's rule, and store that with the next commit."""
        for aspect, allowed in choices.items():
            if self._intersect(table, aspect, allowed):
                value = aspect, sorted(self._rules[table][aspect])
                key = table, sha256(repr((self._incarnation, value)).encode()).digest()[:8]
                self._store.put(kinds.KEY_RULE, key, value)
                self.unconfirmed[key] = value

    def forget_partitioner(self, table: str) -> None:
        """Allow every partitioner again, and delete the stored choices with the next commit."""
        for key, (aspect, _) in self._store.scan(kinds.KEY_RULE).items():
            if key[0] == table and aspect.startswith(PARTITIONER):
                self._rules[table].pop(aspect, None)
                self._deleted.add(key)
                self._store.put(kinds.KEY_RULE, key, None)
        self.version += 1

    def _intersect(self, table: str, aspect: str, allowed: frozenset[str]) -> bool:
        rule = self._rules[table]
        known = rule.get(aspect)
        if known is not None and known <= allowed:
            return False
        rule[aspect] = allowed if known is None else known & allowed
        self.version += 1
        return True

    def get_topic_partitioners(self, table: str, topic: str) -> frozenset[str] | None:
        """Return the partitioners that explain the right keys of one topic; None without any."""
        return self._rules[table].get(f"{PARTITIONER} of {topic}")

    def add_right_key(self, table: str, topic: str, key: bytes, fitting: frozenset[str]) -> None:
        """Count a key that has passed, and that the partitioners ``fitting`` put where it is."""
        self.narrow(table, {PARTITIONER: fitting, f"{PARTITIONER} of {topic}": fitting})
        evidence = self._evidence[table, topic]
        evidence.streak += 1
        if evidence.streak >= PROOF_KEYS:
            evidence.strays.clear()
        if evidence.stored < PROOF_KEYS:
            evidence.right.add(key)
            count = len(evidence.right)
            if count > evidence.stored and count in (1, PROOF_KEYS):
                evidence.stored = count
                entry = f"{count} {topic}".encode()
                self._store.put(kinds.RIGHT_KEYS, (table, entry), value=True)
