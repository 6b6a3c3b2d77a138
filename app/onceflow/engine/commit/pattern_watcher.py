"""Lets a running worker adopt the topics that begin or cease to match its patterns.

Each worker scans the cluster itself. If its list changes, it releases all partitions, subscribes to
the new list, and rejoins the group. Its next claim stores the list. Lists differ for a moment, and
three rules make that safe:

- All workers subscribe to the pattern's *placeholder topic*, which has the count of its tables. A
  task needs a partition of each topic, so two workers never have the same task, even if their lists
  share no topic. The placeholder also keeps the commit markers that a deletion takes away.
- After its last watermark advance, an epoch reads the stored list (`EdgeGuard.check_epoch`). If
  that has a further topic, the epoch is aborted.
- Before it sends offsets, a transaction confirms the ids of the topics. Kafka may still accept an
  old offset for a recreated topic, so a takeover ignores offsets whose backup has another id.

After a deletion, no worker rejoins until `pattern_progress` has shown that nothing is lost.

Watermarks do not pass the last scan (`ScanLimit`). While any waits for that, the worker checks the
names of the topics about once a second, and scans as soon as there is a new one.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from onceflow.decisions.event_time.topic_peers import DORMANT_AFTER_MS
from onceflow.engine.commit.pattern_progress import PatternProgressTracker
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.metadata import kinds
from onceflow.engine.serde.structured_value_encoder import iter_input_topics
from onceflow.environment import env
from onceflow.errors import ConfigError, OnceflowError, Unreachable
from onceflow.ids import Partition, is_same_topic
from onceflow.kafka.committed_offsets import OffsetReadConsistency
from onceflow.limits import SEND_OFFSETS_S_MAX
from onceflow.observe.health import HeartbeatSource
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.commit.partition_growth import PartitionGrowthGuard
    from onceflow.engine.topology.pattern_resolver import PatternResolver, PatternScan
    from onceflow.engine.watermarks.scan_limit import ScanLimit
    from onceflow.kafka.admin import TopicDescription

log = EventLogger(__name__)

SCAN_INTERVAL_S = 10.0
"""How often a worker lists the cluster's topics, which is one metadata request."""

_CHECK_TIME_SHARE = 0.1
"""The share of the time that a worker may spend on checks for new names, as in a large cluster."""

_REPORTS_WAIT_S = 30.0
"""How long a worker waits for the others' reports on a deleted topic. That spans two scans."""

_ACL_WAIT_MS = 60_000
"""How long running workers wait for a topic's Read ACL, which often follows its creation."""


@dataclass(eq=False)
class PatternWatcher:
    """Keeps a worker's subscription equal to the topics of its patterns."""

    resolver: PatternResolver
    growth: PartitionGrowthGuard
    limit: ScanLimit

    def __post_init__(self) -> None:
        self._membership = self.growth.membership
        self._context, self._clients = self.resolver.context, self.resolver.clients
        self._topology, self._backup = self._context.topology, self.resolver.backup
        self._lock = asyncio.Lock()
        self._scanned_s = -math.inf
        self._next_check_s = -math.inf
        self._settled = frozenset[str]()
        self._waiting_ms: dict[str, int] = {}
        """Since when each topic of `PatternScan.waiting` has waited."""
        self._last_error: BaseException | None = None
        self._logged: set[tuple[LogEvent, str, str]] = set()
        self._undecided: Collection[TopicDescription] = ()
        self.progress = PatternProgressTracker(self.resolver, self._membership)

    async def start(self) -> None:
        """Resolve the patterns, before anything is derived from the topics that agents read."""
        if self._topology.patterns:
            began_ms = wall_ms()
            scan = await self.resolver.resolve(partial(self._await_reports, is_start=True))
            self._log_changes(scan)
            self._settle(scan, began_ms)
            self.resolver.check_placeholders()
            self._context.diagnostics.raise_if_refused()

    # -- scanning --

    def schedule_scan_if_due(self, now_s: float) -> None:
        """Called about once a second. Any Kafka error may be the first sign of a deletion."""
        if not (self._topology.patterns and self._membership.has_subscribed):
            return
        error = self._context.transient_errors.get_recent_error()
        is_due = now_s - self._scanned_s >= SCAN_INTERVAL_S or error not in (None, self._last_error)
        if not self._lock.locked() and (is_due or self.resolver.is_outdated()):
            self._membership.inbox.spawn(self._scan_and_adopt())
        elif not self._lock.locked() and now_s >= self._next_check_s and self.limit.topics:
            self._membership.inbox.spawn(self._check_names())

    async def _check_names(self) -> None:
        began_ms = wall_ms()
        began_s = env.monotonic()
        async with self._lock:
            names = await self._clients.retry_transient_errors(self.resolver.list_matching_names)
            filled = await self._clients.retry_transient_errors(
                lambda: self.resolver.detector.list_filled(
                    [each for each in self._undecided if each.name in names]
                )
            )
        pause_s = (env.monotonic() - began_s) / _CHECK_TIME_SHARE
        self._next_check_s = began_s + min(pause_s, SCAN_INTERVAL_S)
        if names <= self._settled and not filled:
            self.limit.advance(began_ms)
        else:
            await self._scan_and_adopt()

    def _settle(self, scan: PatternScan, began_ms: int) -> None:
        """Let watermarks advance to the start of an applied scan, unless a topic has yet to join.

        The other version of an upgrade may never read a topic, so the wait for that is as long as
        that for a dormant topic. A rescale does not count.
        """
        before = self._waiting_ms
        self._waiting_ms = {name: before.get(name, began_ms) for name in scan.waiting}
        self._undecided = scan.undecided.values()
        waited_ms = {name: began_ms - at_ms for name, at_ms in self._waiting_ms.items()}
        is_bounded, is_shadow = self._context.is_bounded, self._context.upgrade.policy.is_shadow
        self.resolver.report_rejections(
            scan,
            [e for e in scan.rejected if is_bounded or waited_ms.get(e, math.inf) >= _ACL_WAIT_MS],
        )
        self._settled = scan.matching.difference(
            name for name, ms in waited_ms.items() if ms < DORMANT_AFTER_MS or not is_shadow
        )
        self.limit.advance(began_ms if self._settled == scan.matching else 0)
        if self._context.is_rescale_settling:
            self._waiting_ms = {}

    async def update(self) -> None:
        """Scan now. A takeover that calls this is cancelled if the list changes."""
        if not self._topology.patterns:
            return
        if not self._backup.is_enabled:
            raise ConfigError(
                f"Topic patterns need the topic {self._backup.topic}, and this worker cannot use "
                "it. No records were processed. Grant the missing ACLs; 'onceflow topology "
                "--resources' lists all that are required. See 'onceflow docs reference/kafka'."
            )
        await asyncio.wait([self._membership.inbox.spawn(self._scan_and_adopt())])

    async def _scan(self) -> PatternScan:
        self._scanned_s = env.monotonic()
        self._last_error = self._context.transient_errors.get_recent_error()
        ends = self.progress.get_ends()
        await self._backup.refresh()
        scan = await self.resolver.scan()
        self.progress.accept_ends(ends, self.resolver.list_departures(scan), scan.matching)
        return scan

    async def _await_reports(self, scan: PatternScan, *, is_start: bool = False) -> PatternScan:
        """Report on the deleted topics, and scan until the others' reports are in or overdue."""

        async def scan_again() -> PatternScan:
            await self._membership.unsubscribe(self.resolver.list_departures(scan))
            if not await self.progress.publish(scan.deleted):
                await asyncio.sleep(1)
            await self._backup.read_metadata()
            return await self.resolver.scan(is_start=is_start)

        deadline_s = env.monotonic() + _REPORTS_WAIT_S
        while scan.lost and env.monotonic() < deadline_s and not self._context.is_stopping:
            for source in HeartbeatSource if is_start else ():  # Nothing else runs yet.
                self._context.health.record_heartbeat(source)
            # Other requests name the deleted topic until this wait has decided what it means.
            self._context.transient_errors.restart_denial_period()
            scan = await self._clients.retry_transient_errors(scan_again)
        return scan

    async def _scan_and_adopt(self) -> None:
        async with self._lock:
            began_ms = wall_ms()
            scan = await self._clients.retry_transient_errors(self._scan)
            if self._context.is_stopping:
                return
            departed = self.resolver.list_departures(scan)
            added = scan.topics.keys() - self.resolver.joined.keys()
            if departed or added or scan.lost or scan.forwarded != self.resolver.forwarded:
                scan = await self._adopt(scan, departed)
            else:
                self.resolver.apply(scan)
                self._log_changes(scan)
                self.growth.on_topics_described(scan.topics.values())
            if not self._context.is_stopping:
                self._settle(scan, began_ms)
                self._context.diagnostics.raise_if_refused()

    async def _adopt(self, scan: PatternScan, departed: Collection[str]) -> PatternScan:
        membership, conductor = self._membership, self._get_conductor()
        self._context.transient_errors.restart_denial_period()
        # Kafka accepts no offset for a deleted topic, so nothing can be committed or released.
        await membership.release_all(finishes_calls=not departed, can_commit=not departed)
        scan = await self._await_reports(scan)
        async with conductor.subscribing:
            if self._context.is_stopping:
                return scan
            departed = self.resolver.list_departures(scan)
            self.resolver.apply(scan)
            self._log_changes(scan)
            self.resolver.report_rejections(scan, scan.rejected.keys() - scan.waiting)
            self._context.diagnostics.raise_if_refused()
            read = {name for each in iter_input_topics(self._context.app) for name in each.topics}
            for name in departed:
                self.progress.forget_topic(name)
                if name not in read or name in self._topology.matched_ids:
                    self._forget_topic(name)
            for agent in self.resolver.forwarders:
                await agent.maybe_start()
            membership.has_new_counts = True
            await conductor.subscribe_again()
            if not self._context.is_stopping:
                membership.rejoin()
        self._context.transient_errors.restart_denial_period()
        return scan

    def _get_conductor(self) -> Any:
        return self._context.app.topics

    def _forget_topic(self, name: str) -> None:
        intake, creator = self._membership.intake, self.resolver.topic_creator
        count = self._topology.partition_counts.get(name, 0)
        # A revocation keeps the results of calls by offset, which a recreated topic reuses.
        self._membership.calls.cancel(frozenset(Partition(name, number) for number in range(count)))
        self._topology.remove_topic(name)
        self._context.metrics.remove_topic(name)
        self.growth.forget_topic(name)
        self._context.record_id_prefixes.pop(name, None)
        intake.inputs.drop_partitions([each for each in intake.inputs if each.topic == name])
        intake.poller.forget_topic(name)
        if name not in self.resolver.joined:
            creator.existing.discard(name)

    # -- commits and takeovers --

    async def _describe_joined(
        self, offsets: Collection[Partition] | None = None
    ) -> tuple[dict[str, TopicDescription], str]:
        """Describe the joined topics, and also return one that lacks its known id, or "".

        With ``offsets``, leave out the other topics that are committed to their ends.
        """
        ids = {**self._topology.matched_ids}
        ends = self.progress.get_ends()
        names = self.resolver.joined.keys() & ids.keys()
        if offsets is not None:
            committed = self._membership.inbox.machine.committed_offsets
            unread = [each for each, end in ends.items() if end > committed[each]]
            names &= {each.topic for each in [*offsets, *unread]}
            ends = {each: end for each, end in ends.items() if each.topic in names}
        found = await self._clients.admin.fetch_current_topics(names) if names else {}
        gone = [
            name
            for name in sorted(names)
            if name not in found or not is_same_topic(found[name].topic_id, ids[name])
        ]
        self.progress.accept_ends(ends, gone, found)
        return found, gone[0] if gone else ""

    async def confirm_topics(
        self, epoch: int, offsets: Collection[Partition], *, has_records: bool
    ) -> dict[str, TopicDescription] | None:
        """Return the described topics, or None if a transaction must not send its ``offsets``.

        Idle topics are described only if the commit needs their partition counts anyway.
        """
        if not self._topology.matched_ids:
            return {}
        try:
            describe = self._describe_joined(None if self.growth.guards_commits else offsets)
            found, name = await asyncio.wait_for(describe, SEND_OFFSETS_S_MAX)
            if not name:
                return found
            cause = f"the brokers do not report the topic {name} with its known id"
            if not has_records:  # A release or claim would be repeated until its timeout.
                self._abandon_partitions(())
        except (TimeoutError, OnceflowError) as error:
            cause = str(error) or "Kafka did not respond"
        failure = Unreachable(f"The topics of a pattern could not be confirmed: {cause}")
        self._context.transient_errors.record(failure)
        log.warning(LogEvent.EPOCH_ABORTED, commit_epoch=epoch, error=str(failure))
        return None

    async def abandon_if_markers_are_deleted(self, partitions: frozenset[Partition]) -> None:
        """Give up all partitions if those of a deleted topic cannot show a commit's outcome."""
        if own := [each for each in partitions if each.topic in self._topology.matched_ids]:
            found = await self._clients.retry_transient_errors(
                lambda: self._clients.read_offsets(own, OffsetReadConsistency.LATEST)
            )
            if any(each.offset is None for each in found.values()):
                self._abandon_partitions(partitions)

    def _abandon_partitions(self, further: Collection[Partition]) -> None:
        self._membership.drop_all(further)
        if (poll := self._membership.intake.poll) is not None and not self._context.is_stopping:
            poll.rejoin(None)

    async def find_recreated(self, ends: Mapping[Partition, int]) -> frozenset[Partition]:
        """Return the partitions whose committed offsets belong to an earlier topic of their name.

        Call this after the previous owners are fenced, and the offsets and ``ends`` are read.
        """
        ids = self._topology.matched_ids
        if not (own := {each: end for each, end in ends.items() if each.topic in ids}):
            return frozenset()
        metadata = await self._backup.read_metadata()
        _, name = await self._describe_joined()
        if name:
            raise Unreachable(f"The topic {name} was deleted during a takeover, which starts again")
        self.progress.accept_takeover_ends(own)
        backups = {each: at for each in own if (at := metadata.get(kinds.POSITION, each))}
        return frozenset(
            each for each, at in backups.items() if not is_same_topic(at.topic_id, ids[each.topic])
        )

    # -- reports --

    def _is_unlogged(self, event: LogEvent, name: str, topic_id: str) -> bool:
        is_new = (event, name, topic_id) not in self._logged
        self._logged.add((event, name, topic_id))
        return is_new

    def _log_changes(self, scan: PatternScan) -> None:
        for name, topic_id in sorted(scan.deleted.items()):
            if self._is_unlogged(LogEvent.PATTERN_TOPIC_DELETED, name, topic_id):
                self._report_deletion(name, topic_id)
        for name, topic in scan.topics.items():
            if self._is_unlogged(LogEvent.PATTERN_TOPIC_JOINED, name, topic.topic_id):
                self._logged.discard((LogEvent.PATTERN_TOPIC_DELETED, name, topic.topic_id))
                log.info(
                    LogEvent.PATTERN_TOPIC_JOINED, topic=name, partitions=topic.partition_count
                )
        for name, topic in sorted(scan.outputs.items()):
            if self._is_unlogged(LogEvent.PATTERN_TOPIC_EXCLUDED, name, topic.topic_id):
                log.info(LogEvent.PATTERN_TOPIC_EXCLUDED, topic=name)

    def _report_deletion(self, name: str, topic_id: str) -> None:
        self._logged.discard((LogEvent.PATTERN_TOPIC_JOINED, name, topic_id))
        offsets = {
            partition.number: at.offset
            for partition, at in self._backup.store.scan(kinds.POSITION).items()
            if partition.topic == name and is_same_topic(at.topic_id, topic_id)
        }
        log.warning(
            LogEvent.PATTERN_TOPIC_DELETED,
            topic=name,
            offsets={str(number): offset for number, offset in sorted(offsets.items())},
            meaning="the topic was deleted, or its ACLs were revoked. The records before these "
            "offsets were processed; later ones may have been processed too",
        )
