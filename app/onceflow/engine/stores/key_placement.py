"""Refuses a table key that does not belong to the key of the current record.

An agent sees only the table partition of its record, so any other key could have a second entry in
another partition. A key belongs to a record if it is the record's key, or contains it (`key_parts`)
in the same way as the table's other keys (`placement_rules`), and if the record is in the partition
of its key (`partition_check`). In a list or batch, the key of any record counts. A callback has the
record key of its entry.

A partition indexes a key in its cache only after the key has passed. Later accesses cost nothing,
and are right whichever record makes them, because the entry is in its only partition.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol
from weakref import ref

from faust.exceptions import KeyDecodeError

from onceflow.engine.clients.topic_creation import ROWS_SUFFIX
from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.context.worker_context import get_context
from onceflow.engine.execution.detached_event import DetachedEvent
from onceflow.engine.execution.record_event import RecordEvent, get_current_ref, is_part_of_batch
from onceflow.engine.execution.stream_reader import InFlightBatch
from onceflow.engine.stores.key_parts import (
    DELIMITERS,
    TEXT,
    WHOLE,
    KeyPart,
    PartialKey,
    RecordKeys,
    find_forms,
    iter_equivalents,
    list_partial_keys,
    split_key,
    to_text,
)
from onceflow.engine.stores.key_sources import has_several_key_sources
from onceflow.engine.stores.key_spellings import KeyUse, SpellingCheck, is_registered
from onceflow.engine.stores.partition_check import PartitionCheck, Partitioner, find_partitioners
from onceflow.engine.stores.placement_rules import (
    FORM,
    PARTITIONER,
    PROOF_KEYS,
    PROOF_OFFSET,
    PlacementRules,
    TopicEvidence,
)
from onceflow.errors import DeserializationError, OnceflowError
from onceflow.ids import Partition
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.schemas.registered_schema import get_schema_prefix
from onceflow.serialization.tables.key_prefixes import KeyPrefix

if TYPE_CHECKING:
    from onceflow.columns.record_batch import RecordBatch


PREFIX_REMEDY: Final = (
    "begin the prefix and all keys of the table with the record's key, as in prefix=(key,), or in "
    "prefix=f'{key}:' with a delimiter that no record key contains"
)


class KeyedState(Protocol):
    """A table or an aggregate."""

    @property
    def name(self) -> str: ...
    @property
    def app(self) -> Any: ...
    @property
    def partition_count(self) -> int: ...
    @property
    def is_replicated(self) -> bool: ...
    @property
    def is_internal(self) -> bool: ...
    @property
    def per_partition(self) -> bool: ...
    @property
    def follower(self) -> str | None: ...
    @property
    def materialized_topics(self) -> frozenset[str]: ...


class _CallbackSource(Protocol):
    """The table whose entry has a callback, or is the left side of a join's result."""

    @property
    def name(self) -> str: ...
    @property
    def materialized_topics(self) -> frozenset[str]: ...
    @property
    def placement(self) -> KeyPlacement | None: ...


class JoinedTopics(dict[str, _CallbackSource]):
    """Maps the result topic of each table-table join to its left table.

    A result has the key and the partition of its left entry, but not the bytes of a record key.
    """


def is_any_key_intended(state: KeyedState) -> bool:
    """Return whether each partition of a table or aggregate is meant to have its own entries."""
    kind = DiagnosticKind.TABLE_KEY_SPLIT
    kind = DiagnosticKind.GLOBAL_TABLE_CONFLICT if state.is_replicated else kind
    is_silenced = get_context(state.app).diagnostics.is_silenced(kind, state.name)
    return is_silenced or state.per_partition or state.is_internal


def create_key_placement(state: KeyedState) -> KeyPlacement | None:
    """Return the check for a table or aggregate; None if it accepts any key."""
    return None if is_any_key_intended(state) or state.partition_count == 1 else KeyPlacement(state)


class _Shortcut(NamedTuple):
    """How to recognize the right keys of one topic and key class, once they teach nothing new.

    Fields:
        template: turns the text of a table key into the record key.
        position: the record key's position in a tuple; None for the whole key.
        find_delimiter: finds a delimiter that the rule has selectors for.
    """

    template: bytes
    position: int | None
    find_delimiter: Callable[[bytes], object]
    place: Partitioner


class _KnownPlaces:
    """Stands for the partitioner of a topic that has had too few keys to settle on one.

    It knows only the keys that have passed. After a stray, every right key counts as evidence.
    """

    def __init__(self, evidence: TopicEvidence) -> None:
        self._evidence = evidence
        self._numbers: dict[bytes, int] = {}

    def add(self, raw: bytes, number: int) -> None:
        if len(self._numbers) < PROOF_KEYS:
            self._numbers[raw] = number

    def __call__(self, raw: bytes, _count: int, /) -> int:
        return -1 if self._evidence.strays else self._numbers.get(raw, -1)


class KeyPlacement:
    """Checks the keys of one table that has several partitions."""

    def __init__(self, table: KeyedState) -> None:
        self._table = table
        self._name = table.name
        self._count = table.partition_count
        self._context = get_context(table.app)
        self._diagnostics = self._context.diagnostics
        self._rules = get_component_registry(table.app)[PlacementRules]
        self._joined = get_component_registry(table.app)[JoinedTopics]
        self._partitions = PartitionCheck(table.name, self._count, self._context, self._rules)
        self._spellings = SpellingCheck(self._partitions)
        self._shortcuts: dict[tuple[str, object], _Shortcut] = {}
        self._version = -1
        self._list_batches: Sequence[InFlightBatch] = ()
        self._list_keys = RecordKeys([], int)
        self._list_record: object = None
        self._scanner: ref[RecordEvent] | None = None

    def check(self, key: Any, *, is_write: bool) -> bool:
        """Refuse a key that the current record must not use. Return whether the key has passed.

        The result is False if there was nothing to check it against.

        Raises:
            DeserializationError: the record's key is missing or wrong, unlike that of others.
            ConfigError: the program does not keep each key in one partition.
        """
        reference = get_current_ref(None)
        record: Any = reference and reference()
        if not isinstance(record, RecordEvent) or (is_write and not record.live):
            return False  # Only the engine can write for a record that has finished.
        run, cls = record.batch.run, key.__class__
        shortcut = self._shortcuts.get((run.topic, len(key) if cls is tuple else cls))
        if shortcut is not None and self._version == self._rules.version:
            template, position, find_delimiter, place = shortcut
            part = key if position is None else key[position]
            cls = part.__class__
            text = part if cls is bytes else b"%d" % part if cls is int else None
            text = part.encode(errors="surrogatepass") if cls is str else text
            if text is not None and not find_delimiter(text):
                raw = template % text
                if place(raw, self._count) == run.number and (
                    raw == run.keys[record.index]
                    or (reference is self._list_record and raw in self._list_keys.present)
                ):
                    return True
        return self._check_slowly(key, record, is_write=is_write)

    def _check_slowly(self, key: Any, record: RecordEvent, *, is_write: bool) -> bool:
        table, topic = self._table, record.batch.run.topic
        entry = record.batch.get_callback_entry()
        if entry is None and not self._is_checked_input(record):
            return False
        self.load_rules()
        shape, parts = split_key(key)
        if table.materialized_topics:
            parts = [KeyPart(key, [WHOLE])]  # The followed topic is partitioned by whole keys.
        try_entry = partial(self._try_callback, shape, parts, record.batch.number)
        if entry is not None:
            subject = f"{entry[0].callback} of {entry[0].name}"
            return try_entry(*entry) or self._refuse_key(key, record, subject, is_write=is_write)
        keys = self._get_record_keys(record)
        if (left := self._joined.get(topic)) is not None:
            entry_keys = keys.iter_decoded(first=[part.value for part in parts])
            is_right = any(try_entry(left, each) for each in entry_keys)
            subject = f"a record of {topic}"
            return is_right or self._refuse_key(key, record, subject, is_write=is_write)
        found = _match(parts, keys.find_verbatim) or _match(parts, keys.find_decoded)
        if not found:
            return self._reject_foreign_key(key, record, keys, is_write=is_write)
        allowed = self._rules.get_rule(self._name).get(shape)
        fitting = [each for each in found if allowed is None or allowed & {*each[1].selectors}]
        if not fitting:
            return self._reject_other_position(key, record, found[0][0], is_write=is_write)
        raw, (part, _) = fitting[0]
        choices = {shape: _join_selectors(each for _, each in fitting)}
        source = record.batch.partition
        placed = self._partitions.find_choices(raw, source, record.batch.run.keys)
        fail_if_alone = partial(self._fail_if_alone, key, *_locate(record))
        use = KeyUse(key.prefix if key.__class__ is PartialKey else key, part, raw, source)
        choices |= self._spellings.check(use, record.channel, fail_if_alone)
        self._rules.narrow(self._name, choices)
        self._rules.add_right_key(self._name, self._partitions.name_source(topic), raw, placed)
        self._add_shortcut(key, shape, source, part, raw)
        return True

    def _is_checked_input(self, record: RecordEvent) -> bool:
        channel, topic = record.channel, record.batch.run.topic
        counts = self._context.topology.partition_counts
        return (
            not (channel.is_read and channel.cursor.owner == self._table.follower)
            and not (topic.endswith(ROWS_SUFFIX) and topic in self._context.own_topics)
            and counts.get(topic) == self._count  # Otherwise, the counts are the mistake.
        )

    def load_rules(self) -> None:
        """Take over what other workers have learned, and refuse if that contradicts this one."""
        self._rules.load()
        if self._version == self._rules.version:
            return
        self._version = self._rules.version
        self._shortcuts.clear()
        for aspect, choices in self._rules.get_rule(self._name).items():
            if not choices:
                self._report_disagreement(aspect)

    def _report_disagreement(self, aspect: str) -> None:
        kind, what = DiagnosticKind.TABLE_KEY_SPLIT, "the record key at different positions"
        if aspect == FORM:
            kind, what = DiagnosticKind.KEY_FORMAT_MISMATCH, "record keys in different formats"
        elif aspect.startswith(PARTITIONER):
            kind, what = DiagnosticKind.PARTITIONERS_DIFFER, "different partitioners"
        self._diagnostics.report(
            kind,
            table=self._name,
            meaning=f"workers have used {self._name} with {what}, so a key can have entries in "
            "several partitions",
        )

    def _get_record_keys(self, record: RecordEvent) -> RecordKeys:
        key_of = record.channel.key_of
        if record.__class__ is not RecordEvent or not is_part_of_batch(record):
            run, index = record.batch.run, record.index
            return RecordKeys([run.keys[index]], lambda _: key_of(run, index))
        self._list_record = get_current_ref(None)
        batches = record.list_batches or [record.batch]
        if batches != self._list_batches:
            places = [(each.run, index) for each in batches for index in range(len(each.run))]
            raw = [key for each in batches for key in each.run.keys]
            self._list_batches = batches
            self._list_keys = RecordKeys(raw, lambda index: key_of(*places[index]))
        return self._list_keys

    def _add_shortcut(self, key: Any, shape: str, source: Partition, part: Any, raw: bytes) -> None:
        self.load_rules()
        if self._spellings.needs_every_key:
            self._shortcuts.clear()
            return
        topic = source.topic
        place = self._partitions.find_settled_partitioner(topic)
        template = {to_text(part): b"%b", b'"%b"' % to_text(part): b'"%b"'}.get(raw)
        selectors = self._rules.get_rule(self._name)[shape]
        if template is None:
            return
        if topic in self._table.materialized_topics:
            return  # The table's own agent must not pass for a lookup.
        if shape == TEXT and part is key:
            place = place or self._add_known_place(key.__class__, raw, source)
            delimiters = "".join({each[-1] for each in selectors}.intersection(DELIMITERS))
            pattern = re.compile(b"[%b]" % re.escape(delimiters).encode() if delimiters else b"$.")
            self._shortcuts[topic, key.__class__] = _Shortcut(template, None, pattern.search, place)
        elif place and key.__class__ is tuple and len(selectors) == 1:
            [selector] = selectors
            if selector.startswith(".") and selector[1:].isdigit():
                shortcut = _Shortcut(template, int(selector[1:]), re.compile(b"$.").search, place)
                self._shortcuts[topic, len(key)] = shortcut

    def _add_known_place(self, cls: type, raw: bytes, source: Partition) -> _KnownPlaces:
        shortcut = self._shortcuts.get((source.topic, cls))
        places = shortcut and shortcut.place
        if not isinstance(places, _KnownPlaces):
            places = _KnownPlaces(self._partitions.get_evidence(source.topic))
        places.add(raw, source.number)
        return places

    # -- callbacks --

    def _try_callback(
        self, shape: str, parts: list[KeyPart], number: int, source: _CallbackSource, entry_key: Any
    ) -> bool:
        """Narrow the rule for an access by the callback of an entry; return whether it is right."""
        if source.placement is None:
            return self._try_by_hash(shape, parts, number)
        rule = self._rules.get_rule(source.name)
        entry_shape, candidates = split_key(entry_key)
        if source.materialized_topics:
            candidates = [KeyPart(entry_key, [WHOLE])]
        owners = [
            value
            for each in candidates
            if not rule.get(entry_shape, {*each.selectors}).isdisjoint(each.selectors)
            for value in iter_equivalents(each.value)
        ]
        texts = {*map(to_text, owners)}
        found = [each for each in parts if to_text(each.value) in texts or each.value in owners]
        return self._try_narrow(self._get_placing(source) | {shape: _join_selectors(found)})

    def _get_placing(self, source: _CallbackSource) -> dict[str, frozenset[str]]:
        """Return the choices of another table that decide on the partition of a record key."""
        rule = self._rules.get_rule(source.name)
        return {aspect: rule[aspect] for aspect in (FORM, PARTITIONER) if aspect in rule}

    def _try_by_hash(self, shape: str, parts: Iterable[KeyPart], number: int) -> bool:
        """Accept a key from a callback that has no record key, if it hashes to the partition."""
        is_quoted = "plain" not in self._rules.get_rule(self._name).get(FORM, {"plain"})
        selectors = set[str]()
        partitioners = set[str]()
        for part in parts:  # Any part may fit by chance, so all of them stay possible.
            raw = to_text(part.value)
            raw = b'"%b"' % raw if is_quoted and "json" not in find_forms(part.value, raw) else raw
            fitting = find_partitioners(raw, number, self._count)
            choices = {shape: frozenset(part.selectors), PARTITIONER: fitting}
            if self._rules.find_conflict(self._name, choices) is None:
                selectors.update(part.selectors)
                partitioners.update(fitting)
        return self._try_narrow({shape: frozenset(selectors), PARTITIONER: frozenset(partitioners)})

    def _try_narrow(self, choices: dict[str, frozenset[str]]) -> bool:
        is_possible = self._rules.find_conflict(self._name, choices) is None
        if is_possible:
            self._rules.narrow(self._name, choices)
        return is_possible

    # -- refusals --

    def _reject_foreign_key(
        self, key: Any, record: RecordEvent, keys: RecordKeys, *, is_write: bool
    ) -> bool:
        if self._is_intended(record, is_write=is_write):
            return False
        run = record.batch.run
        source = self._partitions.name_source(run.topic)
        subject = f"a record of {run.topic}"
        if None in keys.raw:
            if any(run.keys) or self._rules.has_had_right_key(source):
                raise self._build_record_error(key, f"{subject} has no key")
            subject += " that has no key"
        elif self._is_established(record):
            self._fail_if_alone(key, *_locate(record), f"{subject} has another key")
        return self._refuse_key(key, record, subject, is_write=is_write)

    def _reject_other_position(
        self, key: Any, record: RecordEvent, raw: bytes, *, is_write: bool
    ) -> bool:
        if self._is_intended(record, is_write=is_write):
            return False
        subject = f"a record of {record.batch.run.topic}"
        selectors = self._rules.get_rule(self._name).get(split_key(key)[0], ())
        if any(each[0] in "<>" and ord(each[-1]) in raw for each in selectors):
            raise self._build_record_error(
                key,
                f"the key of {subject} contains the delimiter",
                "If record keys can contain it, use tuples as the table's keys.",
            )
        if self._is_established(record):
            self._fail_if_alone(key, *_locate(record), f"{subject} has another key")
        if key.__class__ is PartialKey:
            return False  # `check_scan` names the remedy.
        self._diagnostics.refuse(
            self._choose_kind(),
            table=self._name,
            key=f"{key!r:.200}",
            meaning=f"{subject} uses a key of {self._name} that has the record key at another "
            "position than the table's other keys, so records with different keys can use one "
            "entry in different partitions",
            action="keep the record key at one position, as in a tuple that begins with it, or use "
            "a separate table for each kind of key. After a change of the keys, compute the "
            "state again; see 'onceflow docs repartitioning#deploy-a-correction'",
        )
        return False

    def _refuse_key(self, key: Any, record: RecordEvent, subject: str, *, is_write: bool) -> bool:
        if key.__class__ is not PartialKey and not self._is_intended(record, is_write=is_write):
            self._diagnostics.refuse(
                self._choose_kind(),
                table=self._name,
                key=f"{key!r:.200}",
                meaning=f"{subject} uses a key of {self._name} that does not belong to the record "
                f"key. The table has {self._count} partitions, and each has entries of its own",
            )
        return False

    def _is_established(self, record: RecordEvent) -> bool:
        """Return whether the code has been right for too long to be the cause of a wrong key."""
        run = record.batch.run
        stored = self._partitions.get_evidence(run.topic).stored
        needed = 1 if run.offsets[record.index] >= PROOF_OFFSET else PROOF_KEYS
        return stored >= needed and not has_several_key_sources()

    def _fail_if_alone(self, key: Any, source: Partition, offset: int, cause: str) -> None:
        """Fail a record with a wrong key, unless its topic has too many of them."""
        stray = b"%d %d" % (source.number, offset)
        if self._partitions.get_evidence(source.topic).is_exception({stray}, set()):
            self._shortcuts.clear()
            raise self._build_record_error(key, cause)

    def _build_record_error(
        self,
        key: Any,
        cause: str,
        remedy: str = "Send the record again with the key that the entry belongs to.",
    ) -> DeserializationError:
        return DeserializationError(
            f"Table {self._name}: {cause}, so the entry {key!r:.80} may be in another partition. "
            f"The table was not used. {remedy}"
        )

    def _choose_kind(self) -> DiagnosticKind:
        if self._table.is_replicated:
            return DiagnosticKind.GLOBAL_TABLE_CONFLICT
        if self._table.materialized_topics:
            return DiagnosticKind.TABLE_KEY_ELSEWHERE
        return DiagnosticKind.TABLE_KEY_SPLIT

    def _is_intended(self, record: RecordEvent, *, is_write: bool) -> bool:
        """Return whether the program allows the access: as a lookup, or as part of a scan."""
        if self._scanner is not None and self._scanner() is record:
            return True
        kind = DiagnosticKind.TABLE_KEY_ELSEWHERE
        return not is_write and self._diagnostics.is_silenced(kind, self._name)

    def check_prefix(self, prefix: KeyPrefix) -> bool:
        """Return whether every key with a prefix belongs to the current record.

        The table's rule is narrowed so that this also holds for the keys that are written later.
        """
        reference = get_current_ref(None)
        record: Any = reference and reference()
        table = self._table
        if isinstance(record, DetachedEvent) and not (
            table.is_replicated or table.materialized_topics
        ):
            record.reject(f"scans the table {self._name}")  # Only an ordinary record can.
        if (
            not isinstance(record, RecordEvent)
            or table.materialized_topics  # The followed topic is partitioned by whole keys.
            or self._diagnostics.is_silenced(DiagnosticKind.TABLE_ROWS_ELSEWHERE, self._name)
        ):
            return False
        self.load_rules()
        keys = list_partial_keys(prefix, self._rules.get_rule(self._name))
        return all(each.parts and self._check_slowly(each, record, is_write=False) for each in keys)

    def check_scan(self, scanned: str, prefix: KeyPrefix | None = None) -> None:
        """Refuse an iteration over one partition of the table, or of its key index ``scanned``."""
        kind = DiagnosticKind.TABLE_ROWS_ELSEWHERE
        if not self._diagnostics.is_silenced(kind, scanned):
            has_remedy = prefix is not None and not self._table.materialized_topics
            self._diagnostics.refuse(
                kind,
                table=self._name,
                meaning=f"the code uses {describe_scan(self._name, prefix)}, but sees only one of "
                f"its {self._count} partitions",
                action=f"{PREFIX_REMEDY}, or use a table with one partition. "
                "See 'onceflow docs keys#scan-by-prefix'"
                if has_remedy
                else None,
            )
        reference = get_current_ref(None)
        record = reference and reference()
        self._scanner = ref(record) if isinstance(record, RecordEvent) else None

    # -- followed topics --

    def check_changes(
        self, batch: RecordBatch, channel: Any, decode: Callable[[bytes], Any]
    ) -> None:
        """Check a batch of the topic that the table follows."""
        if (left := self._joined.get(batch.topic)) is not None:
            self._rules.narrow(self._name, self._get_placing(left))
            self.load_rules()
            return
        source = Partition(batch.topic, batch.partition)
        self._partitions.check_all(batch.keys, source, batch.blame)
        indexes = {raw: index for index, raw in enumerate(batch.keys) if raw is not None}
        if is_registered(channel):  # The schema determines the bytes.
            indexes = dict({get_schema_prefix(each[0]): each for each in indexes.items()}.values())
        for raw, index in indexes.items():
            try:
                key = decode(raw)
            except KeyDecodeError, OnceflowError:  # The write reports it.
                continue
            fail_if_alone = partial(self._fail_if_alone, key, source, batch.offsets[index])
            try:
                use = KeyUse(key, key, raw, source)
                self._rules.narrow(self._name, self._spellings.check(use, channel, fail_if_alone))
            except DeserializationError as error:
                raise batch.blame(index, "key", str(error).removesuffix(".")) from None
            if key.__class__ in (str, bytes, int) and not self._spellings.needs_every_key:
                return  # The decoder reads each of these from one form.


def describe_scan(table: str, prefix: KeyPrefix | None) -> str:
    whole = f"all entries of {table}"
    return whole if prefix is None else f"{whole} with the prefix {prefix!r:.80}"


def _locate(record: RecordEvent) -> tuple[Partition, int]:
    return record.batch.partition, record.batch.run.offsets[record.index]


def _match(
    parts: Iterable[KeyPart], find: Callable[[Any], bytes | None]
) -> list[tuple[bytes, KeyPart]]:
    """Return the parts that are the key of a record, each with that key."""
    return [(raw, each) for each in parts if (raw := find(each.value)) is not None]


def _join_selectors(parts: Iterable[KeyPart]) -> frozenset[str]:
    return frozenset(name for each in parts for name in each.selectors)
