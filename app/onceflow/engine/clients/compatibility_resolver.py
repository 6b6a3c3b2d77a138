"""Decides which release's behaviour an application keeps, and has its workers store the choice.

`decisions.compatibility` lists the differences. The release comes from the first of these sources
that is available:

1. The setting ``compatibility``.
2. The application's offset backup topic; see `compatibility_records`.
3. That topic of the version that it replaces, or of the application that ``--into`` copies.
4. Its committed offsets, which show only whether it has run at all.

Every process reads the first three before it encodes anything. A worker then confirms the result
before it joins the consumer group, and never changes it afterwards. Some behaviours are decided for
each agent; see `agent_behaviors`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

from onceflow.decisions.compatibility import (
    CURRENT_RELEASE,
    KEY_FORMAT_BEHAVIORS,
    KeptBehavior,
    list_behaviors,
)
from onceflow.engine.clients.kafka_clients import log_pending_offsets
from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.clients.shared_lookups import SharedLookups
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.agent_behaviors import (
    DeclaredAgent,
    EarlierDeployment,
    build_choice_records,
    is_kept_by_agent,
)
from onceflow.engine.metadata.compatibility_records import (
    ReleaseHistory,
    ReleaseSource,
    WorkerRelease,
    build_compatibility_records,
    find_release_history,
    list_worker_releases,
)
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.engine.metadata.values import KeyFormatRecord
from onceflow.errors import ConfigError, OnceflowError
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetReadConsistency, OffsetsPending
from onceflow.limits import OFFSETS_S_MAX
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.topic_creation import TopicCreator
    from onceflow.engine.clients.worker_context import WorkerContext
    from onceflow.engine.metadata.records import MetadataRecord
    from onceflow.engine.metadata.store import MetadataRecords

log = EventLogger(__name__)

SETTING_ADVICE: Final = (
    "Set compatibility= (ONCEFLOW_COMPATIBILITY) to the onceflow release that the application last "
    f'ran, or to "{CURRENT_RELEASE}" if it is new or comes from Faust. '
    "See 'onceflow docs upgrading'."
)

_NEW: Final = ReleaseHistory(CURRENT_RELEASE, ReleaseSource.NEW)
_UNRECORDED: Final = ReleaseHistory("0.1.3", ReleaseSource.UNRECORDED)
"""The assumption for state of unknown origin: like 0.1.0 and Faust, 0.1.3 constructs entries."""

_NO_BACKUP: Final = ReleaseHistory("0.2.0", ReleaseSource.NO_BACKUP)
"""The assumption if nothing can be stored: the last release that lacked the setting.

It applies to a new application too, whose second start would otherwise differ from its first.
"""


class CompatibilityResolver:
    """Keeps ``context.compatibility`` in line with the settings and the application's history.

    Attributes:
        release: The release whose behaviour is in effect.
        source: The reason for that release.
        key_format: The key format that is in effect.
        last_worker: The worker that most recently took over partitions, if any.
        loaded_metadata: The records in which `load` has looked for the history.
        inherited_metadata: The records of the application that a new one replaces or copies.
        savepoint: The deployment that a command is about to restore, if any.
        agent_choices: Whether a behaviour is kept by an agent, for those that it can affect.
    """

    def __init__(
        self,
        context: WorkerContext,
        clients: KafkaClients,
        topic_creator: TopicCreator,
        offset_backup: OffsetBackup,
    ) -> None:
        self._context = context
        self._clients = clients
        self._topic_creator = topic_creator
        self._backup = offset_backup
        self._lookups = SharedLookups(clients)
        self._is_loaded = self._is_confirmed = False
        self._metadata_at_start = NO_METADATA
        self._checked_workers: set[WorkerRelease] = set()
        self._checked_outputs: set[str] = set()
        self._has_reported_assumption = False
        self._reported: set[str] = set()
        self.last_worker: WorkerRelease | None = None
        self.loaded_metadata = NO_METADATA
        self.inherited_metadata = NO_METADATA
        self.savepoint: EarlierDeployment | None = None
        self.agent_choices: dict[tuple[KeptBehavior, str], bool] = {}
        self._adopt(_NEW)

    @property
    def has_backup(self) -> bool:
        """Whether an offset backup topic can show what the application has done so far."""
        return self._history is not _NO_BACKUP

    def describe(self) -> str:
        """Return a sentence that says which release is in effect, and why."""
        verb = "is assumed to need" if self.source.is_assumption else "has"
        return (
            f"the application {verb} the behaviour of onceflow {self.release}, because "
            f"{self.source.value}"
        )

    def format_settings(self) -> str:
        """Return the settings that select the release and the quoting that are in effect."""
        form = "quoted" if self.key_format.is_quoted else "plain"
        return f'compatibility="{self.release}" and typed_keys="{form}"'

    def _adopt(self, history: ReleaseHistory) -> None:
        """Put the behaviour of ``history`` into effect, unless the settings override it."""
        settings, self._history = self._context.settings, history
        self.release, self.source = history.release, history.source
        selected = frozenset[KeptBehavior]()
        if settings.compatibility != "auto":
            self.release, self.source = settings.compatibility, ReleaseSource.SETTING
            selected = list_behaviors(self.release)
        # Neither an assumption nor a change of the release may separate keys from their state.
        is_quoted, is_inherited = history.key_format or (
            KeptBehavior.QUOTED_KEYS in selected,
            KeptBehavior.GROUP_BY_KEYS_CONVERTED in selected,
        )
        if settings.typed_keys != "auto":
            is_quoted = settings.typed_keys == "quoted"
        self.key_format = KeyFormatRecord(is_quoted, is_inherited)
        kept = list_behaviors(self.release) - KEY_FORMAT_BEHAVIORS
        if is_quoted:
            kept |= {KeptBehavior.QUOTED_KEYS}
        if is_inherited or not self.has_backup:
            kept |= {KeptBehavior.GROUP_BY_KEYS_CONVERTED}
        self._context.compatibility.kept = kept
        self._context.compatibility.release = self.release

    # -- every process --

    async def load(self) -> None:
        """Read the application's history from Kafka, unless this process has already done so."""
        if not self._is_loaded:
            await self._lookups.run("history", self._load_history)

    async def load_for_command(self) -> None:
        """Read the history, and keep it even if the app then runs on in-memory topics."""
        await self.load()
        self._is_confirmed = True

    async def check_producer_cluster(self) -> None:
        """Reject a ``broker_producer`` on another cluster, unless an earlier release accepted it.

        An assumed release does not count: on Faust, the output did go to that cluster.
        """
        is_kept = KeptBehavior.PRODUCER_CLUSTER_IGNORED in self._context.compatibility.kept
        await self._clients.check_single_cluster(
            only_warns=is_kept and not self.source.is_assumption
        )

    async def check_output(self, topic: str) -> None:
        """Warn if a process without a worker may have sent to ``topic`` on an unknown release."""
        if self.source.is_assumption and topic not in self._checked_outputs:
            await self._lookups.run(f"output {topic}", partial(self._warn_if_used, topic))

    async def _warn_if_used(self, topic: str) -> None:
        with suppress(OnceflowError):  # The send itself reports what prevents it.
            if not self._has_reported_assumption and await self._has_had_records([topic]):
                self._report_assumption()
        self._checked_outputs.add(topic)

    def _report_assumption(self) -> None:
        self._has_reported_assumption = True
        log.warning(
            LogEvent.COMPATIBILITY_ASSUMED,
            release=self.release,
            meaning=self.describe(),
            action=SETTING_ADVICE,
        )

    async def _load_history(self) -> None:
        backup, app_id = self._backup, str(self._context.app.conf.id)
        own = backup.store.snapshot if backup.has_read_topic else await self._read_metadata(app_id)
        history = find_release_history(own or NO_METADATA) or await self._read_inherited_history()
        if not self._is_loaded:  # A send from another thread may finish after the worker started.
            self.loaded_metadata = own or NO_METADATA
            self.last_worker = next(reversed(list_worker_releases(own or NO_METADATA)), None)
            self._adopt(history or (_NO_BACKUP if own is None else _NEW))
            self._is_loaded = True

    async def _read_inherited_history(self) -> ReleaseHistory | None:
        predecessor = self._context.settings.predecessor
        other = predecessor or self._context.original_app_id
        self.inherited_metadata = (
            (await self._read_metadata(other) or NO_METADATA) if other else NO_METADATA
        )
        history = find_release_history(self.inherited_metadata)
        if history is None or predecessor:
            return history
        return history._replace(key_format=None)  # A copy shares no state and no output topic.

    async def _read_metadata(self, app_id: str) -> MetadataRecords | None:
        """Read an application's offset backup topic; None if it is missing or access is denied."""
        backup = OffsetBackup(app_id, self._clients, self._topic_creator)
        with suppress(ConfigError):
            if await self._clients.admin.describe_topics([backup.topic]):
                return await backup.read_stable_metadata()
        return None

    async def predict(self, inputs: Collection[str], changelogs: Collection[str]) -> None:
        """Adopt what a worker with a usable offset backup would choose, and write nothing."""
        await self.load()
        if self._history in (_NEW, _NO_BACKUP):
            self._adopt(_UNRECORDED if await self._has_run(inputs, changelogs) else _NEW)

    def assume_first_start(self) -> None:
        """Take the application for a new one if it lacks a backup that workers would create."""
        if not self.has_backup and self._context.app.conf.topic_allow_declare:
            self._adopt(_NEW)

    async def _has_run(self, inputs: Collection[str], changelogs: Collection[str]) -> bool:
        """Return whether onceflow has committed offsets, or Faust has left offsets and state."""
        committed = await self._clients.offsets.fetch_committed(
            self._context.app.conf.id,
            await self._list_partitions(inputs),
            OffsetReadConsistency.LATEST,
            OFFSETS_S_MAX,
        )
        markers = [at.metadata for at in committed.values() if at.offset is not None]
        if any(markers):
            return True
        # Offsets alone may only say where a new application is to start.
        return bool(markers) and await self._has_had_records(changelogs)

    async def _has_had_records(self, topics: Collection[str]) -> bool:
        partitions = await self._list_partitions(topics)
        ends = await self._clients.admin.fetch_end_offsets(partitions) if partitions else {}
        return any(ends.values())

    async def _list_partitions(self, topics: Collection[str]) -> list[Partition]:
        found = await self._clients.admin.describe_topics(topics)
        return [Partition(name, n) for name, at in found.items() for n in range(at.partition_count)]

    def build_records(self) -> list[MetadataRecord]:
        """Return the records that store the behaviour. The release, which implies them, is last."""
        kept = self._context.compatibility.kept
        choices = {key: each for key, each in self.agent_choices.items() if key[0] in kept}
        own = build_compatibility_records(self.release, self.source, self.key_format)
        return [*build_choice_records(choices), *own]

    # -- single agents --

    async def is_key_order_ignored(self, agent: Any, pending_topic: str) -> bool:
        """Return whether the history gives an agent `KEY_ORDER_IGNORED`, and adopt nothing."""
        app_id, behavior = str(self._context.app.conf.id), KeptBehavior.KEY_ORDER_IGNORED
        own = await self._read_metadata(app_id) or NO_METADATA
        if find_release_history(own) is None:
            await self._read_inherited_history()
        deployments, declared = self._list_deployments(own, behavior), self._describe_agent(agent)
        history = find_release_history(deployments[0].metadata) if deployments else None
        is_kept = is_kept_by_agent(behavior, declared, deployments)
        has_run, has_topic = history is not None, False
        # An assumption must neither add a pending topic to a running application, nor abandon it.
        with suppress(ConfigError):  # ACLs that hide the topic prove that it is not used.
            if self._context.settings.compatibility != "auto":
                has_run = True
                has_topic = history is None and await self._has_run([pending_topic], ())
            elif history and not history.source.is_assumption:
                return is_kept and behavior in list_behaviors(history.release)
            else:
                has_run = has_run or await self._has_run(declared.inputs, ())
                has_topic = bool(await self._clients.admin.describe_topics([pending_topic]))
        return is_kept and has_run and not has_topic

    def is_kept_by(self, agent: Any, behavior: KeptBehavior) -> bool:
        """Return whether an agent keeps a behaviour that affects it, after `load`."""
        if behavior not in self._context.compatibility.kept:
            return False
        if (key := (behavior, agent.name)) not in self.agent_choices:
            deployments = self._list_deployments(self.loaded_metadata, behavior)
            is_kept = is_kept_by_agent(behavior, self._describe_agent(agent), deployments)
            self.agent_choices[key] = is_kept
        return self.agent_choices[key]

    def ignores_retry_after(self, agent: Any) -> bool:
        is_affected = agent.transient is None and agent.rate_limit is None
        return is_affected and self.is_kept_by(agent, KeptBehavior.RETRY_AFTER_IGNORED)

    def decide_for_agents(self) -> None:
        """Complete ``agent_choices`` with those that the declarations did not need."""
        for agent in cast("Iterable[Any]", self._context.app.agents.values()):
            if agent.deduplication is not None:
                self.is_kept_by(agent, KeptBehavior.TOMBSTONES_DEDUPLICATED)
            self.ignores_retry_after(agent)

    def get_choices_for_restore(self) -> dict[tuple[KeptBehavior, str], bool]:
        """Return the ``agent_choices`` that matter under the release of the ``savepoint``."""
        saved, choices = self.savepoint, self.agent_choices.items()
        return {key: each for key, each in choices if saved and saved.has_behavior(key[0])}

    def _describe_agent(self, agent: Any) -> DeclaredAgent:
        app = self._context.app
        inputs = getattr(agent.channel, "topics", ())
        return DeclaredAgent(str(app.conf.id), agent.name, inputs, app.agents.keys())

    def _list_deployments(
        self, own: MetadataRecords, behavior: KeptBehavior
    ) -> list[EarlierDeployment]:
        """Return the deployments in which agents may have run. The first one has the release."""
        app_id, settings = str(self._context.app.conf.id), self._context.settings
        latest = EarlierDeployment(app_id, own, {})
        if find_release_history(own) is None:
            other = settings.predecessor or self._context.original_app_id or app_id
            latest = EarlierDeployment(other, self.inherited_metadata, settings.old_names)
        if self.savepoint is not None:
            return [self.savepoint, latest] if latest.has_behavior(behavior) else [self.savepoint]
        return [latest] if find_release_history(latest.metadata) else []

    # -- workers --

    async def confirm(self, inputs: Collection[str], changelogs: Collection[str]) -> None:
        """Make a worker's final choice, once it has declared the offset backup topic."""
        if self._is_confirmed:
            return
        if self._backup.is_enabled:
            await self.predict(inputs, changelogs)
            # The offsets may come from a worker that has just stored the release with them.
            if self._history is _UNRECORDED:
                await self._read_to_end(inputs)
            metadata = self._backup.store.snapshot
            self._adopt(find_release_history(metadata) or self._history)
            self._metadata_at_start = metadata
            self._checked_workers = set(list_worker_releases(metadata)[:-1])
        else:
            self._adopt(_NO_BACKUP if self._history is _NEW else self._history)
        self._is_confirmed = True
        self.decide_for_agents()
        self.compare_with_stored(self._metadata_at_start)
        kept = sorted(map(str, self._context.compatibility.kept))
        if self.source.is_assumption:
            self._report_assumption()
        elif kept:
            log.info(LogEvent.COMPATIBILITY_KEPT, release=self.release, kept=kept)

    async def _read_to_end(self, inputs: Collection[str]) -> MetadataRecords:
        while True:
            try:
                return await self._backup.read_metadata()
            except OffsetsPending as error:
                log_pending_offsets(self._context, error)
            # The open transaction may be a killed command's. Its guard makes this read raise.
            partitions = await self._list_partitions(inputs)
            await self._clients.read_offsets(partitions, OffsetReadConsistency.LATEST)

    def compare_with_stored(self, metadata: MetadataRecords) -> None:
        """Prepare the records for the worker's next claim, and warn about workers that differ."""
        if not (self._is_confirmed and self._backup.is_enabled):
            return
        own = self.build_records()
        # What another worker has stored since this one started is the more recent choice.
        now, before = (
            dict(each.select(kinds.AGENT_BEHAVIOR, kinds.KEY_FORMAT, kinds.RELEASE))
            for each in (metadata, self._metadata_at_start)
        )
        self._backup.store.set_claim_records(
            each for each in own if before.get(each.key) == now.get(each.key) != each.value
        )
        stored = metadata.get(kinds.RELEASE)
        if stored and stored != self._metadata_at_start.get(kinds.RELEASE):
            self._warn_if_different("another worker has selected", stored.release)
        workers = list_worker_releases(metadata)
        for worker in workers:
            if worker.release is not None and worker not in self._checked_workers:
                self._warn_if_different(f"the worker {worker.name} has run", worker.release)
        self.last_worker = next(reversed(workers), None)

    def _warn_if_different(self, subject: str, release: str) -> None:
        differences = list_behaviors(release) ^ list_behaviors(self.release)
        differences -= KEY_FORMAT_BEHAVIORS
        if differences and release not in self._reported:
            self._reported.add(release)
            log.warning(
                LogEvent.COMPATIBILITY_DIFFERS,
                release=self.release,
                other=release,
                differences=sorted(map(str, differences)),
                meaning=f"{subject} onceflow {release}, but this worker has the behaviour of "
                f"{self.release}; a program that depends on a difference gets other results",
                action="Run all workers with the same compatibility= (ONCEFLOW_COMPATIBILITY). "
                "See 'onceflow docs upgrading'.",
            )
