"""Opens the state stores of an application on this machine, within one memory budget.

A store is reused only if it was filled from the current changelog topics. To check this,
the worker first reads the ids of the cluster and the topics.

**Changelog settings.** If another program created a changelog topic, the topic's settings
may lose state. Retention may delete old records. For example, stock Faust creates the
changelogs of windowed tables with ``compact,delete``. Compaction is harmful for a set
table, which needs every record in its changelog. Lost records may be irreplaceable,
so the worker checks the settings before it uses any state. It rejects a topic that is
certain to lose state. For a topic that may lose state later, it logs a command that fixes
the settings.

**Liveness files.** A worker that dies may leave a transaction open. Its successor normally
identifies the dead worker from the metadata of the committed offsets. But a worker that
is killed in its first transaction has committed nothing, so its successor would wait half
a minute for Kafka to end that transaction. To avoid this wait, each worker creates a
*liveness file* next to the stores, before its first transaction. The file stays locked
until the worker's process ends. An unlocked file therefore identifies a dead worker.
"""

from __future__ import annotations

import asyncio
import math
import os
import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from onceflow.engine.clients.changelog_inspection import DELETE_RETENTION_MS, ChangelogInspector
from onceflow.engine.clients.topic_creation import TopicCreator
from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.context.worker_context import WorkerContext, wall_ms
from onceflow.engine.stores.state_source import StateSource
from onceflow.engine.stores.static_member_id import StaticMemberId
from onceflow.environment import env
from onceflow.errors import OnceflowError
from onceflow.ids import Incarnation, TaskId
from onceflow.observe import metric_definitions
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.state.open_file_budget import (
    compute_open_files_per_store,
    min_open_file_limit,
    raise_open_file_limit,
)
from onceflow.state.restore import StoreKeyLayout
from onceflow.state.rocksdb_database import StoreMemoryBudget
from onceflow.state.store_directory import StoreDirectory
from onceflow.state.store_reader import StoreReader
from onceflow.state.task_store import StoreIdentity, TaskStore

if TYPE_CHECKING:
    from faust.types import AppT

    from onceflow.engine.clients.kafka_clients import KafkaClients

log = EventLogger(__name__)


class StoreManager:
    """Opens and validates the state stores of one application."""

    def __init__(
        self,
        context: WorkerContext,
        clients: KafkaClients,
        topic_creator: TopicCreator,
        sources: Callable[[], Sequence[StateSource]],
        on_store_failed: Callable[[StoreReader, OnceflowError], None],
    ) -> None:
        """Create the manager. ``sources`` returns the application's tables and aggregates."""
        self.restored = 0
        self.on_store_failed = on_store_failed
        self._context = context
        self._sources = sources
        self._clients = clients
        self._topic_creator = topic_creator
        self._budget: StoreMemoryBudget | None = None
        self._identity: StoreIdentity | None = None
        self._delete_retention_ms = DELETE_RETENTION_MS
        self._opened: dict[str, TaskStore] = {}
        self._closing: list[asyncio.Future[None]] = []
        self._stores_max = 1
        self._families_max = 1
        self._warned_index_bytes = 0

    @property
    def directory(self) -> Path:
        """The directory of the stores.

        It is next to the directory of Faust's own tables, which onceflow never changes.
        """
        return Path(self._context.app.conf.appdir) / "onceflow"

    @cached_property
    def liveness_files(self) -> WorkerLivenessFiles:
        """The lock files that show which of this data directory's workers are still alive."""
        return WorkerLivenessFiles(self.directory, self._context.app.conf.id)

    @cached_property
    def static_member_id(self) -> StaticMemberId:
        """The worker's static member id in the consumer group."""
        return StaticMemberId(self.directory, self._context.app.conf.id)

    async def fetch_cluster_and_topic_ids(self) -> StoreIdentity:
        """Return the ids of the cluster and changelog topics, fetching them only once."""
        if self._identity is not None:
            return self._identity
        sources = self._sources()
        names = {t.name: t.changelog_topic_name for t in sources}
        admin = self._clients.admin
        topics = await admin.describe_topics(set(names.values()))
        configs = await self._clients.features.fetch_topic_configs(topics)
        self._topic_creator.cache_topic_limits(configs)
        self._delete_retention_ms = find_delete_retention_ms(sources, configs)
        # Tables with the same partition count share their stores.
        counts = [topic.partition_count for topic in topics.values()]
        self._stores_max = sum(set(counts))
        self._families_max = sum(counts) + self._stores_max
        self._identity = StoreIdentity(
            app=self._context.app.conf.id,
            cluster_id=await admin.fetch_cluster_id(),
            changelog_topic_ids={t: topics[topic].topic_id for t, topic in names.items()},
        )
        return self._identity

    @property
    def trusted_for_ms(self) -> int:
        """How long a store may lag behind its changelogs without missing a tombstone."""
        return self._delete_retention_ms // 2

    async def create_inspector(self) -> ChangelogInspector:
        """Return an inspector for the application's changelogs."""
        ids = (await self.fetch_cluster_and_topic_ids()).changelog_topic_ids
        sources = [each for each in self._sources() if each.name in ids]
        return ChangelogInspector(
            self._clients,
            {each.changelog_topic_name: each.layout for each in sources},
            {each.changelog_topic_name: ids[each.name] for each in sources},
        )

    def list_table_names(self) -> set[str]:
        return {each.name for each in self._sources()}

    def list_sources(self, task: TaskId) -> list[StateSource]:
        """Return the tables and aggregates in a task's store."""
        return [each for each in self._sources() if each.partition_count == task.partition_count]

    def get_task_directory(self, task: TaskId) -> Path:
        return self.directory / f"{task.partition_count}-{task.number}"

    async def close_stores(self, stores: list[TaskStore]) -> None:
        """Close stores on a thread. Each takes about 0.1 s, and longer on a slow disk."""
        if stores:
            await asyncio.shield(self.begin_closing(stores))

    def begin_closing(self, stores: list[TaskStore]) -> asyncio.Future[None]:
        """Like `close_stores`, but return the job instead of waiting for it."""
        for store in stores:
            store.leave_memory_budget()
        job = asyncio.ensure_future(asyncio.to_thread(_close_stores, stores))
        self._closing.append(job)
        job.add_done_callback(self._closing.remove)
        return job

    async def wait_until_closed(self) -> None:
        """Wait for the stores that are being closed to release their directory locks."""
        while self._closing:
            await asyncio.wait(self._closing[:1])

    def flush_open_stores(self) -> None:
        """Write all open stores to disk, as far as the disk allows."""
        for store in [*self._opened.values()]:
            with suppress(OnceflowError):
                store.flush_and_wait()

    def open_store(
        self,
        name: str,
        identity: StoreIdentity,
        tables: list[str],
        suspended: TaskStore | None = None,
    ) -> TaskStore:
        """Open the store of this name within the memory budget of the process."""
        if self._budget is None:
            self._budget = StoreMemoryBudget(
                int(self._context.settings.state_memory_bytes),
                self._compute_open_files_per_store(),
                self._families_max,
            )
        store = self._opened[name] = TaskStore.open(
            self.directory / name,
            identity,
            tables,
            self._budget,
            now_ms=wall_ms(),
            trusted_for_ms=self.trusted_for_ms,
            suspended=suspended,
        )
        store.on_failure = self.on_store_failed
        return store

    def _compute_open_files_per_store(self) -> int:
        """Return how many RocksDB files each store may keep open.

        This also raises the process's open file limit.
        """
        allowed, needed = raise_open_file_limit(), min_open_file_limit(self._stores_max)
        if allowed < needed:
            log.warning(
                LogEvent.OPEN_FILES_FEW,
                allowed=allowed,
                needed=needed,
                advice="Large tables will be slow. Raise the limit on open files with ulimit -n "
                f"{needed}, or with LimitNOFILE= in the systemd unit.",
            )
        return compute_open_files_per_store(allowed, self._stores_max)

    def delete_all_stores(self) -> None:
        """Delete all stores; the state is restored from the changelogs."""
        for path in sorted(self.directory.glob("*-*")):
            StoreDirectory(path).remove()

    def update_metrics(self, index_bytes: int) -> None:
        """Update the metrics for free disk space and RocksDB cache size.

        Log a warning if the RocksDB indexes (``index_bytes``) use more than half of the memory
        budget.
        """
        if self.directory.exists():
            free_bytes = shutil.disk_usage(self.directory).free
            self._context.metrics.update(metric_definitions.DATA_DIRECTORY_FREE, free_bytes)
        if self._budget is not None:
            self._context.metrics.update(
                metric_definitions.ROCKSDB_BLOCK_CACHE, self._budget.cache_bytes()
            )
            if index_bytes > max(self._budget.total_bytes // 2, 2 * self._warned_index_bytes):
                self._warned_index_bytes = index_bytes
                log.warning(
                    LogEvent.STATE_MEMORY_LOW,
                    index_bytes=index_bytes,
                    state_memory_bytes=self._budget.total_bytes,
                    meaning="RocksDB indexes and filters use more than half of the cache; once "
                    "they no longer fit, each lookup takes ten times as long",
                    action=f"set state_memory_bytes={math.ceil(4 * index_bytes / 2**20)}MiB, or "
                    "start more workers",
                )


def _close_stores(stores: list[TaskStore]) -> None:
    with ExitStack() as stack:  # One that fails does not leave the others locked.
        for store in reversed(stores):
            stack.callback(store.close)


def get_store_manager(app: AppT) -> StoreManager:
    """Return the store manager of an app whose broker is ``onceflow://``."""
    return get_component_registry(app)[StoreManager]


SET_LAYOUTS = frozenset({StoreKeyLayout.SETS, StoreKeyLayout.WINDOWED_SETS})


def find_delete_retention_ms(
    sources: Iterable[StateSource], configs: Mapping[str, Mapping[str, str]]
) -> int:
    """Return the shortest ``delete.retention.ms`` of the changelogs that have tombstones."""
    found = (
        configs.get(e.changelog_topic_name, {}) for e in sources if e.layout not in SET_LAYOUTS
    )
    retentions_ms = (int(each.get("delete.retention.ms", DELETE_RETENTION_MS)) for each in found)
    return min(retentions_ms, default=DELETE_RETENTION_MS)


_TEMP_PREFIX = "."
"""The prefix of a lock file's temporary name.

A running worker keeps its lock file locked, so an unlocked file indicates a dead worker. But a
new file is briefly unlocked too. It therefore has a temporary name until it is locked.
"""


class WorkerLivenessFiles:
    """Detects dead workers by means of one lock file per worker in the data directory.

    A worker locks its file while it runs, so an unlocked file belongs to a dead worker.
    """

    def __init__(self, directory: Path, app: str) -> None:
        self._directory = directory / "lives"
        self._app = app
        self._own: tuple[Path, int] | None = None

    def register(self, own: Incarnation) -> None:
        """Create and lock the file that shows that this worker is alive.

        Call this before the worker's first transaction with assigned partitions.
        """
        if self._own is None:
            with suppress(OSError):  # without the file its successor waits, and nothing is lost
                self._own = self._create_locked_file(own)

    def _create_locked_file(self, own: Incarnation) -> tuple[Path, int]:
        self._directory.mkdir(parents=True, exist_ok=True)
        path, temp_path = self._directory / own, self._directory / f"{_TEMP_PREFIX}{own}"
        file = os.open(temp_path, os.O_CREAT | os.O_WRONLY)
        try:
            env.lock_file(file)
            os.write(file, self._app.encode())
            temp_path.rename(path)
        except OSError:
            os.close(file)
            raise
        return path, file

    def unregister(self) -> None:
        """Delete this worker's lock file, so that the worker is not mistaken for a crashed one.

        If the file is left behind, a later worker finds it and fences this worker. So call
        this method only if no fencing is needed: this worker has no open transaction, and
        will not start another.
        """
        if self._own is not None:
            self.remove_files([Incarnation(self._own[0].name)])
            self.release()

    def release(self) -> None:
        """Unlock this worker's lock file, but leave the file in place.

        An unlocked file marks a dead worker. So the next worker that finds the file fences this
        worker. After a clean shutdown, call `unregister` instead.
        """
        if self._own is not None:
            os.close(self._own[1])
            self._own = None

    def find_dead_workers(self) -> frozenset[Incarnation]:
        """Return the worker instances whose lock files show that they have died.

        After fencing these instances, call `remove_files` to delete their lock files.
        """
        if not self._directory.is_dir():
            return frozenset()
        return frozenset(
            Incarnation(path.name)
            for path in self._directory.iterdir()
            if not path.name.startswith(_TEMP_PREFIX) and self._is_dead(path)
        )

    def _is_dead(self, path: Path) -> bool:
        try:
            file = os.open(path, os.O_RDONLY)
        except OSError:  # another worker has fenced it meanwhile
            return False
        try:
            env.lock_file(file)
            return os.read(file, 1_000) == self._app.encode()
        except OSError:  # the worker is alive
            return False
        finally:
            os.close(file)

    def remove_files(self, incarnations: Iterable[Incarnation]) -> None:
        """Remove the lock files of these worker instances.

        A leftover lock file makes a later worker fence the file's owner. So pass only instances
        that no longer need to be fenced.
        """
        for incarnation in incarnations:
            with suppress(OSError):
                (self._directory / incarnation).unlink(missing_ok=True)
