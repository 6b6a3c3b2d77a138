"""Resolves topic patterns to lists of topics, in the same way for workers and commands.

A list follows from the cluster's topics, the program, and the records that earlier claims have
stored. `commit.pattern_watcher` explains how running workers change it.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass
from statistics import mode
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec import UNSET

from onceflow.decisions.dataflow import Access
from onceflow.decisions.topic_patterns import (
    MatchedTopics,
    describe_loss,
    find_app_ids,
    find_internal_suffix,
    is_late_topic,
    is_reserved_topic,
    matches_any,
    name_loss,
)
from onceflow.decisions.upgrade.cutover import STANDALONE_ROLE, UpgradeStage
from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords
from onceflow.engine.metadata.upgrade_records import find_role, find_stored_edges, find_version_info
from onceflow.engine.metadata.values import PatternTopic
from onceflow.engine.topology.internal_topics import InternalTopicDetector, TopicOwner
from onceflow.errors import ConfigError
from onceflow.ids import LATE_SUFFIX, PATTERN_REPARTITION_SUFFIX, is_same_topic
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.output_name_suffix import iter_names_in_copy, list_name_suffixes, remove_name_suffix

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.topic_creation import TopicCreator
    from onceflow.engine.topology.partition_dependence import PartitionDependence
    from onceflow.kafka.admin import TopicDescription

_LOOKUP_DELAYS_S: Final = (0, 1.0, 1.0)
"""A known topic counts as deleted only if all these lookups lack it, because a broker may lag."""

_OWN_PARTITIONING: Final = frozenset(
    {
        DiagnosticKind.TABLE_KEY_SPLIT,
        DiagnosticKind.TABLE_KEY_ELSEWHERE,
        DiagnosticKind.RECORD_KEY_ELSEWHERE,
        DiagnosticKind.PARTITIONERS_DIFFER,
        DiagnosticKind.PARTITIONER_CHANGED,
    }
)
"""A program that ignores one of these may rely on partitions that its producers choose."""


class Rejection(NamedTuple):
    """Why a matching topic is not read, and what would change that."""

    cause: str
    action: str
    is_denied: bool = False


class PatternScan(NamedTuple):
    """The result of one look at the cluster.

    Fields:
        topics: The topics that the patterns must read.
        forwarded: For each pattern that repartitions, by its placeholder, the topics concerned.
        deleted: The former ids of the topics that were read, and are gone or recreated.
        lost: Describes the deleted topics that are not known to have been processed to their end.
        reports: The keys of the workers' reports on deleted topics.
        rejected: The topics that cannot be read. They stop the worker, unless they are ignored.
        outputs: The matching topics that the application, or another version of it, writes.
        stored: The stored list on which the result is based.
        matching: All names that match a pattern.
        waiting: The topics that cannot join yet, or only lack the ACL to read them.
        undecided: The empty topics whose names look internal.
    """

    topics: dict[str, TopicDescription]
    forwarded: dict[str, list[str]]
    deleted: dict[str, str]
    lost: dict[str, str]
    reports: Collection[str]
    rejected: dict[str, Rejection]
    outputs: dict[str, TopicDescription]
    stored: dict[str, PatternTopic]
    matching: frozenset[str]
    waiting: frozenset[str]
    undecided: dict[str, TopicDescription]


@dataclass(eq=False)
class PatternResolver:
    """Finds the topics of an application's patterns, and gives them to its declarations.

    Attributes:
        joined: The topics that the patterns read now.
    """

    dependence: PartitionDependence
    clients: KafkaClients
    topic_creator: TopicCreator

    def __post_init__(self) -> None:
        self.context, self.backup = self.dependence.context, self.dependence.offset_backup
        self._graph, self._topology = self.dependence.graph, self.context.topology
        self.joined: dict[str, TopicDescription] = {}
        self.forwarded: dict[str, list[str]] = {}
        self.forwarders: list[Any] = []
        self._examined: Mapping[str, PatternTopic] = {}
        self._deleted: set[tuple[str, str]] = set()
        self._peer: OffsetBackup | None = None
        self._news: tuple[MetadataRecords, int, bool] | None = None
        self._placeholder_error: ConfigError | None = None
        self.detector = InternalTopicDetector(self.clients, self.topic_creator)

    async def resolve(
        self, await_reports: Callable[[PatternScan], Awaitable[PatternScan]] | None = None
    ) -> PatternScan:
        """Set the lists before the tables get their partition counts."""
        self._set_lists(())
        if await self.clients.admin.describe_topics([self.backup.topic]):
            self._graph.add_stored_edges(
                find_stored_edges(await self.backup.read_stable_metadata())
            )
        scan = await self.scan(is_start=True)
        if await_reports is not None:
            scan = await await_reports(scan)
        self.apply(scan, is_first_start=self.backup.store.get(kinds.MANIFEST) is None)
        self.report_rejections(scan, scan.rejected)
        return scan

    # -- finding the topics --

    async def scan(self, *, is_start: bool = False) -> PatternScan:
        """Look at the cluster, with the metadata that was last read."""
        metadata = self.backup.store.snapshot
        stored = self._read_list(metadata)
        known = {name: each.topic_id for name, each in self.joined.items()}
        listed = {name: each.topic_id for name, each in stored.items() if not each.is_output}
        expected = {*(known | listed).items()} - self._deleted
        found, app_ids, names = await self._find_topics(expected)
        deleted = {n: at for n, at in (*listed.items(), *known.items()) if not _has(found, n, at)}
        self._deleted.update(deleted.items())
        inputs = self._select_inputs(names, app_ids)
        gone = {
            n: at for n, at in listed.items() if n not in names - inputs and not _has(found, n, at)
        }
        peer, is_active = await self._read_peer(metadata, app_ids, is_start=is_start)
        written = self._list_outputs(metadata) | _list_outputs_of_version(peer)
        written |= self._list_outputs_of_copies(written, app_ids, names)
        written |= {n for n, e in stored.items() if e.is_output and _has(found, n, e.topic_id)}
        outputs = {name: found.pop(name) for name in written & found.keys()}
        members = {n for n, at in (*listed.items(), *known.items()) if _has(found, n, at)}
        owners = await self._find_owners({n: found[n] for n in found.keys() - members}, names)
        skipped = {n: found.pop(n) for n, each in owners.items() if each is not TopicOwner.USER}
        undecided = {n: e for n, e in skipped.items() if owners[n] is TopicOwner.UNDECIDED}
        awaited = () if is_active else peer.get(kinds.PATTERNS)
        for name in found.keys() - members:
            is_ahead = matches_any(awaited, name) and peer.get(kinds.PATTERN_TOPIC, name) is None
            if is_ahead or self._must_wait(found[name], is_start=is_start):
                del found[name]
        for pattern in self._topology.patterns.values() if is_start else ():
            has_match = any(map(pattern.regex.match, found))
            await self._plan_placeholder(pattern, found if has_match else undecided, members, peer)
        is_new = is_start and metadata.get(kinds.MANIFEST) is None
        misfits = self._find_misfits(found, stored, names)
        rejected = self._find_rejections(found, misfits, names, is_frozen=bool(peer) and not is_new)
        rejected |= {n: _reject_lookalike(n) for n in skipped if owners[n] is TopicOwner.UNKNOWN}
        rejected |= await self._find_cut_off_inputs(outputs, metadata)
        topics = {name: found[name] for name in sorted(found.keys() - rejected.keys())}
        refused = [n for n, each in rejected.items() if not each.is_denied or self.is_ignored(n)]
        settled = {*topics, *outputs, *refused, *skipped}
        return PatternScan(
            topics=topics,
            forwarded={
                name: forwarded
                for name, pattern in self._topology.patterns.items()
                if (forwarded := [each for each in topics if name in misfits.get(each, ())])
                or pattern.repartition_topic in names
                or name in self.forwarded
            },
            deleted=deleted,
            lost=self._find_losses(gone, metadata),
            reports=[*metadata.scan(kinds.PATTERN_PROGRESS)],
            rejected=rejected,
            outputs=outputs,
            stored=stored,
            matching=self._select_matching(names),
            waiting=frozenset(inputs - settled),
            undecided=undecided,
        )

    def is_ignored(self, name: str) -> bool:
        """Return whether the program states that it continues without a topic that is rejected."""
        return self.context.diagnostics.is_silenced(DiagnosticKind.PATTERN_TOPIC_REJECTED, name)

    def _find_losses(self, gone: Mapping[str, str], metadata: MetadataRecords) -> dict[str, str]:
        """A deletion is settled once a claim has taken the topic off the stored list."""
        reports, lost = metadata.scan(kinds.PATTERN_PROGRESS).values(), dict[str, str]()
        for name, topic_id in gone.items():
            is_stated = any(
                self.context.diagnostics.is_silenced(DiagnosticKind.PATTERN_RECORDS_LOST, each)
                for each in (name, name_loss(name, topic_id))
            )
            own = [e for e in reports if e.topic == name and is_same_topic(e.topic_id, topic_id)]
            if not is_stated and (loss := describe_loss(own)):
                lost[name] = loss
        return lost

    async def _find_owners(
        self, topics: Mapping[str, TopicDescription], names: Collection[str]
    ) -> dict[str, TopicOwner]:
        """Return the owners of those topics whose names look internal."""
        alike = {name: each for name, each in topics.items() if find_internal_suffix(name)}
        owners = await self.detector.find_owners(alike, find_app_ids(names))
        for name in [n for n, each in owners.items() if each is TopicOwner.UNKNOWN]:
            texts = [each.regex.pattern for each in self._topology.find_patterns(name)]
            if all(find_internal_suffix(name) in each for each in texts):
                owners[name] = TopicOwner.USER
        return owners

    async def _find_cut_off_inputs(
        self, outputs: Mapping[str, TopicDescription], metadata: MetadataRecords
    ) -> dict[str, Rejection]:
        """Return the topics that have had input, and to which the application now sends."""
        rejection = Rejection(
            "it has had input, and the application now sends to it",
            "send to another topic, or read this one by its name and exclude it from the pattern",
        )
        found: dict[str, Rejection] = {}
        for name in outputs.keys() & self._list_outputs(metadata):
            stored, topic = metadata.get(kinds.PATTERN_TOPIC, name), outputs[name]
            was_read = stored and not stored.is_output and _has(outputs, name, stored.topic_id)
            if was_read and await self.detector.has_committed_records(topic):
                found[name] = rejection
        return found

    async def list_matching_names(self) -> frozenset[str]:
        """Return the names that match a pattern. Unlike `scan`, this is a single request."""
        partitions = await self.clients.admin.list_partitions()
        return self._select_matching({each.topic for each in partitions})

    def _select_matching(self, names: Collection[str]) -> frozenset[str]:
        return frozenset(filter(self._topology.find_patterns, names))

    def _select_inputs(self, names: set[str], app_ids: Collection[str]) -> set[str]:
        replies = self.context.app.conf.reply_to_prefix
        own = {*self.context.own_topics, *self._topology.other_names.values()}
        for agent in self.context.app.agents.values():
            for prefix in ("", f"{self.context.app.conf.id}-"):
                own.update(self._graph.predict_group_by_topics(agent, prefix))
        return {
            name
            for name in self._select_matching(names - own)
            if not (is_reserved_topic(name, app_ids) or name.startswith(replies))
            and not self._is_unwanted_late_topic(name, app_ids)
        }

    def _read_list(self, metadata: MetadataRecords) -> dict[str, PatternTopic]:
        stored = self.context.mode.recorded_pattern_topics or metadata.scan(kinds.PATTERN_TOPIC)
        return {name: each for name, each in stored.items() if self._topology.find_patterns(name)}

    async def _find_topics(
        self, expected: Collection[tuple[str, str]]
    ) -> tuple[dict[str, TopicDescription], set[str], set[str]]:
        """Return the matching topics that are not reserved, all applications, and all topics."""
        admin, conf = self.clients.admin, self.context.app.conf
        found, app_ids, names = {}, {str(conf.id)}, set[str]()
        for delay_s in _LOOKUP_DELAYS_S:
            await asyncio.sleep(delay_s)
            names = {each.topic for each in await admin.list_partitions()}
            app_ids |= find_app_ids(names)
            found = await admin.describe_topics(sorted(self._select_inputs(names, app_ids)))
            if all(_has(found, *each) for each in expected):
                break
        return found, app_ids, names

    def _is_unwanted_late_topic(self, name: str, app_ids: Collection[str]) -> bool:
        """A late topic repeats input records, so only a pattern that spells its suffix reads it."""
        return is_late_topic(name, app_ids) and not all(
            LATE_SUFFIX in each.regex.pattern for each in self._topology.find_patterns(name)
        )

    async def _read_peer(
        self, metadata: MetadataRecords, app_ids: Collection[str], *, is_start: bool
    ) -> tuple[MetadataRecords, bool]:
        """Return the metadata of the other version, and whether this one is the active one."""
        role, predecessor = find_role(metadata), self.context.settings.predecessor
        other = role.other or predecessor or self.context.original_app_id
        is_active = (
            not predecessor if role is STANDALONE_ROLE else role.stage is UpgradeStage.ACTIVE
        )
        if other not in app_ids:
            return NO_METADATA, is_active
        backup = OffsetBackup(other, self.clients, self.topic_creator)
        if self._peer is None or self._peer.topic != backup.topic:
            self._peer = backup
        if is_start or not is_active:  # An active version must not depend on the other.
            try:
                await self._peer.read_stable_metadata()
            except ConfigError:
                if not is_active:
                    raise
        return self._peer.store.snapshot, is_active

    def _list_outputs(self, metadata: MetadataRecords) -> set[str]:
        edges = [each.edge for each in (*self._graph.stored, *find_stored_edges(metadata))]
        found = {each.target for each in edges if each.access is Access.SENDS}
        return found | self._graph.get_all_output_topics() | self._topology.late_topics

    def _list_outputs_of_copies(
        self, outputs: set[str], app_ids: Collection[str], topics: set[str]
    ) -> set[str]:
        """Return the names that outputs have in the original, and in each copy (``--into``)."""
        own, name = str(self.context.app.conf.id), str(self.context.app.conf.name)
        original = remove_name_suffix(name)
        suffixes = list_name_suffixes(original, app_ids)
        found = {remove_name_suffix(each) + suffix for each in outputs for suffix in suffixes}
        # shop-eu may be no copy of shop, and shop-eu-out an input. A copy has the same pattern.
        endings = [each.removeprefix(own) for each in self._topology.patterns]
        for other in {self.context.original_app_id, *app_ids}:
            is_copy = other.startswith(original) and any(other + e in topics for e in endings)
            if other and (is_copy or other == self.context.original_app_id):
                found.update(n for e in outputs for n in iter_names_in_copy(e, own, name, other))
        return found

    def _must_wait(self, topic: TopicDescription, *, is_start: bool) -> bool:
        """Return whether a new topic joins only later, without anyone having to act."""
        context = self.context
        is_rescaled = context.rescale is not None and topic.name in context.rescale.topics
        is_frozen = context.is_bounded or (context.is_rescale_settling and not is_rescaled)
        return is_frozen or (bool(topic.leaderless) and not is_start)

    # -- partition counts --

    def _find_state(self, pattern: MatchedTopics) -> tuple[list[str], list[str]]:
        """Return the changelogs that depend on a pattern's partitioning, and their named inputs."""
        groups = self.dependence.list_copartitioned_groups()
        groups = [each for each in groups if not {*each.topics}.isdisjoint(pattern)]
        tables = {table for each in groups for table in each.tables}
        sources = self.dependence.state.list_state_sources()
        inputs = {topic for each in groups for topic in each.topics}
        return (
            [str(each.changelog_topic_name) for each in sources if each.name in tables],
            sorted(inputs & self.topic_creator.plans.keys() - self._topology.patterns.keys()),
        )

    def _get_counts(self, names: Collection[str]) -> set[int]:
        """Return the counts of those topics that exist or declare one."""
        counts, plans = self.topic_creator.partition_counts, self.topic_creator.plans
        return {count for name in names if (count := counts.get(name) or plans[name].partitions)}

    async def _plan_placeholder(
        self,
        pattern: MatchedTopics,
        found: Mapping[str, TopicDescription],
        members: set[str],
        peer: MetadataRecords,
    ) -> None:
        """Choose the count of a pattern's placeholder topic, which its new tables get too."""
        creator, name = self.topic_creator, pattern.placeholder
        changelogs, inputs = self._find_state(pattern)
        await creator.predict_partition_counts([name, *changelogs, *inputs])
        matching = {each for each in found if pattern.regex.match(each)}
        counts = sorted(found[each].partition_count for each in matching & members or matching)
        for metadata in (peer, self.backup.store.snapshot):
            counts = _list_repartition_counts(metadata, matching) or counts
        fitting = self._get_counts(changelogs) or self._get_counts(inputs)
        if existing := creator.partition_counts.get(name):
            count, fitting = existing, fitting or {*counts}
        elif fitting or counts:
            count = max(fitting) if fitting else mode(counts[::-1]) if changelogs else counts[-1]
        else:
            count = creator.planned_partition_count(name)
        creator.plans[name] = creator.plans[name]._replace(partitions=count)
        if changelogs and fitting and count not in fitting:
            self._placeholder_error = ConfigError(
                f"The pattern {pattern.regex.pattern} now feeds tables, which need "
                f"{max(fitting)} partitions, but its placeholder topic {name} has {count}. No "
                f"records were processed. Give the pattern a new partitions=, such as "
                f"{max(fitting)}, so that it gets another placeholder. See "
                "'onceflow docs reference/operators#topic-patterns'."
            )

    def check_placeholders(self) -> None:
        """Raise `ConfigError` if a placeholder topic lacks the partition count of its tables."""
        if self._placeholder_error is not None:
            raise self._placeholder_error

    def _find_misfits(
        self,
        found: Mapping[str, TopicDescription],
        stored: Mapping[str, PatternTopic],
        names: Collection[str],
    ) -> dict[str, dict[str, int]]:
        """Map each topic to the patterns that repartition it, as placeholders with their counts."""
        known, misfits = self.backup.known_topics, dict[str, dict[str, int]]()
        for key, pattern in self._topology.patterns.items():
            changelogs = self._find_state(pattern)[0]
            wanted = self._get_counts(changelogs) or self._get_counts([key])
            for name in filter(pattern.regex.match, found):
                # A topic that has grown stays, and the guard of partition counts deals with it.
                before = [e for e in (known.get(name), self.joined.get(name)) if e is not None]
                counts = {found[name].partition_count}.union(
                    each.partition_count for each in before if _has(found, name, each.topic_id)
                )
                at = stored.get(name)
                if at and _has(found, name, at.topic_id):
                    stays = at.is_forwarded and pattern.repartition_topic in names
                else:
                    stays = name in self.forwarded.get(key, ()) and _has(
                        found, name, self.joined[name].topic_id
                    )
                if stays or (changelogs and wanted.isdisjoint(counts)):
                    misfits.setdefault(name, {})[key] = max(wanted, default=0)
        return misfits

    def _find_rejections(
        self,
        found: Mapping[str, TopicDescription],
        misfits: Mapping[str, Mapping[str, int]],
        names: Collection[str],
        *,
        is_frozen: bool,
    ) -> dict[str, Rejection]:
        """``is_frozen`` says that the program must stay as another version knows it."""
        rejected: dict[str, Rejection] = {}
        for name, topic in sorted(found.items()):
            for key, count in misfits.get(name, {}).items():
                pattern = self._topology.patterns[key]
                is_added = pattern.repartition_topic not in names and key not in self.forwarded
                if obstacle := self._find_obstacle(pattern, name, is_frozen=is_frozen and is_added):
                    rejected[name] = Rejection(
                        f"it has {topic.partition_count} partitions, the tables have {count}, "
                        f"and it cannot be repartitioned {obstacle}",
                        f"copy its records, with their keys, to a matching topic with {count} "
                        "partitions, move its producers there, and delete it",
                    )
            if name not in rejected and (rejection := self._admit(topic, misfits.get(name, {}))):
                rejected[name] = rejection
        return rejected

    def _find_obstacle(self, pattern: MatchedTopics, name: str, *, is_frozen: bool) -> str:
        """Say why a topic cannot be repartitioned by its keys, or return ""."""
        ignored = {each.partition(":")[0] for each in self.context.settings.ignore_diagnostics}
        if own := sorted(ignored & _OWN_PARTITIONING):
            return f"by key, because the program ignores {own[0]}"
        if pattern.placeholder in self._topology.selectively_timed_topics:
            return "for a pattern with both select= and time="
        if pattern.readers.has_affected(name):
            return "before the worker is started again, because it was recreated"
        return "before the blue/green upgrade is finished" if is_frozen else ""

    def _admit(self, topic: TopicDescription, forwarding: Collection[str]) -> Rejection | None:
        if topic.is_read_denied:
            return Rejection("the Read ACL for it is missing", "grant the ACL", is_denied=True)
        try:
            for pattern in self._topology.find_patterns(topic.name):
                pattern.register(topic.name, is_forwarded=pattern.placeholder in forwarding)
        except ConfigError as error:
            cause = str(error).partition(". No records were processed")[0]
            return Rejection(cause[0].lower() + cause[1:], "make the declarations agree")
        return None

    # -- using a result --

    def list_departures(self, scan: PatternScan) -> list[str]:
        """Return the topics that must no longer be read. A recreated topic also joins again."""
        return [n for n, each in self.joined.items() if not _has(scan.topics, n, each.topic_id)]

    def apply(self, scan: PatternScan, *, is_first_start: bool = False) -> None:
        """Use the lists of a scan. If they change, the worker must own no partition."""
        topology, creator = self._topology, self.topic_creator
        departed = self.list_departures(scan)
        for name in departed:
            del self.joined[name]
            topology.joined_ms.pop(name, None)
        added = {name: each for name, each in scan.topics.items() if name not in self.joined}
        self.joined |= added
        is_initial = is_first_start and not self.context.has_other_version
        for name, topic in added.items():
            stored = scan.stored.get(name)
            is_stored = stored is not None and is_same_topic(stored.topic_id, topic.topic_id)
            if at_ms := stored.joined_ms if stored and is_stored else not is_initial and wall_ms():
                topology.joined_ms[name] = at_ms
            if name in creator.plans:
                creator.partition_counts.setdefault(name, topic.partition_count)
            else:
                creator.mark_topic_existing(name, topic)
                topology.matched_ids[name] = topic.topic_id
        for name in sorted(scan.forwarded.keys() - self.forwarded.keys()):
            app: Any = self.context.app
            self.forwarders.append(app._declare_pattern_forwarder(topology.patterns[name]))  # noqa: SLF001 - no public API
        if added or departed or scan.forwarded != self.forwarded:
            self.forwarded = scan.forwarded
            self._set_lists(self.joined)
        self._deleted -= {(name, each.topic_id) for name, each in added.items()}
        self._examined, self._news = scan.stored, None
        self._prepare_claim(scan)
        for name, loss in scan.lost.items():
            self.context.diagnostics.report(
                DiagnosticKind.PATTERN_RECORDS_LOST,
                subject=name_loss(name, scan.stored[name].topic_id),
                topic=name,
                meaning=loss,
            )

    def _set_lists(self, topics: Collection[str]) -> None:
        for pattern in self._topology.patterns.values():
            forwarded = self.forwarded.get(pattern.placeholder, ())
            direct = sorted(e for e in topics if pattern.regex.match(e) and e not in forwarded)
            if pattern.forwarded is not None:
                pattern.forwarded[:] = forwarded or [pattern.placeholder]
                direct.append(pattern.repartition_topic)
            pattern[:] = direct or [pattern.placeholder]
        self._graph.on_patterns_changed()

    def _is_forwarded(self, name: str) -> bool:
        return any(name in each for each in self.forwarded.values())

    def _prepare_claim(self, scan: PatternScan) -> None:
        joined_ms = self._topology.joined_ms
        records: dict[str, PatternTopic | None] = dict.fromkeys(scan.deleted)
        records |= {n: PatternTopic(e.topic_id, is_output=True) for n, e in scan.outputs.items()}
        for name, topic in self.joined.items():
            stored = None if name in scan.deleted else scan.stored.get(name)
            is_forwarded = self._is_forwarded(name) or UNSET
            if stored is None or (is_forwarded and not stored.is_forwarded):
                at_ms = joined_ms.get(name, 0)
                records[name] = PatternTopic(topic.topic_id, at_ms, is_forwarded=is_forwarded)
        # What stops this worker must stop the next one too.
        kept = {*scan.lost, *(each for each in scan.rejected if not self.is_ignored(each))}
        self.backup.pattern_topics = {n: each for n, each in records.items() if n not in kept}
        self.backup.settled_progress = () if scan.lost else scan.reports
        self.backup.patterns = [
            (each.regex.pattern, each.regex.flags) for each in self._topology.patterns.values()
        ]

    def report_rejections(self, scan: PatternScan, names: Collection[str]) -> None:
        for name in sorted(names):
            cause, action, _ = scan.rejected[name]
            self.context.diagnostics.report(
                DiagnosticKind.PATTERN_TOPIC_REJECTED,
                topic=name,
                meaning=f"the topic matches a pattern, but cannot be read, because {cause}",
                action=action,
            )

    def is_outdated(self) -> bool:
        """Return whether another worker has stored a further topic, or one has become an output."""
        metadata, edges = self.backup.store.snapshot, len(self._graph.stored)
        if self._news is None or self._news[0] is not metadata or self._news[1] != edges:
            is_new = any(
                not each.is_output
                and (
                    not _has(self.joined, name, each.topic_id)
                    or bool(each.is_forwarded) != self._is_forwarded(name)
                )
                and each != self._examined.get(name)
                for name, each in self._read_list(metadata).items()
            )
            is_written = not self._list_outputs(metadata).isdisjoint(self.joined)
            self._news = metadata, edges, is_new or is_written
        return self._news[2]


def _has(topics: Mapping[str, TopicDescription], name: str, topic_id: str) -> bool:
    return name in topics and is_same_topic(topics[name].topic_id, topic_id)


def _list_repartition_counts(metadata: MetadataRecords, topics: Collection[str]) -> list[int]:
    """Return the counts to which a version repartitions, if it does so with any of ``topics``."""
    stored = metadata.scan(kinds.PATTERN_TOPIC)
    if not any(stored[each].is_forwarded for each in topics if each in stored):
        return []
    known = metadata.scan(kinds.TOPIC).items()
    return sorted(e.partition_count for n, e in known if n.endswith(PATTERN_REPARTITION_SUFFIX))


def _reject_lookalike(name: str) -> Rejection:
    return Rejection(
        "its name is that of an internal topic, and nothing shows whether it is one",
        f"to read it, add |{re.escape(name)}$ to each pattern that matches it. If it is internal, "
        "ignore this diagnostic",
    )


def _list_outputs_of_version(metadata: MetadataRecords) -> set[str]:
    edges = [each.edge for each in find_stored_edges(metadata)]
    inherited = [name for name, e in metadata.scan(kinds.PATTERN_TOPIC).items() if e.is_output]
    sent = [each.target for each in edges if each.access is Access.SENDS]
    return {*find_version_info(metadata).sends, *inherited, *sent}
