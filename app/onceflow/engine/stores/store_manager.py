"""Opens the stores of an application on this machine, within one memory budget.

A store is used only if it was filled from the present changelogs, so the ids of cluster and topics
are read first.

Before any state is used, the changelogs are checked: those that other programs made may delete rows
by age (stock Faust makes those of windowed tables with ``compact,delete``) or compact set
operations, and a restore cannot notice what is gone. Topics that certainly lose state are refused;
for those that may lose it later, the command that mends them is logged.

*Lives* beside the stores show which workers died and may have left a transaction open. A committed
marker names the worker that wrote it, but a worker that is killed in its first transaction has
committed none. Then the next worker would wait half a minute for Kafka to end that transaction. So
each worker makes a file before its first transaction, and holds a lock on the file, which ends with
the process.
"""

from __future__ import annotations

import math
import os
import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from onceflow.engine.clients.components import components_of
from onceflow.engine.clients.context import Context, wall_ms
from onceflow.engine.clients.topic_creation import Declarations, cuts_off, loses_rows
from onceflow.engine.stores.static_member_id import LastingName
from onceflow.environment import env
from onceflow.errors import DataAtRisk, TopologyError
from onceflow.ids import Incarnation
from onceflow.observe import catalogue
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.state.database import MemoryBudget
from onceflow.state.directory import StoreDirectory
from onceflow.state.open_file_budget import files_needed, files_per_store, raise_limit
from onceflow.state.restore import KeyLayout
from onceflow.state.task_store import StoreIdentity, TaskStore

if TYPE_CHECKING:
    from faust.types import AppT

    from onceflow.engine.clients.kafka_clients import Clients

log = EventLogger(__name__)


class ChangelogOwner(Protocol):
    """A table or aggregate, whose state is backed by a changelog topic."""

    @property
    def name(self) -> str:
        """The name of the table or aggregate."""
        ...

    @property
    def changelog_topic_name(self) -> str:
        """The name of its changelog topic."""
        ...


class Stores:
    """The stores of one application."""

    def __init__(
        self,
        context: Context,
        clients: Clients,
        declarations: Declarations,
        sources: Callable[[], Sequence[ChangelogOwner]],
    ) -> None:
        """Open no store yet; ``declarations`` get the settings of the changelogs."""
        self.restored = 0
        self._context = context
        self._sources = sources
        self._clients = clients
        self._declarations = declarations
        self._budget: MemoryBudget | None = None
        self._identity: StoreIdentity | None = None
        self._delete_retention_ms = DELETE_RETENTION_MS
        self._stores_max = 1
        self._families_max = 1
        self._warned_index_bytes = 0

    @property
    def directory(self) -> Path:
        """Directory of the stores, beside Faust's own tables, which are never changed."""
        return Path(self._context.app.conf.appdir) / "onceflow"

    @cached_property
    def lives(self) -> Lives:
        """The workers that used this directory, and died."""
        return Lives(self.directory, self._context.app.conf.id)

    @cached_property
    def lasting_name(self) -> LastingName:
        """The worker's name in the consumer group."""
        return LastingName(self.directory, self._context.app.conf.id)

    async def identify(self) -> StoreIdentity:
        """Return the cluster and the changelog topics that the state belongs to; read once.

        Raises:
            TopologyError: a changelog is configured to lose state; see `check_changelogs`.
        """
        if self._identity is not None:
            return self._identity
        sources = self._sources()
        names = {t.name: t.changelog_topic_name for t in sources}
        admin = self._clients.admin
        topics = await admin.topics(set(names.values()))
        configs = await self._clients.features.topic_configs(topics)
        self._declarations.note_bounds(configs)
        self._delete_retention_ms = check_changelogs(
            sources, configs, self._clients.config.bootstrap_servers
        )
        # Tables with as many partitions share their stores.
        counts = [topic.partition_count for topic in topics.values()]
        self._stores_max = sum(set(counts))
        self._families_max = sum(counts) + self._stores_max
        self._identity = StoreIdentity(
            app=self._context.app.conf.id,
            cluster_id=await admin.cluster_id(),
            changelog_topic_ids={t: topics[topic].topic_id for t, topic in names.items()},
        )
        return self._identity

    async def check_beginnings(self, cut: Mapping[str, str]) -> None:
        """Refuse to restore from changelogs whose beginning was deleted, by the names of tables."""
        configs = await self._clients.admin.topic_configs(cut.values())
        for table, topic in cut.items():
            if loses_rows(configs.get(topic, {})):
                command = _command(
                    self._clients.config.bootstrap_servers, topic, "cleanup.policy=compact"
                )
                raise DataAtRisk(
                    f"Kafka's retention (by age or size) has deleted entries of table {table} from "
                    f"its changelog {topic}, and this data directory does not have them, so their "
                    "values would be lost. No records were processed. If another data directory of "
                    "the application has the entries, start the worker there. Otherwise, stop "
                    f"further deletion with '{command}', then reprocess the input with 'onceflow "
                    "reset MODULE:APP --to earliest --execute'. See app/docs/troubleshooting.md."
                )

    def open(self, name: str, identity: StoreIdentity, tables: list[str]) -> TaskStore:
        """Open the store of this name within the memory budget of the process."""
        if self._budget is None:
            self._budget = MemoryBudget(
                int(self._context.settings.state_memory_bytes),
                self._files_per_store(),
                self._families_max,
            )
        self.directory.mkdir(parents=True, exist_ok=True)
        return TaskStore.open(
            self.directory / name,
            identity,
            tables,
            self._budget,
            now_ms=wall_ms(),
            trusted_for_ms=self._delete_retention_ms // 2,
        )

    def _files_per_store(self) -> int:
        """Return how many table files a store may keep open; too few make look-ups slow."""
        allowed, needed = raise_limit(), files_needed(self._stores_max)
        if allowed < needed:
            log.warning(
                LogEvent.OPEN_FILES_FEW,
                allowed=allowed,
                needed=needed,
                advice="Large tables will be slow. Raise the limit on open files with ulimit -n "
                f"{needed}, or with LimitNOFILE= in the systemd unit.",
            )
        return files_per_store(allowed, self._stores_max)

    def remove(self) -> None:
        """Delete all stores; the state is restored from the changelogs."""
        for path in sorted(self.directory.glob("*-*")):
            StoreDirectory(path).remove()

    def measure(self, index_bytes: int) -> None:
        """Measure memory and free disk space; warn when the stores' indexes outgrow the cache."""
        if self.directory.exists():
            free_bytes = shutil.disk_usage(self.directory).free
            self._context.metrics.update(catalogue.DATA_DIRECTORY_FREE, free_bytes)
        if self._budget is not None:
            self._context.metrics.update(catalogue.ROCKSDB_BLOCK_CACHE, self._budget.cache_bytes())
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


def stores_of(app: AppT) -> Stores:
    """Return the stores of an app whose broker is ``onceflow://``."""
    return components_of(app)[Stores]


DELETE_RETENTION_MS = 86_400_000
"""Kafka's default ``delete.retention.ms``. A store is trusted for half of it: later, tombstones may
be gone from the changelog, and deleted keys would come back."""

_OPERATIONS = frozenset({KeyLayout.SETS, KeyLayout.WINDOWED_SETS})


def check_changelogs(
    sources: Iterable[Any], configs: Mapping[str, Mapping[str, str]], bootstrap: str
) -> int:
    """Check the configuration of all changelogs; returns the shortest ``delete.retention.ms``.

    ``bootstrap`` names the brokers in the commands that messages suggest.

    Raises:
        TopologyError: a log of set operations is compacted, so that members are lost or come back.
    """
    retentions_ms: list[int] = []
    for source in sources:
        topic = source.changelog_topic_name
        config = configs.get(topic, {})
        policies = set(config.get("cleanup.policy", "compact").split(","))
        if source.layout in _OPERATIONS:
            _check_operations(source.name, topic, policies, config, bootstrap)
            continue
        retentions_ms.append(int(config.get("delete.retention.ms", DELETE_RETENTION_MS)))
        if loses_rows(config):
            log.warning(
                LogEvent.CHANGELOG_CONFIG,
                table=source.name,
                topic=topic,
                cleanup_policy=",".join(sorted(policies)),
                retention_ms=config.get("retention.ms"),
                meaning="retention deletes entries that were not updated recently from the "
                "changelog, although the table still has them; the next restore would lose them",
                action=_command(bootstrap, topic, "cleanup.policy=compact"),
            )
    return min(retentions_ms, default=DELETE_RETENTION_MS)


def _check_operations(
    table: str, topic: str, policies: set[str], config: Mapping[str, str], bootstrap: str
) -> None:
    keep = _command(bootstrap, topic, "cleanup.policy=delete,retention.ms=-1,retention.bytes=-1")
    if "compact" in policies:
        raise TopologyError(
            f"The changelog {topic} of the set table {table} is compacted, but a set table needs "
            "every operation in its changelog. Compaction has removed set members or will do so, "
            f"and workers will not run with this setting. Change it with '{keep}'. If the topic "
            "has been compacted for a long time, also rebuild the sets from their input."
        )
    if cuts_off(config):
        log.warning(
            LogEvent.CHANGELOG_CONFIG,
            table=table,
            topic=topic,
            retention_ms=config.get("retention.ms"),
            retention_bytes=config.get("retention.bytes"),
            meaning="retention deletes old operations from the changelog, so the set members that "
            "they added would be missing after the next restore",
            action=keep,
        )


def _command(bootstrap: str, topic: str, config: str) -> str:
    return (
        f"kafka-configs.sh --bootstrap-server {bootstrap} --alter --entity-type topics "
        f"--entity-name {topic} --add-config {config}"
    )


_BEGINNING = "."
"""Begins the name of a file that is not locked yet."""


class Lives:
    """The workers of one application that started in a data directory."""

    def __init__(self, directory: Path, app: str) -> None:
        self._directory = directory / "lives"
        self._app = app
        self._own: tuple[Path, int] | None = None

    def begin(self, own: Incarnation) -> None:
        """Record this worker; call it before its first transaction with partitions."""
        if self._own is None:
            with suppress(OSError):  # without a note its successor waits, and nothing is lost
                self._own = self._noted(own)

    def _noted(self, own: Incarnation) -> tuple[Path, int]:
        self._directory.mkdir(parents=True, exist_ok=True)
        path, beginning = self._directory / own, self._directory / f"{_BEGINNING}{own}"
        file = os.open(beginning, os.O_CREAT | os.O_WRONLY)
        try:
            env.lock_file(file)
            os.write(file, self._app.encode())
            beginning.rename(path)
        except OSError:
            os.close(file)
            raise
        return path, file

    def end(self) -> None:
        """Record that this worker has no open transaction, and will have none."""
        if self._own is not None:
            self.forget([Incarnation(self._own[0].name)])
            self.release()

    def release(self) -> None:
        """Let this worker count as dead, so that its successor fences it."""
        if self._own is not None:
            os.close(self._own[1])
            self._own = None

    def dead(self) -> frozenset[Incarnation]:
        """Return the workers that died; `forget` them once they are fenced."""
        if not self._directory.is_dir():
            return frozenset()
        return frozenset(
            Incarnation(path.name)
            for path in self._directory.iterdir()
            if not path.name.startswith(_BEGINNING) and self._is_dead(path)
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

    def forget(self, incarnations: Iterable[Incarnation]) -> None:
        """Forget workers that need not be fenced any more."""
        for incarnation in incarnations:
            with suppress(OSError):
                (self._directory / incarnation).unlink(missing_ok=True)
