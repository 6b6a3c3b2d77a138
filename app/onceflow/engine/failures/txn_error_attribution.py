"""Finds the records to blame when a broker refuses a part of a transaction.

The first refusal costs an attempt and blames no record. If sends of the replay are refused again
(`refused_sends`), their records are tried in parts, like those whose rows a sink refuses. If no
send explains the refusal (a changelog row, an aggregate's result), all records of the epoch are
suspects. Missing rights end the worker.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.decisions.commit import events as ev
from onceflow.decisions.error_policy import TryAlone
from onceflow.engine.execution.epoch_inbox import EndsWithEpoch, EpochEnded, Inbox
from onceflow.engine.execution.stream_reader import Blamed, Suspected
from onceflow.errors import ConfigError, OnceflowError, ProcessingError, SerializationError
from onceflow.ids import CommitEpoch, Offset
from onceflow.kafka.broker_probe import examine_topics
from onceflow.kafka.threads import CallTimedOut
from onceflow.limits import COMMIT_S_MAX, REFUSED_BACKOFF_S
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context
    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.failures.failure_handler import Failures
    from onceflow.engine.failures.rejected_sends import Refused, RefusedSends
    from onceflow.engine.output.sender import Sender
    from onceflow.engine.topology.dataflow_graph import Graph

log = EventLogger(__name__)


@dataclass(eq=False)
class Refusals(EndsWithEpoch):
    """Finds the records to blame when brokers refuse sends or transactions.

    Fields:
        is_fenced: whether the open transaction was fenced.
        changelogs: topics that the epoch was sealed to.
    """

    context: Context
    graph: Graph
    clients: Clients
    inbox: Inbox
    sender: Sender
    failures: Failures
    sends: RefusedSends

    def __post_init__(self) -> None:
        self.is_fenced = False
        self.changelogs: Collection[str] = ()
        self._explained = CommitEpoch(0)
        self._is_spared = False

    def committed(self, ended: EpochEnded) -> None:
        self.aborted(ended)
        self.sends.committed()
        self._is_spared = False

    def aborted(self, ended: EpochEnded) -> None:
        del ended
        self.changelogs = ()

    async def explain(self, commit_epoch: CommitEpoch) -> None:
        """Find out why the open transaction fails, and post ``SendFailed``, once per epoch."""
        if self._explained != commit_epoch:
            self._explained = commit_epoch
            try:
                error = await self.clients.transaction_thread.run(
                    self.clients.transaction.explain, timeout_s=COMMIT_S_MAX
                )
            except CallTimedOut as stuck:
                error = stuck
            self.inbox.post(await self.blame(commit_epoch, error))

    def fenced(self, commit_epoch: CommitEpoch, error: BaseException) -> None:
        """Note that the open transaction was fenced; markers show whether there is a new owner."""
        self.is_fenced = True
        log.warning(
            LogEvent.FENCED,
            commit_epoch=commit_epoch,
            error=str(error),
            meaning="another worker may own these partitions now, or the broker has expired this "
            "producer; the worker reads the committed offsets from Kafka before it continues",
        )

    async def blame(self, commit_epoch: CommitEpoch, error: OnceflowError) -> ev.SendFailed:
        """Find the records to blame for a failed transaction; return the event that reports it.

        Its delivery reports must have arrived. ``error`` says why it cannot commit.
        """
        found = [*self.sends.found]
        self.sends.found.clear()
        errors = [error, *(each.error for each in found)]
        fatal = next((e for e in errors if isinstance(e, (ConfigError, ProcessingError))), None)
        if fatal is not None and self.context.trouble.is_transient(fatal):
            error, found = fatal, []  # No record is to blame.
            await asyncio.sleep(REFUSED_BACKOFF_S)
        elif fatal is not None:
            self.context.fail(await self.named(fatal) if isinstance(fatal, ConfigError) else fatal)
            return ev.SendFailed(commit_epoch, ev.SendFailure.ABORTABLE)
        log.warning(
            LogEvent.EPOCH_ABORTED,
            commit_epoch=commit_epoch,
            error=str(error),
            kind=ev.SendFailure.ABORTABLE.value,
        )
        suspects: list[Suspected] = []
        if found or isinstance(error, SerializationError):
            if self.sends.epochs_left:
                suspects = self._suspects(found, error)
            else:
                # If a topic's limit was lowered, smaller batches may be enough.
                await self.sender.declarations.reread_bounds(self.written_to())
        self.sends.watch()
        if not suspects:
            return ev.SendFailed(commit_epoch, ev.SendFailure.ABORTABLE)
        why = found[0].error if found else error
        stop_message = self.failures.retry_in_parts(suspects, why)
        return ev.SendFailed(commit_epoch, ev.SendFailure.BLAMED, stop_message)

    def _suspects(self, found: list[Refused], error: OnceflowError) -> list[Suspected]:
        """Return the records that may be to blame; none while a refused pending send may be."""
        is_entry = self.sender.is_entry_refused(is_alone=not found)
        if is_entry and not (found and self._is_spared):
            # Without the pending send the broker may accept the others. Spare them only once,
            # because more such sends may follow.
            self._is_spared = True
            return []
        if found:
            return [each.suspected for each in found if each.suspected is not None]
        # librdkafka writes "ProduceRequest for TOPIC [PARTITION] with ...", and in its own refusals
        # "produce to TOPIC: ...". No other text names an agent.
        read, text = self._all_read(), str(error)
        writers = {
            agent
            for agent, topics in self.graph.written_by_agents().items()
            if any(f" {topic} [" in text or f" {topic}: " in text for topic in topics)
        }
        return [each for each in read if each.agent in writers] or read

    def _all_read(self) -> list[Suspected]:
        """Return all records read in this epoch, by reader and partition."""
        gate, isolation = self.sender.gate, self.failures.isolation
        match isolation.plan:
            case TryAlone(partition, 1) if partition in gate.targets:
                end = gate.targets[partition]
                alone = Blamed(partition, end - 1, end, 1)
                return [
                    Suspected(each.owner, gate.stamp, alone)
                    for each in isolation.cursors(partition)
                    if isolation.policy.ending(partition, Offset(end - 1), each.owner) is None
                ]
            case _:
                pass
        committed = self.inbox.machine.committed_offsets
        return [
            Suspected(
                cursor.owner, gate.stamp, Blamed(partition, start, stop, max(2, stop - start))
            )
            for cursor in gate.cursors
            for partition, start in committed.items()
            if start < (stop := cursor.position(partition) or 0)
        ]

    def written_to(self) -> frozenset[str]:
        """Return the topics that the open transaction may have written to."""
        return frozenset({*self.sender.produced, *self.changelogs})

    async def named(self, error: ConfigError) -> ConfigError:
        """Add the topics that we may not write to, which a transaction's error does not name."""
        names = self.written_to()
        try:
            topics = await examine_topics(self.clients.admin, names)
        except OnceflowError as unknown:
            log.warning(LogEvent.KAFKA_UNREACHABLE, error=str(unknown))
            return error
        lacking = sorted(
            name
            for name, topic in topics.items()
            if topic.is_denied or (topic.operations is not None and "WRITE" not in topic.operations)
        )
        if not lacking:
            return error
        return ConfigError(
            f"{error}. The WRITE ACL is missing for: {', '.join(lacking)}. Grant it to this "
            "worker's Kafka user. See app/docs/reference/kafka.md"
        )
