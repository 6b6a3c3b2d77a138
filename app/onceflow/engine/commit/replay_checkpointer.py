"""Writes the checkpoints and commit records for point-in-time replay, if ``state_history`` is set.

`decisions.replay_checkpoints` defines what a checkpoint contains. A checkpoint describes the
state after one transaction, including the end offsets of the changelogs. These offsets are
known only after the commit, so the checkpoint is written in the next transaction.

Checkpoints are written periodically, and also as soon as the worker's partitions change. Each
transaction writes its own commit record, so neither a crash nor a rebalance leaves a gap.

This module also makes Kafka retain the data that a replay needs. Changelog records are not
compacted until they are older than ``state_history``. Records of repartition topics are deleted
only up to the oldest checkpoint.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Mapping, Sequence
from contextlib import closing
from hashlib import blake2b
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from onceflow.decisions.commit.copartition import group_by_task
from onceflow.decisions.commit.offset_metadata_codec import parse_marker
from onceflow.decisions.order.sort_state import SortState
from onceflow.decisions.replay_checkpoints import (
    ReplayCheckpoint,
    ReplayStep,
    Skip,
    decode_checkpoint,
    encode_checkpoint,
    encode_commit_record,
    iter_skip_records,
    oldest_checkpointed_offsets,
)
from onceflow.engine.clients.topic_creation import COMPACTION_LAG_CONFIG, TopicCreationPlan
from onceflow.engine.context.worker_context import replay_checkpoint_topic, wall_ms
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.environment import env
from onceflow.errors import OnceflowError, Unreachable
from onceflow.ids import Partition, TaskId
from onceflow.kafka.admin import set_topic_configs
from onceflow.kafka.broker_features import BrokerFeature
from onceflow.kafka.changelog_reader import LOG_START, poll_until_end
from onceflow.limits import TOPICS_CHECK_INTERVAL_S
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.decisions.commit.state_machine_effects import PositionToCommit
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.clients.topic_creation import TopicCreator
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
    from onceflow.engine.tasks.task_manager import TaskManager

log = EventLogger(__name__)

CHECKPOINT_INTERVAL_MS: Final = 30_000
"""The interval between the checkpoints for point-in-time replay.

A replay can start only at a checkpoint.
"""

_OLDEST_LOOKUP_S: Final = 600.0
"""The seconds between two lookups of the oldest replay checkpoint.

Records of repartition topics are deleted only up to that checkpoint's offsets.
"""


def plan_checkpoint_topic(state_history_ms: int) -> TopicCreationPlan:
    """Return the settings for creating the replay checkpoint topic.

    The topic's retention is ``state_history`` plus one hour.
    """
    config = {
        "cleanup.policy": "delete",
        "message.timestamp.type": "LogAppendTime",
        "retention.ms": str(state_history_ms + 3_600_000),
        "segment.ms": str(max(60_000, state_history_ms // 10)),
    }
    return TopicCreationPlan(1, None, config, is_internal=True)


def get_compaction_lags_ms(configs: Mapping[str, Mapping[str, str]]) -> dict[str, int]:
    """Map each compacted topic in ``configs`` to its ``min.compaction.lag.ms``.

    The lag is how long the topic keeps a record even if a newer record has the same key.
    """
    return {
        name: int(config.get(COMPACTION_LAG_CONFIG, "0"))
        for name, config in sorted(configs.items())
        if "compact" in config.get("cleanup.policy", "")
    }


def describe_compaction_lag_problem(configs: Mapping[str, Mapping[str, str]], keep_ms: int) -> str:
    """Return a message naming the changelogs with a compaction lag below ``keep_ms``, or "".

    Kafka may compact these changelogs while a point-in-time replay still needs their records.
    """
    short = [
        f"{ms} on {name}" for name, ms in get_compaction_lags_ms(configs).items() if ms < keep_ms
    ]
    return (
        f"state_history needs {COMPACTION_LAG_CONFIG}={keep_ms}, but it is {', '.join(short)}"
        if short
        else ""
    )


def hash_app_source(app: Any) -> str:
    """Return a hash of the application's source files.

    The hash covers the packages that define agents. It also covers loaded modules from the
    directories that contain those packages.
    """
    modules = {agent.fun.__module__ for agent in app.agents.values()}
    # Exclude onceflow, because its loaded modules and its internal agents change over time.
    agents = {name for name in modules if name.partition(".")[0] != "onceflow"}
    packages = {name.partition(".")[0] for name in agents}
    loaded = [(name, vars(each).get("__file__")) for name, each in sys.modules.copy().items()]
    files = {name: Path(file) for name, file in loaded if isinstance(file, str)}
    places = {_get_import_root(files[name]) for name in packages & files.keys()}
    # Other installed packages belong to the environment, not to the application.
    places = {each for each in places if each.name not in _SITE_DIRECTORIES}
    packages |= {
        n for n, file in files.items() if "." not in n and _get_import_root(file) in places
    }
    own = {f for n, f in files.items() if n in agents or n.partition(".")[0] in packages}
    found = blake2b(digest_size=6)
    for path in sorted(each for each in own if each.is_file()):
        found.update(path.read_bytes())
    return found.hexdigest()


_SITE_DIRECTORIES: Final = ("site-packages", "dist-packages")


def _get_import_root(file: Path) -> Path:
    """Return the directory from which a top-level module or package is imported.

    For both ``src/shop.py`` and ``src/shop/__init__.py``, the result is ``src``.
    """
    return file.parents[1] if file.stem == "__init__" else file.parent


class ReplayCheckpointer(EpochListener):
    """Tracks a worker's commits, and encodes them for point-in-time replay."""

    def __init__(
        self,
        *,
        context: WorkerContext,
        state_registry: StatefulOperatorRegistry,
        clients: KafkaClients,
        topic_creator: TopicCreator,
        offset_backup: OffsetBackup,
        tasks: TaskManager,
        sort_states: Mapping[Partition, SortState],
        skips: Sequence[Skip],
    ) -> None:
        """``sort_states``, as committed, and the ``skips`` of the open transaction stay current."""
        self.topic = replay_checkpoint_topic(context.app.conf.id)
        self._context = context
        self._state_registry = state_registry
        self._clients = clients
        self._topic_creator = topic_creator
        self._offset_backup = offset_backup
        self._tasks = tasks
        self._sort_states = sort_states
        self._skips = skips
        self._sorts: dict[tuple[Partition, int], SortState] = {}
        """The committed sort states at the last commit."""
        self._has_begun = self._is_enabled = False
        self._raised_s = 0.0
        self._source_hash = self._lag_problem = ""
        self._committing_ms = 0
        """The time in the commit record of the latest transaction. It never repeats."""
        self._last_commit: tuple[int, Mapping[Partition, int]] = (0, {})
        """The wall-clock time and the input offsets of the last committed transaction."""
        self._topics = self._checkpointed_topics = offset_backup.topics
        """The topics at the last commit and checkpoint. A pattern's topic may be recreated."""
        self._last_checkpoint: tuple[int, Mapping[Partition, int]] = (0, {})
        """The time and offsets of the last checkpoint."""
        self._is_taken = False
        """Whether the open transaction has a checkpoint."""
        self._oldest: tuple[float, Mapping[Partition, int]] = (float("-inf"), {})

    async def enable_history(self) -> None:
        """If ``state_history`` is set, configure the topics' retention and enable checkpoints.

        Call this method before the worker takes ownership of any partition. If the topics cannot be
        configured, a warning is logged and no checkpoints are written.
        """
        keep_ms = self._context.settings.state_history_ms
        if self._has_begun or not keep_ms:
            return
        try:
            await self._configure_retention(keep_ms)
        except Unreachable:
            raise
        except OnceflowError as error:
            feature = BrokerFeature.ALTER_CONFIGS
            log.warning(
                LogEvent.PAST_NOT_KEPT,
                topic=self.topic,
                error=str(error),
                meaning=feature.consequence,
                action=feature.action,
            )
        else:
            self._is_enabled, self._raised_s = True, env.monotonic()
        self._has_begun, self._source_hash = True, hash_app_source(self._context.app)

    async def _configure_retention(self, keep_ms: int) -> None:
        admin, plan = self._clients.admin, plan_checkpoint_topic(keep_ms)
        self._topic_creator.plans[self.topic] = plan
        await self._topic_creator.require_topics([self.topic])
        changelogs = {
            str(each.changelog_topic_name) for each in self._state_registry.list_state_sources()
        }
        configs = await admin.fetch_topic_configs([self.topic, *changelogs])
        retention_ms = int(configs.pop(self.topic).get("retention.ms", "-1"))
        lags_ms = get_compaction_lags_ms(configs)
        wanted = {
            name: {COMPACTION_LAG_CONFIG: str(keep_ms)}
            for name in lags_ms
            if lags_ms[name] < keep_ms
        }
        if 0 <= retention_ms < keep_ms:
            wanted[self.topic] = {"retention.ms": plan.config["retention.ms"]}
        if wanted:
            await set_topic_configs(admin, wanted)

    def check_compaction_lags(self, configs: Mapping[str, Mapping[str, str]]) -> None:
        """Warn if a changelog's ``min.compaction.lag.ms`` was lowered below ``state_history``.

        Kafka could then compact away state history that a point-in-time replay needs.
        """
        if not self._is_enabled or env.monotonic() < self._raised_s + TOPICS_CHECK_INTERVAL_S:
            return  # The settings may be those from before this worker raised them.
        problem = describe_compaction_lag_problem(configs, self._context.settings.state_history_ms)
        was_reported, self._lag_problem = problem == self._lag_problem, problem
        # Do not restore the value: a tool that manages the topics would just lower it again.
        if problem and not was_reported:
            log.warning(
                LogEvent.PAST_NOT_KEPT,
                topic=self.topic,
                error=problem,
                meaning="the setting was lowered, so Kafka can compact the state history away",
                action="restore the setting; if a tool such as Strimzi or Terraform manages the "
                "topics, set it there",
            )

    def take_checkpoint_if_due(self, *, is_last: bool) -> bytes | None:
        """Return an encoded replay checkpoint for the last commit, or None if none is due.

        ``is_last`` means that the worker is about to hand its partitions over. A checkpoint is
        then due, however recent the previous checkpoint is.

        This method runs outside the event loop.
        """
        if not self._is_enabled:
            return None
        at_ms, offsets = self._last_commit
        is_due = (
            is_last
            or offsets.keys() != self._last_checkpoint[1].keys()
            or self._topics != self._checkpointed_topics
            or wall_ms() - self._last_checkpoint[0] >= CHECKPOINT_INTERVAL_MS
        )
        if not (offsets and is_due):
            return None
        self._is_taken = True
        return self._encode_checkpoint(at_ms, offsets)

    def build_commit_records(
        self,
        positions: Mapping[Partition, PositionToCommit],
        committed: Mapping[Partition, int],
        *,
        has_records: bool,
    ) -> list[tuple[bytes, bytes]]:
        """Return the keys and values that record the open transaction, if it changes anything.

        It moves the offsets from ``committed`` to ``positions``. This method runs outside the
        event loop.
        """
        if not self._is_enabled or self._context.upgrade_policy.frozen_tables:
            return []
        at_ms = self._committing_ms = max(wall_ms(), self._committing_ms + 1)
        begins = {
            p: committed[p]
            for p, at in positions.items()
            if committed.get(p, at.offset) != at.offset
        }
        before: dict[TaskId, Mapping[frozenset[str], int]] = {}
        after: dict[TaskId, Mapping[frozenset[str], int]] = {}
        for task in [*self._tasks.open.values()]:  # the event loop may open others meanwhile
            current = task.watermarks.table_watermarks
            if current != task.checkpointed:  # A takeover or an uncommitted epoch advanced them.
                before[task.id] = current
            if (pending := task.pending) is not None and pending.table_watermarks != current:
                after[task.id] = pending.table_watermarks
        if not (has_records or begins or before or after):
            return []
        offsets = {each: positions[each].offset for each in begins}
        steps = [ReplayStep(at_ms, offsets, after, begins)]
        if before:  # The empty range of offsets lets a replay cross a gap before the watermarks.
            steps.insert(0, ReplayStep(at_ms, begins, before, begins))
        sorts = {
            (each, marker.sort.position): marker.sort
            for each, at in positions.items()
            if (marker := parse_marker(at.metadata)) and marker.sort
        }
        # A reader that takes this record for a checkpoint must see no change of a pattern's topics.
        topics = {
            name: (at.topic_id, at.partition_count)
            for name, at in self._offset_backup.topics.items()
            if self._context.topology.find_patterns(name)
        }
        commit = ReplayCheckpoint(at_ms, self._source_hash, topics, {}, {}, {}, steps, sorts)
        return [encode_commit_record(commit), *iter_skip_records(commit, self._skips)]

    def on_commit(self, ended: EpochEnded) -> None:
        """Remember the committed offsets and watermarks for the next replay checkpoint."""
        if not self._is_enabled:
            return
        was_taken = self._is_taken
        self._is_taken = False
        if self._context.upgrade_policy.frozen_tables:  # The input does not explain their entries.
            self._last_commit = self._last_checkpoint = 0, {}
            return
        if was_taken:
            self._last_checkpoint = self._last_commit
            self._checkpointed_topics = self._topics
        self._last_commit = self._committing_ms, ended.offsets
        self._topics = self._offset_backup.topics
        self._sorts = {(each, at.position): at for each, at in self._sort_states.items()}
        for task in self._tasks.open.values():
            task.checkpointed = (task.pending or task.watermarks).table_watermarks

    def on_abort(self, ended: EpochEnded) -> None:
        """Treat any checkpoint in the aborted transaction as not written."""
        del ended
        self._is_taken = False

    def _encode_checkpoint(self, at_ms: int, committed: Mapping[Partition, int]) -> bytes:
        """Encode this worker's offsets and watermarks as a point-in-time replay checkpoint.

        Each task is included completely or not at all. A task is left out if ``committed`` lacks an
        offset for any of the task's input partitions, or one of them is in a rescale's backlog.
        """
        open_tasks = [*self._tasks.open.values()]  # the event loop may open others meanwhile
        replayable = {each for each, offset in committed.items() if offset >= 0}
        tasks = [each for each in open_tasks if each.partitions <= replayable]
        tables = {
            Partition(str(source.changelog_topic_name), task.id.number): (
                task.store.changelog_position(source.name) or 0
            )
            for task in tasks
            for source in self._state_registry.list_state_sources()
            if task.store is not None and source.partition_count == task.id.partition_count
        }
        topics = {name: (at.topic_id, at.partition_count) for name, at in self._topics.items()}
        # A task's `partitions` lack those of a topic that was subscribed to after it had opened.
        grouped = group_by_task(committed.keys(), self._context.topology.partition_counts)
        offsets = {each: committed[each] for task in tasks for each in sorted(grouped[task.id])}
        reached = {task.id: task.checkpointed for task in tasks}
        return encode_checkpoint(
            ReplayCheckpoint(
                at_ms, self._source_hash, topics, offsets, tables, reached, (), self._sorts
            )
        )

    async def delete_processed_records(self, read: Mapping[Partition, int]) -> None:
        """Delete the already processed records of repartition topics.

        ``read`` maps each partition to the offset below which its records are processed. Records
        are kept if a point-in-time replay from the oldest checkpoint would need them.
        """
        if self._is_enabled:
            now_s = env.monotonic()
            if now_s - self._oldest[0] > _OLDEST_LOOKUP_S:
                self._oldest = now_s, await asyncio.to_thread(self._find_oldest_offsets, {*read})
            oldest = self._oldest[1]
            read = {each: min(at, oldest[each]) for each, at in read.items() if each in oldest}
        await self._clients.features.delete_records(read)

    def _find_oldest_offsets(self, partitions: set[Partition]) -> Mapping[Partition, int]:
        found: dict[Partition, int] = {}
        with closing(self._clients.open_reader({Partition(self.topic, 0): LOG_START})) as reader:
            reader.skips_deleted = True
            for runs in poll_until_end(reader):
                checkpoints = [
                    decode_checkpoint(cast("bytes", value))
                    for run in runs
                    for key, value in zip(run.keys, run.values, strict=True)
                    if key is None
                ]
                found = oldest_checkpointed_offsets(checkpoints) | found
                if partitions <= found.keys():
                    break
        return found
