"""Finds the partition of each imported entry: the one that receives the records for its key.

That depends on producers which the application knows nothing about, and an entry in another
partition would look like a missing one. So the partitioner and the spelling of keys are never
assumed. They come from ``group_by``, from the newest records, or from the user.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, cast

from onceflow.decisions.dataflow import AGENT, CALLBACK, Access, find_transitive_closure
from onceflow.engine.adapter.joins import find_declared_topic
from onceflow.engine.clients.topic_creation import (
    BY_ID_SUFFIX,
    DEDUPLICATED_SUFFIX,
    REPARTITION_SUFFIX,
)
from onceflow.engine.runtime.runtime import EngineRuntime
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.topology.agent_inspection import get_topic_names
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import open_reader_pool, read_to_end
from onceflow.kafka.partitioner import PARTITIONERS
from onceflow.operate.stopped_app.state import StoppedAppState
from onceflow.serialization.tables.key_equality import encode_canonical_key, encode_key_json
from onceflow.state.window_key_codec import to_record_key

NO_TOPIC: Final = "none"
_SAMPLED_OFFSETS: Final = 500
"""How many offsets are read at the end of each partition."""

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
    """A topic whose partitions select those of a table. ``channel`` has the codecs of its keys."""

    name: str
    channel: Any
    is_grouped: bool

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
        return [TableInput(grouped[0], agent.input, is_grouped=True)] if is_known else []
    return [_describe_topic(runtime, each) for each in get_topic_names(agent.input)]


def _describe_topic(runtime: EngineRuntime, name: str) -> TableInput:
    graph = runtime.graph
    # Deduplication returns each record to the partition that it came from.
    while name.endswith(DEDUPLICATED_SUFFIX) and name in graph.origins:
        name = min(graph.origins[name])
        if name.endswith(BY_ID_SUFFIX):
            name = min(graph.origins[name])
    is_grouped = name.endswith(tuple(each + REPARTITION_SUFFIX for each in graph.groupings))
    return TableInput(name, find_declared_topic(runtime.app, name), is_grouped)


class _Sighting(NamedTuple):
    """A key in a partition. It ``is_binding`` unless it is that of a processed record."""

    key: bytes | None
    number: int
    is_binding: bool
    subject: str = "record"


class InputPlacement:
    """Places keys as the producers of one input do. Creating it does blocking I/O.

    ``stored`` has the partitions and keys of some entries that stay in the table.
    """

    def __init__(
        self,
        runtime: EngineRuntime,
        source: TableInput,
        count: int,
        options: PlacementOptions,
        state: StoppedAppState,
        stored: Iterable[tuple[int, Any]],
    ) -> None:
        self.topic = source.name
        self._source, self._count, self._options = source, count, options
        schemas = source.channel.codecs.schemas
        self._has_schema = schemas is not None and schemas.keys is not None
        if self.topic in source.channel.topics:
            asyncio.run(source.channel.resolve_key_quoting())
        records = {*_sample_records(runtime, self.topic, state)} if count > 1 else set[_Sighting]()
        entries = {
            _Sighting(self._encode(k), n, is_binding=True, subject="entry") for n, k in stored
        }
        self.partitioner = self._choose_partitioner(sorted(records | entries, key=repr))
        self._hash = PARTITIONERS[self.partitioner]
        self.sampled = {each.key for each in records if each.key is not None}
        self.matched: set[bytes] = set()
        self._by_loose_form = {_loosen(each): each for each in sorted(self.sampled)}
        self._similar: dict[bytes, bytes] = {}

    def place(self, key: Any) -> int:
        """Return the partition of a table key."""
        raw = self._encode(key)
        if raw in self.sampled:
            self.matched.add(raw)
        elif (similar := self._by_loose_form.get(_loosen(raw))) is not None:
            self._similar[similar] = raw
        return self._hash(raw, self._count)

    def check_keys_match_records(self, example: Any) -> None:
        """Raise `ConfigError` if the placed keys do not look like those of the newest records."""
        if self._options.is_confirmed or not self.sampled:
            return
        if others := self._similar.keys() - self.matched:
            cause = f"{min(others)!r} is not in the file, which has {self._similar[min(others)]!r}"
        elif not self.matched:
            cause = (
                f"none of the {len(self.sampled):,} newest, such as {min(self.sampled)!r}, is in "
                f"the file, which has {self._encode(example)!r}"
            )
        else:
            return
        raise ConfigError(
            f"The record keys of {self.topic} seem to differ from the imported keys: {cause}. "
            "Nothing was changed. Correct the file if it has lost leading zeros. If records have "
            "other keys than their entries, add --record-key MODULE:FUNCTION. If these are simply "
            f"different entries, add --record-key same. {_SEE}"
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


def _loosen(key: bytes) -> bytes:
    """Drop what exports and producers tend to spell differently."""
    return key.translate(None, b'" -').lstrip(b"0").lower()


def _sample_records(
    runtime: EngineRuntime, topic: str, state: StoppedAppState
) -> Iterator[_Sighting]:
    with open_reader_pool(runtime.clients.config) as pool:
        for partition, (low, high, _) in state.bounds.items():
            if partition.topic == topic and low < high:
                start = max(low, high - _SAMPLED_OFFSETS)
                unread = state.committed[partition].offset or 0
                yield from _read_keys(pool, partition, range(start, high), unread)


def _read_keys(pool: Any, partition: Partition, span: range, unread: int) -> Iterator[_Sighting]:
    for runs, _ in read_to_end(pool, partition, span.start, skips_deleted=True):
        for run in runs:
            for key, offset in zip(run.keys, run.offsets, strict=True):
                if offset in span:
                    yield _Sighting(key, partition.number, offset >= unread)
