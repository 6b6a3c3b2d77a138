"""Finds the partition of each imported entry: the one that receives the records for its key.

That depends on producers which the application knows nothing about, and an entry in another
partition would look like a missing one. So the partitioner and the spelling of keys are never
assumed. They come from ``group_by``, from the newest records, or from the user.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, cast

from onceflow.decisions.dataflow import AGENT, CALLBACK, Access, find_transitive_closure
from onceflow.engine.adapter.joins import find_declared_topic
from onceflow.engine.adapter.repartition import build_key_function
from onceflow.engine.clients.topic_creation import (
    BY_ID_SUFFIX,
    DEDUPLICATED_SUFFIX,
    REPARTITION_SUFFIX,
)
from onceflow.engine.intake.schema_prefetch import find_missing_schemas
from onceflow.engine.runtime.runtime import EngineRuntime
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.topology.agent_inspection import get_topic_names
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import open_reader_pool, read_to_end
from onceflow.kafka.partitioner import PARTITIONERS
from onceflow.kafka.records import RecordRun
from onceflow.operate.state_import.key_comparison import (
    KeyAgreement,
    KeyComparison,
    iter_fields,
    spell_key,
)
from onceflow.operate.stopped_app.state import StoppedAppState
from onceflow.serialization.tables.key_equality import encode_canonical_key, encode_key_json
from onceflow.state.window_key_codec import to_record_key

NO_TOPIC: Final = "none"
_SAMPLED_OFFSETS: Final = 500
"""How many offsets are read at the end of each partition."""

_FIELDS_MAX: Final = 200
"""How many fields of the records are compared with the imported keys."""

_ODDS_MIN: Final = 1000
"""A partitioner is recognized if another would fit the sample at most once in so many cases."""

_SEE: Final = "See 'onceflow docs state-import#partitions'."


@dataclass(frozen=True, slots=True)
class PlacementOptions:
    """What the user has said about the input.

    Attributes:
        record_key: Returns the record key for a table key.
        is_confirmed: Whether the user vouches for keys that the records do not bear out.
    """

    topic: str | None = None
    partitioner: str | None = None
    record_key: Callable[[Any], Any] | None = None
    is_confirmed: bool = False


class TableInput(NamedTuple):
    """A topic whose partitions select those of a table. ``channel`` has the codecs of its keys.

    Behind ``group_by``, ``origins`` are the topics before it, and ``load_key`` evaluates its key.
    """

    name: str
    channel: Any
    origins: Sequence[TableInput] = ()
    load_key: Callable[[], Any] | None = None

    @property
    def is_grouped(self) -> bool:
        return self.load_key is not None

    @property
    def key_type(self) -> Any:
        declared = self.channel.schema.key_type
        return Any if self.is_grouped and declared is not None else declared


def find_table_inputs(
    runtime: EngineRuntime, table: StoredTable, topic: str | None, read: Iterable[str]
) -> list[TableInput]:
    """Return the inputs of the code that uses a table, or the ``topic`` that the user chose."""
    agents = cast("Mapping[str, Any]", runtime.app.agents)
    if topic == NO_TOPIC and table.is_global:
        return []
    if topic is None and not table.is_global:
        users = {
            CALLBACK + each.name: runtime.graph.flow.get_processors(Access.USES, each.name)
            for each in runtime.state_registry.list_state_sources()
        }
        names = find_transitive_closure({CALLBACK + table.name}, users)
        found = [_list_inputs(runtime, e) for name, e in agents.items() if AGENT + name in names]
        if found and all(found):
            return [*{each.name: each for inputs in found for each in inputs}.values()]
    known = {name: _describe_topic(runtime, name) for name in read if name == topic}
    known |= {each.name: each for agent in agents.values() for each in _list_inputs(runtime, agent)}
    if topic is not None and topic in known:
        return [known[topic]]
    unwritten = f", or --topic {NO_TOPIC} if agents only read it" if table.is_global else ""
    raise ConfigError(
        f"It is unknown which topic's records write {table.name}. Nothing was changed. Add --topic "
        f"with one of {', '.join(sorted(read))}{unwritten}. {_SEE}"
    )


def _list_inputs(runtime: EngineRuntime, agent: Any) -> list[TableInput]:
    """Return the topics that reach the body of an agent; none if its code does not show them."""
    if runtime.graph.may_repartition(agent.name):
        grouped, code = [*runtime.graph.predict_group_by_topics(agent)], agent.referenced_objects
        is_known = len(grouped) == 1 and not (code.has_unknown_groups or code.may_feed_others)
        if not is_known:
            return []
        origins = _list_origins(runtime, agent)
        return [TableInput(grouped[0], agent.input, origins, code.grouping_arguments[-1])]
    return [_describe_topic(runtime, each) for each in get_topic_names(agent.input)]


def _describe_topic(runtime: EngineRuntime, name: str) -> TableInput:
    graph = runtime.graph
    # Deduplication returns each record to the partition that it came from.
    while name.endswith(DEDUPLICATED_SUFFIX) and name in graph.origins:
        name = min(graph.origins[name])
        if name.endswith(BY_ID_SUFFIX):
            name = min(graph.origins[name])
    channel = find_declared_topic(runtime.app, name)
    writers = [each for each in graph.groupings if name.endswith(each + REPARTITION_SUFFIX)]
    if not writers:
        return TableInput(name, channel)
    writer = max(writers, key=len)
    origins = _list_origins(runtime, cast("Any", runtime.app).agents[writer])
    return TableInput(name, channel, origins, lambda: graph.groupings[writer][0])


def _list_origins(runtime: EngineRuntime, agent: Any) -> list[TableInput]:
    topics = [_describe_topic(runtime, each) for each in get_topic_names(agent.input)]
    return [origin for each in topics for origin in each.origins or [each]]


class _Sighting(NamedTuple):
    """A key in a partition. It ``is_binding`` unless it is that of a processed record."""

    key: bytes | None
    number: int
    is_binding: bool
    subject: str = "record"


class InputPlacement:
    """Places keys as the producers of one input do. Creating it does blocking I/O.

    ``stored`` has the partitions and keys of some entries that stay in the table.
    ``has_known_type`` says that the application shows the keys' type, and not only ``--type``.
    """

    def __init__(
        self,
        runtime: EngineRuntime,
        source: TableInput,
        count: int,
        options: PlacementOptions,
        state: StoppedAppState,
        stored: Sequence[tuple[int, Any]],
        *,
        has_known_type: bool,
    ) -> None:
        self.topic = source.name
        self._has_known_type = has_known_type
        self._used_keys: dict[bytes, Any] = {}
        """The keys that agents get with the newest records, by their spelling."""
        self._source, self._count, self._options = source, count, options
        schemas = source.channel.codecs.schemas
        self._has_schema = schemas is not None and schemas.keys is not None
        if self.topic in source.channel.topics:
            asyncio.run(source.channel.resolve_key_quoting())
        records = {*_sample_keys(runtime, self.topic, state)} if count > 1 else set[_Sighting]()
        entries = {
            _Sighting(self._encode(k), n, is_binding=True, subject="entry") for n, k in stored
        }
        self.partitioner = self._choose_partitioner(sorted(records | entries, key=repr))
        self._hash = PARTITIONERS[self.partitioner]
        keys = {each.key for each in records if each.key is not None}
        fields: list[set[bytes]] = []
        if (count == 1 or source.is_grouped) and not options.is_confirmed:
            self._used_keys, fields = self._sample_contents(runtime, state)
            keys |= self._used_keys.keys()
        self._has_record_keys = bool(keys)
        # With one partition, a table need not have the keys of its records.
        self._uses_fields = count == 1 or not keys
        self._with_records = KeyComparison(keys, fields if self._uses_fields else ())
        self._with_entries = KeyComparison({spell_key(key) for _, key in stored})

    def _sample_contents(
        self, runtime: EngineRuntime, state: StoppedAppState
    ) -> tuple[dict[bytes, Any], list[set[bytes]]]:
        """Return the newest records' keys behind any ``group_by``, and their fields."""
        load_key = self._source.load_key
        spell = spell_key if self._count == 1 else self._encode
        keys: dict[bytes, Any] = {}
        fields: dict[object, set[bytes]] = {}
        for origin in self._source.origins or [self._source]:
            for key, value in _sample_decoded(runtime, origin, state):
                used = key if load_key is None else _call_key_function(load_key, value)
                if used is not None:
                    with suppress(TypeError, ValueError):  # The agent would fail too.
                        keys[spell(used)] = used
                for path, spelled in iter_fields({"key": key, "value": value}, ()):
                    if path in fields or len(fields) < _FIELDS_MAX:
                        fields.setdefault(path, set()).add(spelled)
        return keys, [*fields.values()]

    def place(self, key: Any) -> int:
        """Return the partition of a table key."""
        raw = self._encode(key)
        if self._uses_fields:
            self._with_records.add_decoded(key, has_known_type=self._has_known_type)
        else:
            self._with_records.add(raw)
        self._with_entries.add_decoded(key)
        return self._hash(raw, self._count)

    @property
    def agreement(self) -> KeyAgreement:
        """How the placed keys compare with those of the newest records."""
        return self._with_records.find_closest()

    def check_keys_match(self, example: Any, *, is_correction: bool) -> None:
        """Raise `ConfigError` if the placed keys do not look like those that are in use.

        ``is_correction`` says that the file is merged into entries with some of its keys.
        """
        if self._options.is_confirmed:
            return
        subject = f"record keys of {self.topic}"
        keys, matched, respelled = self.agreement
        if self._source.is_grouped and not self._has_known_type:
            self._check_type_matches(example, [*matched, *respelled])
        if not respelled and (respelled := self._with_entries.find_closest().respelled):
            subject = "table's keys"
        if respelled:
            cause = (
                f"{min(respelled)!r} is not in the file, which has {respelled[min(respelled)]!r}"
            )
        elif self._has_record_keys and not matched and not is_correction:
            spelled = spell_key(example) if self._uses_fields else self._encode(example)
            cause = (
                f"none of the {len(keys):,} newest, such as {min(keys)!r:.200}, is in the file, "
                f"which has {spelled!r:.200}"
            )
        else:
            return
        raise ConfigError(
            f"The {subject} seem to differ from the imported keys: {cause}. "
            "Nothing was changed. Correct the file if it has lost leading zeros. If records have "
            "other keys than their entries, add --record-key MODULE:FUNCTION. If these are simply "
            f"different entries, add --record-key same. {_SEE}"
        )

    def _check_type_matches(self, example: Any, similar: Iterable[bytes]) -> None:
        """Raise `ConfigError` if ``group_by`` gives text for imported numbers, or the reverse."""
        used = [self._used_keys[each] for each in sorted(similar) if each in self._used_keys]
        other = {str: int, int: str}.get(example.__class__)
        if other and used and all(each.__class__ is other for each in used):
            raise ConfigError(
                f"group_by() gives keys such as {used[0]!r:.80}, but the imported keys would be "
                f"like {example!r:.80}. Nothing was changed. Give the key the type "
                f"{other.__name__} with --type, or add --record-key same if the agents convert "
                f"it. {_SEE}"
            )

    def _encode(self, key: Any) -> bytes:
        if self._count == 1:
            return b""
        if self._options.record_key is not None:
            key = self._options.record_key(key)
        if isinstance(key, bytes):
            return key
        if self._has_schema and self._source.is_grouped:
            return encode_key_json(key)
        if self._has_schema or key is None:
            raise ConfigError(
                f"The record key in {self.topic} is None, or depends on the producers' schema id. "
                "Add --record-key MODULE:FUNCTION with a function that returns its bytes."
            )
        with suppress(TypeError):
            if isinstance(raw := self._source.channel.codecs.encode_key(key), bytes):
                return raw
        return to_record_key(encode_canonical_key(key))

    def _choose_partitioner(self, seen: Sequence[_Sighting]) -> str:
        if self._count == 1:
            return "murmur2"
        misfits = {
            name: [e for e in seen if e.key is None or place(e.key, self._count) != e.number]
            for name, place in PARTITIONERS.items()
        }
        fitting = [name for name, found in misfits.items() if not found]
        chosen = "murmur2" if self._source.is_grouped else self._options.partitioner
        # Processed records may date from before a rescale, and then no partitioner fits them.
        if chosen and not any(each.is_binding or fitting for each in misfits[chosen]):
            return chosen
        if chosen is None and fitting:
            if len(fitting) == 1 and self._count ** len({each.key for each in seen}) >= _ODDS_MIN:
                return fitting[0]
            raise ConfigError(
                f"{self.topic} has too few keys to show which partitioner its producers use. "
                "Nothing was changed. Add --partitioner murmur2 for onceflow, Faust and Java, or "
                f"--partitioner crc32 for confluent-kafka and kcat with their defaults. {_SEE}"
            )
        name = chosen or min(misfits, key=lambda each: len(misfits[each]))
        key, number, is_binding, subject = max(misfits[name], key=lambda each: each.is_binding)
        advice = "Repartition the stream with group_by() on the table's key"
        if subject == "entry":
            advice = "If records have other keys than entries, add --record-key MODULE:FUNCTION"
        elif fitting:
            advice = f"The records fit --partitioner {fitting[0]}"
        elif not is_binding:
            advice += f". If only earlier records were placed differently, add --partitioner {name}"
        raise ConfigError(
            f"The partitioner {name} does not fit {self.topic}: the {subject} with the key "
            f"{key!r} is in partition {number}. Agents would not find the imported entries, so "
            f"nothing was changed. {advice}. {_SEE}"
        )


def _call_key_function(load_key: Callable[[], Any], value: Any) -> Any:
    """Return the key that ``group_by`` gives a value, or None if that needs a running agent."""
    try:
        key = build_key_function(load_key())(value)
    except Exception:  # noqa: BLE001 - the user's function may raise anything
        return None
    return key.close() if inspect.iscoroutine(key) else key


def _sample_keys(runtime: EngineRuntime, topic: str, state: StoppedAppState) -> Iterator[_Sighting]:
    for partition, run, indexes in _read_newest(runtime, topic, state):
        unread = state.committed[partition].offset or 0
        for index in indexes:
            yield _Sighting(run.keys[index], partition.number, run.offsets[index] >= unread)


def _sample_decoded(
    runtime: EngineRuntime, source: TableInput, state: StoppedAppState
) -> Iterator[tuple[Any, Any]]:
    """Yield the keys and values of the newest records, with None for what cannot be decoded."""
    context, codecs = runtime.context, source.channel.codecs
    registered = runtime.topic_registry.schema_topics.get(source.name)
    for _, run, indexes in _read_newest(runtime, source.name, state):
        for request in find_missing_schemas(context, registered, run):
            context.schemas.fetch_schema(request)
        for index in indexes:
            key = None
            value = None
            with suppress(Exception):  # The user's classes may raise anything.
                key = codecs.decode_key(run.keys[index])
            with suppress(Exception):
                value = codecs.decode_value(run.values[index])
            yield key, value


def _read_newest(
    runtime: EngineRuntime, topic: str, state: StoppedAppState
) -> Iterator[tuple[Partition, RecordRun, list[int]]]:
    """Yield the runs at the end of each partition, with the indexes of the sampled records."""
    with open_reader_pool(runtime.clients.config) as pool:
        for partition, (low, high, _) in state.bounds.items():
            span = range(max(low, high - _SAMPLED_OFFSETS), high)
            if partition.topic != topic or not span:
                continue
            for runs, _ in read_to_end(pool, partition, span.start, skips_deleted=True):
                for run in runs:
                    yield partition, run, [n for n, at in enumerate(run.offsets) if at in span]
