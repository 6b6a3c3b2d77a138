"""Applies ``on_error`` to the records that a table's backfill cannot read.

A backfill starts over after a kill. So each transaction that handles such records also stores the
place of the last one, and a repeated backfill handles only the records after it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.decisions.commit import state_machine_events as ev
from onceflow.engine.metadata import kinds
from onceflow.ids import OnRetriesExhausted, Partition

if TYPE_CHECKING:
    from onceflow.decisions.error_policy import FailurePolicy
    from onceflow.engine.failures.dead_letters import DeadLetterWriter
    from onceflow.engine.metadata.store import MetadataStore
    from onceflow.engine.stores.table_base import StoredTable
    from onceflow.kafka.records import RecordRun

type RecordPlace = tuple[str, int]
"""A record's sort key in hexadecimal, or "" in an unsorted topic, and its offset."""


@dataclass(frozen=True, slots=True)
class UnreadableRecordHandler:
    """Dead-letters or skips each unreadable record once, or stops the worker."""

    policy: FailurePolicy
    dead_letters: DeadLetterWriter
    metadata: MetadataStore

    def handle(
        self,
        run: RecordRun,
        index: int,
        place: RecordPlace,
        failures: Collection[tuple[StoredTable, Exception]],
        followed: Collection[str],
    ) -> None:
        """Handle the record at ``index``. The tables that fail on it share one dead letter.

        The tables in ``followed`` are only rebuilt, and have already failed on the record.
        """
        offset = run.offsets[index]
        reasons: dict[OnRetriesExhausted, dict[str, str]] = {}
        for table, error in failures:
            key = _get_key(table, run.partition)
            handled = self.metadata.get(kinds.BACKFILL_FAILURE, key)
            if handled is not None and place <= handled:
                continue
            self.metadata.put_once(kinds.BACKFILL_FAILURE, key, place)
            if table.name not in followed:
                agent = str(table.follower)
                text = self.dead_letters.store_error(run.partition, offset, agent, error)
                action = self.policy.get_options(agent).action
                reasons.setdefault(action, {})[agent] = text.reason
        for action, agents in reasons.items():
            if action is OnRetriesExhausted.STOP:
                self._stop(run.partition, offset, agents)
            else:
                self.dead_letters.apply_failure_action(action, run, index, *agents)

    def _stop(self, partition: Partition, offset: int, reasons: Mapping[str, str]) -> None:
        agent, reason = next(iter(reasons.items()))
        message = (
            f"{agent} cannot read {partition.topic}[{partition.number}] offset {offset}, which was "
            f"consumed before its table followed the topic: {reason}. The table is incomplete, and "
            "the current transaction was not committed. Fix the topic's types, select= or time=, "
            "or start once with on_error='dead_letter'. See 'onceflow docs error-handling'."
        )
        writer = self.dead_letters
        writer.inbox.post(ev.RecordFailed(writer.sender.gate.attempt_id, 0.0, message))


def _get_key(table: StoredTable, partition: Partition) -> tuple[str, bytes]:
    return table.name, f"{partition.number} {partition.topic}".encode()
