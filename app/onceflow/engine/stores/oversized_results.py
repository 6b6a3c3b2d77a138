"""Applies the application's error policy to a result that is too large and has no input record.

Such results come from window and timer callbacks, table-table joins and aggregates. Their input
may have been committed long ago, so the dead letter holds the result's own data instead. That data
is split into several dead letters if necessary, because no other copy of it may remain.

A window or timer whose callback keeps failing while others succeed is treated in the same way.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from onceflow.decisions.replay_checkpoints import Skip
from onceflow.engine.failures.dead_letters import ERROR, STACK
from onceflow.engine.failures.failure_options import resolve_failure_options
from onceflow.engine.output.oversized_records import RecordTooLarge, find_size_errors
from onceflow.engine.stores.changelog_flush import (
    produce_record_with_retry,
    produce_timestamped_results,
)
from onceflow.environment import env
from onceflow.errors import ProcessingError
from onceflow.ids import OnRetriesExhausted
from onceflow.kafka.records import hash_content
from onceflow.observe import metric_definitions
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.redaction import redact_text
from onceflow.settings import OnError
from onceflow.text_sanitizing import encode_utf8, format_error

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.output.sender import OutputRecordSender
    from onceflow.engine.stores.changelog_flush import EpochChangeSource
    from onceflow.kafka.client_protocols import TxnProducerProtocol
    from onceflow.kafka.records import Headers

log = EventLogger(__name__)


TABLE_HEADER: Final = "onceflow-table"
PART_HEADER: Final = "onceflow-part"


@dataclass(frozen=True)
class OversizedResultHandler:
    """Dead-letters or skips the oversized results of one table, join or aggregate."""

    context: WorkerContext
    sender: OutputRecordSender
    source: EpochChangeSource

    @property
    def action(self) -> OnRetriesExhausted:
        """What happens to an oversized result."""
        settings = self.context.settings
        action = resolve_failure_options(settings).action
        has_queue = self.context.dead_letter_topic in self.sender.existing
        if settings.on_error is OnError.WAIT or (
            action is OnRetriesExhausted.DEAD_LETTER and not has_queue
        ):
            return OnRetriesExhausted.STOP
        return action

    async def produce_results(
        self,
        transaction: TxnProducerProtocol,
        topic: str,
        number: int | None,
        keys: Sequence[bytes],
        values: Sequence[bytes | None],
        times_ms: Sequence[int] | None,
    ) -> int:
        """Produce the results that fit, and return their number. The others are diverted."""
        errors = find_size_errors(self.sender.size_limits[topic], keys, values)
        for index, error in errors.items():
            await self.divert(transaction, keys[index], values[index], error)
        if errors:
            keys, values = _omit(keys, errors), _omit(values, errors)
            times_ms = times_ms and _omit(times_ms, errors)
        await produce_timestamped_results(
            transaction, self.sender.timestamps, topic, number, keys, values, times_ms
        )
        return len(keys)

    async def divert(
        self,
        transaction: TxnProducerProtocol,
        key: bytes,
        value: bytes | None,
        error: BaseException,
    ) -> None:
        """Dead-letter or skip a result in ``transaction``, or raise `ProcessingError`."""
        action, reason = self.action, format_error(error, redact_text).reason
        if action is OnRetriesExhausted.STOP:
            raise ProcessingError(
                f"A result of {self.source.name} cannot be emitted, so the current transaction was "
                f"not committed. {error}"
            ) from error
        if isinstance(error, RecordTooLarge):
            env.reach("oversized_result")
        if action is OnRetriesExhausted.DEAD_LETTER:
            await self._produce_dead_letters(transaction, key, value, reason)
        else:
            self.record_skip(key, value)
        self.sender.commit_callbacks.append(partial(self._report, error, action, reason))

    def record_skip(self, key: bytes, value: bytes | None) -> None:
        """Let the state history show that a result or a call was skipped."""
        self.sender.skips.append(Skip(self.source.name, hash_content(key, value)))

    async def _produce_dead_letters(
        self, transaction: TxnProducerProtocol, key: bytes, value: bytes | None, reason: str
    ) -> None:
        topic = self.context.dead_letter_topic
        # The value gets half of the limit, which leaves room for the key and the error.
        part_bytes = max(1, self.sender.size_limits[topic].safe_bytes)
        key, starts = key[: part_bytes // 2], range(0, len(value or b"") or 1, part_bytes)
        for number, start in enumerate(starts, 1):
            part = value and value[start : start + part_bytes]
            headers: Headers = [
                (TABLE_HEADER, encode_utf8(self.source.name)),
                (PART_HEADER, b"%d/%d" % (number, len(starts))),
                (ERROR, encode_utf8(reason, slice(part_bytes // 2))),
                (STACK, b""),  # Readers take a dead letter without it for one without contents.
            ]
            await produce_record_with_retry(transaction, topic, part, key, headers=headers)
            self.sender.count_engine_send(topic, len(key) + len(part or b""))

    def _report(self, error: BaseException, action: OnRetriesExhausted, reason: str) -> None:
        update = self.context.metrics.update
        if action is OnRetriesExhausted.DEAD_LETTER:
            update(metric_definitions.DEAD_LETTERS, 1, self.source.changelog_topic_name)
        else:
            skipped = metric_definitions.RecordDropReason.SKIPPED
            update(metric_definitions.RECORDS_DROPPED, 1, skipped)
        table = self.source.name
        if isinstance(error, RecordTooLarge):
            log.error(LogEvent.RESULT_TOO_LARGE, table=table, outcome=action.value, error=reason)
        else:
            log.error(LogEvent.WINDOW_CLOSE_FAILED, table=table, outcome=action.value, error=reason)


def _omit[T](column: Sequence[T], errors: dict[int, RecordTooLarge]) -> list[T]:
    return [each for index, each in enumerate(column) if index not in errors]
