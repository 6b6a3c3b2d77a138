"""Reads an application's state history, and finds out how far back it is intact.

The workers' notes say where the application was; see `decisions.replay_checkpoints`. Whether Kafka
still has the records to which a note refers is read from the topics; see `decisions.compaction`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import chain
from operator import attrgetter
from typing import Any, Final, NamedTuple

from onceflow.decisions.compaction import Entry, Horizon, horizon_of
from onceflow.decisions.replay_checkpoints import Note, alike, decode, first_reaching
from onceflow.engine.clients.context import moments_topic, wall_ms
from onceflow.engine.commit.replay_checkpointer import LAG, compaction_lags_ms, lag_problem
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.engine.tables.row_layouts import SET_LAYOUTS, RowWish
from onceflow.errors import ConfigError
from onceflow.ids import Partition, is_same_topic
from onceflow.kafka.admin import Admin
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.features import Feature
from onceflow.kafka.records import Run
from onceflow.operate.state.table_reader import StateSource, fold
from onceflow.safe_text import moment

_SINCE: Final = (
    "Set state_history (for example state_history=24h) and restart the workers; the history is "
    "recorded from then on. See app/docs/replay.md."
)

_REPEAT_MS: Final = 60_000
"""A replay that starts where the history begins can be repeated for this long."""

_SCANS: Final = 4
"""Changelog partitions that are scanned concurrently."""


class Limit(NamedTuple):
    """A time before which the history cannot be used.

    Attributes:
        reason: completes the sentence "Before that, ...".
        margin_ms: added for a replay that starts at the limit, if the limit advances with time.
    """

    from_ms: int
    reason: str
    margin_ms: int = 0


class Past(NamedTuple):
    """What is known of an application's past.

    Attributes:
        notes: of its workers, since the program or its topics changed last, oldest first.
        noted: up to which offset of their topic. Another run that reads as far replays the same.
        limits: the latest one is where the history begins.
        configs: the settings of the changelogs.
    """

    notes: Sequence[Note]
    noted: int
    limits: Sequence[Limit]
    configs: Mapping[str, Mapping[str, str]]

    @property
    def beginning(self) -> Limit:
        """The first moment that can be replayed, also once more a minute later."""
        return max(Limit(each.from_ms + each.margin_ms, each.reason) for each in self.limits)

    def check(self, moment_ms: int) -> None:
        """Raise ConfigError if the history does not reach back to a moment."""
        limit = max(self.limits)
        if moment_ms < limit.from_ms:
            from_s = math.ceil(limit.from_ms / 1000)
            raise ConfigError(
                f"The application's state history begins at {moment(from_s)} UTC. "
                f"Before that, {limit.reason}. Nothing was changed. Specify a later time. See "
                "app/docs/replay.md."
            )


def read_past(app: Any, noted: int | None = None) -> Past:
    """Return the history that can be replayed, by all notes or those ``noted`` before. Blocks.

    Raises:
        ConfigError: there is no history.
        DataAtRisk: a later version of onceflow wrote it.
    """
    past = _read_notes(app, noted)
    tables = {p for note in past.notes for p in note.tables if p.topic in past.configs}
    limits = [*past.limits]
    for partition, horizon in _horizons(app, past, tables).items():
        from_ms = first_reaching(past.notes, attrgetter("tables"), partition, horizon.offset)
        limits.append(_compaction_limit(partition, from_ms))
    inputs = {partition for note in past.notes for partition in note.offsets}
    for partition, start in asyncio.run(_log_starts(app, inputs)).items():
        if start:
            from_ms = first_reaching(past.notes, attrgetter("offsets"), partition, start)
            reason = f"the input records of {partition.topic}[{partition.number}] were deleted"
            limits.append(Limit(from_ms or wall_ms() + 1, reason))
    return past._replace(limits=limits)


def ends_at(app: Any, source: StateSource, wish: RowWish, moment_ms: int) -> dict[Partition, int]:
    """Return where the changelog of a table ended at a moment, where it has grown since. Blocks.

    Brokers stamp its records when they are appended, which is at most an epoch before their commit.

    Raises:
        ConfigError: the wished entries of that moment may not have been retained.
    """
    past = _read_notes(app, None)
    past.check(moment_ms)
    partitions = [Partition(source.topic, number) for number in source.numbers]
    limits = [*past.limits]
    for partition, horizon in _horizons(app, past, partitions, _selector(source, wish)).items():
        noted_ms = first_reaching(past.notes, attrgetter("tables"), partition, horizon.offset)
        from_ms = min(filter(None, (horizon.timestamp_ms, noted_ms)), default=None)
        limits.append(_compaction_limit(partition, from_ms))
    past._replace(limits=limits).check(moment_ms)
    with closing(Admin(runtime_of(app).clients.config)) as admin:
        found = asyncio.run(admin.offsets_for_times(dict.fromkeys(partitions, moment_ms + 1)))
    return {partition: at for partition, at in found.items() if at is not None}


def _read_notes(app: Any, noted: int | None) -> Past:
    """Return the history with the limits that the notes and the present settings give."""
    runtime = runtime_of(app)
    topic, config = moments_topic(app.conf.id), runtime.clients.config
    changelogs = {str(source.changelog_topic_name) for source in runtime.state_registry.sources()}
    with closing(Admin(config)) as admin:
        found = asyncio.run(admin.topics({topic, *changelogs}))
        configs = asyncio.run(admin.topic_configs(found.keys() & changelogs))
        notes, end = _notes_in(config, topic, noted) if topic in found else ((), 0)
        used = {name: at[0] for note in notes for name, at in note.topics.items()}
        present = asyncio.run(admin.topics(used))
    if not notes:
        advice = _SINCE
        if problem := lag_problem(configs, runtime.context.settings.keep_past_ms):
            advice = (
                f"It cannot be retained, because {problem}. Workers that have state_history raise "
                f"this setting when they start. If that fails, {Feature.ALTER_CONFIGS.action}."
            )
        raise ConfigError(f"{app.conf.id} has no state history{' yet' * bool(end)}. {advice}")
    for name, topic_id in sorted(used.items()):
        if name not in present or not is_same_topic(topic_id, present[name].topic_id):
            raise ConfigError(
                f"{app.conf.id} has no state history any more: its topic {name} was deleted."
            )
    # Each partition has to have a note before the first moment.
    first_ms = {p: note.at_ms for note in reversed(notes) for p in note.offsets}
    reason = "no history was recorded, or the code or the topics were different"
    limits = [Limit(max(first_ms.values(), default=wall_ms()), reason)]
    for name, lag_ms in compaction_lags_ms(configs).items():
        reason = f"Kafka may compact {name} at any time: its {LAG} is {lag_ms}"
        limits.append(Limit(wall_ms() - lag_ms, reason, _REPEAT_MS))
    return Past(notes, end, limits, configs)


def _notes_in(config: ClientConfig, topic: str, noted: int | None) -> tuple[Sequence[Note], int]:
    """Return the notes of the present program, and the offset up to which they were read."""
    every, end = list[Note](), 0
    for runs, reading in read_to_end(config, Partition(topic, 0), until=noted):
        values = chain.from_iterable(run.values for run in runs)
        every += [decode(value) for value in values if value is not None]
        end = reading.end
    return alike(every), end


def _compaction_limit(partition: Partition, from_ms: int | None) -> Limit:
    return Limit(
        from_ms or wall_ms() + 1,
        f"earlier values may be missing from {partition.topic}[{partition.number}]: Kafka has "
        "removed records from it. If state_history was never raised and the topic's "
        f"{LAG} was never lowered, verify_state_history=off skips this check",
    )


def _selector(source: StateSource, wish: RowWish) -> Callable[[bytes], bool]:
    """Return a test of whether a changelog key belongs to a wished entry."""
    shape = source.shape

    def is_wanted(key: bytes) -> bool:
        if shape.layout in SET_LAYOUTS:
            return True
        [store_key] = fold(shape.layout, [key], [None])
        is_entry = store_key not in shape.notes and store_key >= shape.rows_from
        return is_entry and wish.takes(shape.split(store_key), shape.open_ms)

    return is_wanted


def _horizons(
    app: Any,
    past: Past,
    partitions: Iterable[Partition],
    is_wanted: Callable[[bytes], bool] = lambda _: True,
) -> dict[Partition, Horizon]:
    """Return the horizons of the changelog partitions that have lost records.

    Raises:
        ConfigError: retention has deleted the beginning of a changelog.
    """
    runtime = runtime_of(app)
    if runtime.context.settings.verify_past == "off":
        return {}
    starts = asyncio.run(_log_starts(app, partitions))
    for partition, start in starts.items():
        if start and "delete" in past.configs[partition.topic].get("cleanup.policy", ""):
            raise ConfigError(
                f"{app.conf.id} has no complete state history: the records before offset {start} "
                f"were deleted from the changelog {partition.topic}[{partition.number}]. Nothing "
                "was changed. To use the remaining records, set verify_state_history=off. See "
                "app/docs/replay.md."
            )

    def scan(partition: Partition) -> Horizon:
        readings = read_to_end(runtime.clients.config, partition, isolation="read_uncommitted")
        with closing(readings):
            _, reading = next(readings)
            return horizon_of(
                _entries(run for runs, _ in readings for run in runs), reading.end, is_wanted
            )

    compacted = [each for each in starts if each.topic in compaction_lags_ms(past.configs)]
    with ThreadPoolExecutor(_SCANS) as pool:
        found = dict(zip(compacted, pool.map(scan, compacted), strict=True))
    return {partition: horizon for partition, horizon in found.items() if horizon.offset}


def _entries(runs: Iterable[Run]) -> Iterator[Entry]:
    for run in runs:
        yield from map(Entry, run.offsets, run.keys, run.kafka_timestamps)


async def _log_starts(app: Any, partitions: Iterable[Partition]) -> dict[Partition, int]:
    with closing(Admin(runtime_of(app).clients.config)) as admin:
        return await admin.earliest(partitions)
