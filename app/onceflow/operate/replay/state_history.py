"""Reads an application's state history, and finds the earliest time that can be replayed.

The history consists of replay checkpoints, in which the workers record their offsets over time; see
`decisions.replay_checkpoints`. A checkpoint is usable only while Kafka still has the records that
it refers to. This module checks the topics for that; see `decisions.intact_changelog_history`.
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

from onceflow.decisions.intact_changelog_history import (
    ChangelogEntry,
    IntactHistoryStart,
    find_intact_history_start,
)
from onceflow.decisions.order.sort_state import SortState
from onceflow.decisions.replay_checkpoints import (
    ReplayCheckpoint,
    ReplayStartPosition,
    ReplayStep,
    Skip,
    decode_checkpoint,
    decode_commit_record,
    decode_skips,
    find_time_of_offset,
    latest_checkpoints_of_table,
    latest_compatible_checkpoints,
)
from onceflow.decisions.replay_steps import list_recorded_steps
from onceflow.engine.commit.replay_checkpointer import (
    COMPACTION_LAG_CONFIG,
    describe_compaction_lag_problem,
    get_compaction_lags_ms,
)
from onceflow.engine.context.worker_context import replay_checkpoint_topic, wall_ms
from onceflow.engine.event_time.ttl_cutoff import get_ttl_ms
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.tables.row_decoders import SET_LAYOUTS, RowFilter
from onceflow.errors import ConfigError
from onceflow.ids import Partition, is_same_topic
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.broker_features import BrokerFeature
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.records import RecordRun
from onceflow.operate.state.changelog_entries import TableChangelogSource, fold_changelog_to_rows
from onceflow.operate.state.ttl_cutoffs import find_past_ttl_cutoffs_ms
from onceflow.text_sanitizing import format_timestamp

_ENABLE_HISTORY_ADVICE: Final = (
    "Set state_history (for example state_history=24h) and restart the workers; the history is "
    "recorded from then on. See 'onceflow docs replay'."
)

_REPEAT_MARGIN_MS: Final = 60_000
"""A safety margin that is added to the earliest time at which a replay can start.

Old history expires continuously. With the margin, the same replay still works a minute later.
"""

_CONCURRENT_SCANS: Final = 4
"""Number of changelog partitions that are scanned concurrently."""


class HistoryStartLimit(NamedTuple):
    """A time before which the state history is unusable, and the reason.

    Attributes:
        from_ms: the time from which the history is usable.
        reason: a clause for an error message. It completes the sentence "Before that, ...".
        margin_ms: a safety margin for a limit that moves forward as old history expires. If the
            user asks for the earliest possible start, the replay starts at ``from_ms + margin_ms``.
    """

    from_ms: int
    reason: str
    margin_ms: int = 0


class StateHistory(NamedTuple):
    """An application's replay checkpoints, and the limits on how far back a replay can start.

    Attributes:
        notes: the replay checkpoints, oldest first. Each checkpoint records a worker's
            offsets at one time. If the code or the topics have changed, only the checkpoints
            since the last change are included.
        noted: the offset up to which the checkpoint topic was read. If two replays read up to
            the same offset, they process the same records.
        limits: the times before which the history is unusable, each with a reason. The usable
            history starts at the latest of these times.
        configs: the configuration of each changelog topic.
        commits: the time and the encoded value of each commit record.
    """

    notes: Sequence[ReplayCheckpoint]
    noted: int
    limits: Sequence[HistoryStartLimit]
    configs: Mapping[str, Mapping[str, str]]
    commits: Sequence[tuple[int, bytes]]

    @property
    def end_ms(self) -> int:
        """The time of the last recorded commit."""
        return max(chain([self.notes[-1].at_ms], (at_ms for at_ms, _ in self.commits)))

    def decode_steps(
        self, start: ReplayStartPosition, until_ms: int
    ) -> tuple[list[ReplayStep], dict[tuple[Partition, int], SortState]]:
        """Return the steps and sort states from ``start`` to the checkpoints after ``until_ms``."""
        later = [each for each in reversed(self.notes) if each.at_ms >= until_ms]
        next_ms = {partition: each.at_ms for each in later for partition in each.offsets}
        end_ms = max((next_ms.get(each, math.inf) for each in start.offsets), default=until_ms)
        checkpoints = [each for each in self.notes if start.at_ms <= each.at_ms <= end_ms]
        commits = list[ReplayStep]()
        sorts = {at: state for each in checkpoints for at, state in each.sorts.items()}
        for at_ms, value in self.commits:
            if start.at_ms < at_ms <= end_ms:
                steps, states = decode_commit_record(value)
                commits += steps
                sorts |= states
        return list_recorded_steps(checkpoints, commits), sorts

    def iter_skips(self, after_ms: int, until_ms: int) -> Iterator[tuple[int, Skip]]:
        """Yield what the commits of a period have skipped, each with the time of its commit."""
        for at_ms, value in self.commits:
            if after_ms < at_ms <= until_ms:
                yield from ((at_ms, each) for each in decode_skips(value))

    def list_commits_beyond(self, end: ReplayStartPosition, after_ms: int) -> list[int]:
        """Return the times, after ``after_ms``, of the commits of input beyond ``end``."""
        return [
            at_ms
            for at_ms, value in self.commits
            if at_ms > after_ms
            and any(
                offset > end.offsets.get(partition, -1)
                for step in decode_commit_record(value)[0]
                for partition, offset in step.offsets.items()
            )
        ]

    @property
    def earliest_replay_start(self) -> HistoryStartLimit:
        """The earliest time at which a replay can start, plus a safety margin.

        The oldest history expires continuously, so the exact limit would be out of date almost
        immediately. With the margin, the returned time is still usable a minute later.
        """
        return max(
            HistoryStartLimit(each.from_ms + each.margin_ms, each.reason) for each in self.limits
        )

    def check_reaches_back_to(self, timestamp_ms: int) -> None:
        """Raise `ConfigError` if the history does not reach back to ``timestamp_ms``."""
        limit = max(self.limits)
        if timestamp_ms < limit.from_ms:
            from_s = math.ceil(limit.from_ms / 1000)
            raise ConfigError(
                f"The application's state history begins at {format_timestamp(from_s)} UTC. "
                f"Before that, {limit.reason}. Nothing was changed. Specify a later time. See "
                "'onceflow docs replay'."
            )


def read_state_history(app: Any, until_offset: int | None = None) -> StateHistory:
    """Read the part of an application's state history that can still be replayed.

    The history's checkpoints are records in a Kafka topic. If ``until_offset`` is given, that topic
    is read only up to this offset (exclusive). This call does blocking I/O.

    Raises:
        ConfigError: there is no history.
        DataAtRisk: a later version of onceflow wrote the history.
    """
    history = _load_history(app, until_offset)
    tables = {
        p for checkpoint in history.notes for p in checkpoint.tables if p.topic in history.configs
    }
    limits = [*history.limits]
    for partition, horizon in _find_compacted_up_to_offsets(app, history, tables).items():
        from_ms = find_time_of_offset(
            history.notes, attrgetter("tables"), partition, horizon.offset
        )
        limits.append(_build_compaction_history_limit(partition, from_ms))
    inputs = {partition for checkpoint in history.notes for partition in checkpoint.offsets}
    for partition, start in asyncio.run(_fetch_log_starts(app, inputs)).items():
        if start:
            from_ms = find_time_of_offset(history.notes, attrgetter("offsets"), partition, start)
            reason = f"the input records of {partition.topic}[{partition.number}] were deleted"
            limits.append(HistoryStartLimit(from_ms or wall_ms() + 1, reason))
    return history._replace(limits=limits)


def find_changelog_end_offsets_at_time(
    app: Any, source: TableChangelogSource, selection: RowFilter, timestamp_ms: int
) -> dict[Partition, int]:
    """Return the end offsets that a table's changelog had at ``timestamp_ms``.

    A partition without later records is omitted, because its end offset has not changed. The
    search uses the time at which each record was appended, which can be up to one transaction
    before its commit. This call blocks.

    Raises:
        ConfigError: Kafka may have deleted the earlier values of the entries in ``selection``.
    """
    history = _load_history(app, None, source.topic)
    history.check_reaches_back_to(timestamp_ms)
    partitions = [Partition(source.topic, number) for number in source.numbers]
    limits = [*history.limits]
    for partition, horizon in _find_compacted_up_to_offsets(
        app, history, partitions, _build_key_filter(source, selection)
    ).items():
        checkpoint_ms = find_time_of_offset(
            history.notes, attrgetter("tables"), partition, horizon.offset
        )
        from_ms = min(filter(None, (horizon.timestamp_ms, checkpoint_ms)), default=None)
        limits.append(_build_compaction_history_limit(partition, from_ms))
    history._replace(limits=limits).check_reaches_back_to(timestamp_ms)
    with closing(KafkaAdmin(get_runtime(app).clients.config)) as admin:
        found = asyncio.run(admin.offsets_for_times(dict.fromkeys(partitions, timestamp_ms + 1)))
    return {partition: at for partition, at in found.items() if at is not None}


def rewind_ttl_cutoffs(
    app: Any, source: TableChangelogSource, timestamp_ms: int
) -> TableChangelogSource:
    """Return ``source``, adjusted to hide the entries that had expired by ``timestamp_ms``.

    A table without a TTL needs no adjustment. This call does blocking I/O.
    """
    runtime = get_runtime(app)
    table = next(
        each for each in runtime.state_registry.list_state_sources() if each.name == source.table
    )
    if get_ttl_ms(table) is None:
        return source
    checkpoints = _load_history(app, None, source.topic).notes
    cutoffs_ms = find_past_ttl_cutoffs_ms(runtime, table, source.numbers, checkpoints, timestamp_ms)
    return source._replace(ttl_cutoffs_ms=cutoffs_ms)


def _load_history(app: Any, until_offset: int | None, changelog: str = "") -> StateHistory:
    """Read the replay checkpoints, and determine how far back the state history is usable.

    Compaction can shorten the history. This function only considers the compaction lag in each
    changelog's config. It does not read the changelogs to find out what Kafka has actually
    compacted.

    With ``changelog``, the history serves only to read that table, and spans deployments.
    """
    runtime = get_runtime(app)
    topic, config = replay_checkpoint_topic(app.conf.id), runtime.clients.config
    changelogs = (
        {changelog}
        if changelog
        else {
            str(source.changelog_topic_name)
            for source in runtime.state_registry.list_state_sources()
        }
    )
    with closing(KafkaAdmin(config)) as admin:
        found = asyncio.run(admin.describe_topics({topic, *changelogs}))
        configs = asyncio.run(admin.fetch_topic_configs(found.keys() & changelogs))
        checkpoints, commits, end = (
            _read_records(config, topic, until_offset) if topic in found else ((), (), 0)
        )
        checkpoints = (
            latest_checkpoints_of_table(checkpoints, changelog)
            if changelog
            else _skip_other_matches(app, latest_compatible_checkpoints(checkpoints))
        )
        used = {name: at[0] for checkpoint in checkpoints for name, at in checkpoint.topics.items()}
        present = asyncio.run(admin.describe_topics(used))
    if not checkpoints:
        advice = _ENABLE_HISTORY_ADVICE
        if problem := describe_compaction_lag_problem(
            configs, runtime.context.settings.state_history_ms
        ):
            advice = (
                f"It cannot be retained, because {problem}. Workers that have state_history raise "
                "this setting when they start. If that fails, "
                f"{BrokerFeature.ALTER_CONFIGS.action}."
            )
        raise ConfigError(f"{app.conf.id} has no state history{' yet' * bool(end)}. {advice}")
    for name, topic_id in sorted(used.items()):
        if name not in present or not is_same_topic(topic_id, present[name].topic_id):
            raise ConfigError(
                f"{app.conf.id} has no state history any more: its topic {name} was deleted."
            )
    # The history begins only when every partition has a checkpoint.
    first_ms = {
        p: checkpoint.at_ms
        for checkpoint in reversed(checkpoints)
        for p in (checkpoint.tables if changelog else checkpoint.offsets)
    }
    change = (
        "the table was reset or rescaled" if changelog else "the code or the topics were different"
    )
    reason = f"no history was recorded, or {change}"
    limits = [
        HistoryStartLimit(
            max(first_ms.values(), default=checkpoints[0].at_ms if changelog else wall_ms()), reason
        )
    ]
    for name, lag_ms in get_compaction_lags_ms(configs).items():
        reason = f"Kafka may compact {name} at any time: its {COMPACTION_LAG_CONFIG} is {lag_ms}"
        limits.append(HistoryStartLimit(wall_ms() - lag_ms, reason, _REPEAT_MARGIN_MS))
    return StateHistory(checkpoints, end, limits, configs, commits)


def _skip_other_matches(
    app: Any, checkpoints: Sequence[ReplayCheckpoint]
) -> Sequence[ReplayCheckpoint]:
    """Return the checkpoints since a topic last joined or left a pattern."""
    topology = get_runtime(app).context.topology
    matches = [{*filter(topology.find_patterns, each.topics)} for each in checkpoints]
    start = max((n + 1 for n, each in enumerate(matches) if each != matches[-1]), default=0)
    return checkpoints[start:]


def _read_records(
    config: ClientConfig, topic: str, until_offset: int | None
) -> tuple[Sequence[ReplayCheckpoint], Sequence[tuple[int, bytes]], int]:
    """Return the checkpoints, the commit records, and the offset at which reading stopped.

    Commit records stay encoded, because there are many, and a replay needs only some of them.
    """
    checkpoints = list[ReplayCheckpoint]()
    commits = list[tuple[int, bytes]]()
    end = 0
    for runs, reading in read_to_end(config, Partition(topic, 0), until=until_offset):
        for key, value in chain.from_iterable(zip(e.keys, e.values, strict=True) for e in runs):
            if value is not None and key is None:
                checkpoints.append(decode_checkpoint(value))
            elif value is not None and key is not None:
                commits.append((int(key), value))
        end = reading.end
    return checkpoints, commits, end


def _build_compaction_history_limit(partition: Partition, from_ms: int | None) -> HistoryStartLimit:
    return HistoryStartLimit(
        from_ms or wall_ms() + 1,
        f"earlier values may be missing from {partition.topic}[{partition.number}]: Kafka has "
        "removed records from it. If state_history was never raised and the topic's "
        f"{COMPACTION_LAG_CONFIG} was never lowered, verify_state_history=off skips this check",
    )


def _build_key_filter(
    source: TableChangelogSource, selection: RowFilter
) -> Callable[[bytes], bool]:
    """Return a function that tests whether a changelog key matches ``selection``."""
    decoder = source.shape

    def is_selected_key(key: bytes) -> bool:
        if decoder.layout in SET_LAYOUTS:
            return True
        [store_key] = fold_changelog_to_rows(decoder.layout, [key], [None])
        is_entry = store_key not in decoder.metadata_keys and store_key >= decoder.rows_from
        return is_entry and selection.matches_key(decoder.split_key(store_key), decoder.open_ms)

    return is_selected_key


def _find_compacted_up_to_offsets(
    app: Any,
    history: StateHistory,
    partitions: Iterable[Partition],
    is_wanted: Callable[[bytes], bool] = lambda _: True,
) -> dict[Partition, IntactHistoryStart]:
    """Return the earliest offset to which each compacted changelog can still be restored.

    Compaction removes a key's older values, so the table's state at an earlier offset may be
    lost. The result has one entry per changelog partition, and omits partitions whose history
    is complete. Only the changelog keys for which ``is_wanted`` returns True are considered.

    Raises:
        ConfigError: retention has deleted the beginning of a changelog.
    """
    runtime = get_runtime(app)
    if runtime.context.settings.verify_state_history == "off":
        return {}
    starts = asyncio.run(_fetch_log_starts(app, partitions))
    for partition, start in starts.items():
        if start and "delete" in history.configs[partition.topic].get("cleanup.policy", ""):
            raise ConfigError(
                f"{app.conf.id} has no complete state history: the records before offset {start} "
                f"were deleted from the changelog {partition.topic}[{partition.number}]. Nothing "
                "was changed. To use the remaining records, set verify_state_history=off. See "
                "'onceflow docs replay'."
            )

    def scan_partition(partition: Partition) -> IntactHistoryStart:
        readings = read_to_end(runtime.clients.config, partition, isolation="read_uncommitted")
        with closing(readings):
            _, reading = next(readings)
            return find_intact_history_start(
                _iter_log_entries(run for runs, _ in readings for run in runs),
                reading.end,
                is_wanted,
            )

    compacted = [each for each in starts if each.topic in get_compaction_lags_ms(history.configs)]
    with ThreadPoolExecutor(_CONCURRENT_SCANS) as pool:
        found = dict(zip(compacted, pool.map(scan_partition, compacted), strict=True))
    return {partition: horizon for partition, horizon in found.items() if horizon.offset}


def _iter_log_entries(runs: Iterable[RecordRun]) -> Iterator[ChangelogEntry]:
    for run in runs:
        yield from map(ChangelogEntry, run.offsets, run.keys, run.kafka_timestamps)


async def _fetch_log_starts(app: Any, partitions: Iterable[Partition]) -> dict[Partition, int]:
    with closing(KafkaAdmin(get_runtime(app).clients.config)) as admin:
        return await admin.fetch_start_offsets(partitions)
