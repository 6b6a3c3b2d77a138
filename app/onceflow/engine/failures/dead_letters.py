"""Handles a record that cannot be processed: dead-letters it, skips it or stops the worker.

A dead letter is a copy of the failed record in the dead-letter queue. It has the original
key, value and headers. Additional headers name its origin and the error. One transaction
both sends the dead letter and moves the committed offset past the failed record. So
exactly one dead letter is committed, even if the record is reprocessed many times.

`onceflow dlq replay` sends dead letters back to their original topic. The topic's other
readers have already processed such a record, and must not receive it again. So the dead
letter's `READERS` header names the agents that failed, and only they receive the replayed
record. The command adds the application's id to that header, and makes it the last header
of the replayed record.

`metadata.cross_version_dead_letters` has the rules for an application with several versions.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import orjson

from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.error_policy import STOP_ADVICE
from onceflow.decisions.replay_checkpoints import Skip
from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.context.worker_context import WorkerContext, wall_ms
from onceflow.engine.execution.commit_event_queue import CommitEventInbox, EpochEnded, EpochListener
from onceflow.engine.execution.idempotency_keys import IdempotencyKeyScopes
from onceflow.engine.execution.stream_reader import (
    FailureOffsetRange,
    InFlightBatch,
    SuspectedFailureRecords,
)
from onceflow.engine.failures.error_origin import ATTEMPT_ERRORS, find_closed_read
from onceflow.engine.failures.queue_room import REJECTIONS_MAX, QueueRoom
from onceflow.engine.metadata.cross_version_dead_letters import VersionLineage
from onceflow.engine.metadata.values import DeadLetterLocation, Fingerprint
from onceflow.errors import SerializationError
from onceflow.ids import PENDING_AGENT_SUFFIX, OnRetriesExhausted, Partition
from onceflow.kafka.backlog import find_origin, get_original_headers
from onceflow.kafka.records import Headers, RecordRun, hash_content
from onceflow.limits import DEAD_LETTER_HEADER_BYTES_MAX
from onceflow.observe import metric_definitions
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.redaction import redact_text
from onceflow.text_sanitizing import REASON_BYTES_MAX, ErrorText, encode_utf8, format_error

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.execution.key_origins import KeyOrigin
    from onceflow.engine.execution.record_event import RecordEvent
    from onceflow.engine.execution.tracing import RecordTracerHolder
    from onceflow.engine.failures.rejected_sends import RejectedSendTracker
    from onceflow.engine.output.sender import OutputRecordSender

log = EventLogger(__name__)

READERS: Final = "onceflow-readers"
"""The name of the Kafka header that lists which agents should receive a record.

The value is a JSON list: a topic, then agent names, and optionally an application. For example,
``["orders", "charge", {"app": "shop"}]`` addresses the agent ``charge`` of the application
``shop``. This header is ignored in any topic other than ``orders``, because programs may copy
headers from one topic to another.

Blue/green upgrades use two more keys in the last item:

- ``"of"`` identifies the application version whose agent names are used. For example,
  ``{"app": "shop-v2", "of": "shop"}`` addresses ``shop-v2``, but lists the agents under the names
  that they have in ``shop``.
- ``"shadow": true`` marks a dead letter that was written in shadow mode.
"""

NOBODY: Final = frozenset({""})
"""A set of agent names that means "deliver this record to no agent".

An empty set cannot express this, because an empty set means "all agents".
"""

NO_OFFSET: Final = 999_999_999_999_999
"""The offset of a callback's row, which was never in a topic.

Its dead letter gets a unique offset above this one, because consumers may deduplicate by origin.
"""

TOPIC = "onceflow-topic"
PARTITION = "onceflow-partition"
OFFSET = "onceflow-offset"
LOG_OFFSET = "onceflow-log-offset"
TIMESTAMP = "onceflow-timestamp"
AGENT = "onceflow-agent"
SINK = "onceflow-sink"
ERROR = "onceflow-error"
STACK = "onceflow-stack"
ROWS = "onceflow-rows"
HEADERS = (
    TOPIC,
    PARTITION,
    OFFSET,
    LOG_OFFSET,
    TIMESTAMP,
    AGENT,
    READERS,
    SINK,
    ERROR,
    STACK,
    ROWS,
)
"""The headers that are added to a record when it is dead-lettered.

If the record already has a header of the same name, the added header comes last.
"""

_LOGGED_MAX = 10
"""The maximum number of failed records that are logged per agent and transaction.

The limit exists because writing a log line takes longer than processing a record. It also applies
to the log lines for dead-lettered and skipped records.
"""


def split_dead_letter_headers(headers: Headers) -> tuple[dict[str, str], Headers]:
    """Split a dead letter's headers into onceflow's headers and the record's original headers."""
    own_headers: dict[str, str] = {}
    original: Headers = []
    # A name occurs twice if a resent dead letter failed again. The last occurrence is onceflow's,
    # and the earlier one counts as an original header.
    for name, value in reversed(headers):
        if name in HEADERS and name not in own_headers:
            own_headers[name] = (value or b"").decode(errors="replace")
        else:
            original.append((name, value))
    original.reverse()
    return own_headers, original


class _LastError(NamedTuple):
    """An agent's last error for a record.

    ``set_aside`` is that of a `ClosedWindowError`.
    """

    text: ErrorText
    set_aside: Callable[[InFlightBatch, int], None] | None = None


_KILLED = _LastError(ErrorText(*("the process died while processing it",) * 2))


def count_leading_same_recipients(run: RecordRun) -> int:
    """Return how many records at the start of ``run`` can be delivered as one batch.

    A record with a `READERS` header is addressed to specific agents, so it must be delivered alone.
    The count stops before such a record, or is 1 if that record comes first.
    """
    for index, headers in enumerate(run.headers or ()):
        if headers and headers[-1][0] == READERS:
            return index or 1
    return len(run)


def _parse_last_readers_header(topic: str, headers: Headers | None) -> list[Any]:
    """Return the recipients that a record is addressed to, or [] if it names none.

    The `READERS` header lists the agents, and optionally the application, that should receive
    the record. The header is ignored unless it is the record's last header. It is also ignored
    if it names a topic other than ``topic``, because programs may copy headers between topics.
    """
    if not headers or headers[-1][0] != READERS:
        return []
    return _parse_readers_header_value(topic, headers[-1][1])


def _parse_readers_header_value(topic: str, readers: bytes | str | None) -> list[Any]:
    """Return the recipients that a `READERS` header value lists after the topic name.

    For the topic ``orders``, the value ``["orders", "charge", {"app": "shop"}]`` gives
    ``["charge", {"app": "shop"}]``. Return [] if the value is missing or invalid, or was written
    for another topic.
    """
    try:
        named = orjson.loads(readers or b"")
    except ValueError:  # another program has a header of this name
        return []
    return named[1:] if isinstance(named, list) and named[:1] == [topic] else []


def _split_agent_names_and_fields(named: list[Any]) -> tuple[list[str], dict[str, Any]]:
    """Split a parsed `READERS` header into the agent names and the dict of other fields.

    For example, ``["charge", {"app": "shop"}]`` gives ``(["charge"], {"app": "shop"})``.
    """
    fields: list[dict[str, Any]] = [each for each in named if isinstance(each, dict)]
    return [str(each) for each in named if not isinstance(each, dict)], fields[-1] if fields else {}


def is_shadow_dead_letter(topic: str, readers: bytes | str | None) -> bool:
    """Return whether a dead letter was written in shadow mode (blue/green upgrade).

    ``readers`` is the value of the dead letter's `READERS` header.
    """
    return bool(
        _split_agent_names_and_fields(_parse_readers_header_value(topic, readers))[1].get("shadow")
    )


def list_failed_agents(headers: Headers) -> list[str]:
    """Return the agents that failed on a dead letter's record; none if it comes from a sink."""
    own = split_dead_letter_headers(headers)[0]
    return list_named_agents(own.get(TOPIC, ""), own.get(READERS))


def list_named_agents(topic: str, readers: str | None) -> list[str]:
    """Return the agents in the `READERS` header value of a dead letter from ``topic``."""
    return _split_agent_names_and_fields(_parse_readers_header_value(topic, readers))[0]


def iter_agent_dead_letters(
    version: str, queue_id: str, run: RecordRun
) -> Iterator[DeadLetterLocation]:
    """Yield the location of each dead letter in ``run`` that an agent's failure caused.

    Other records, such as the dead letters of outbox sinks, are skipped.

    Args:
        version: The id of the application version that owns the dead-letter queue.
        queue_id: The Kafka topic id of that queue.
        run: Consecutive records from one partition of that queue.
    """
    for index, headers in enumerate(run.headers or ()):
        named = {name: (value or b"").decode(errors="replace") for name, value in headers or ()}
        topic, number, at = (named.get(each, "") for each in (TOPIC, PARTITION, OFFSET))
        if named.get(AGENT) and number.isdecimal() and at.isdecimal():
            agents, fields = _split_agent_names_and_fields(
                _parse_readers_header_value(topic, named.get(READERS))
            )
            origin = Partition(topic, int(number)), int(at), (*(agents or [named[AGENT]]),)
            place, original = (run.number, run.offsets[index]), None
            if (at_ms := named.get(TIMESTAMP, "")).removeprefix("-").isdecimal():
                digest = hash_content(run.keys[index], run.values[index]) if STACK in named else ""
                original = Fingerprint(int(at_ms), digest)
            yield DeadLetterLocation(
                version, queue_id, place, *origin, "shadow" in fields, original=original
            )


def get_addressed_agents(run: RecordRun, index: int = 0) -> frozenset[str]:
    """Return the agent names in the `READERS` header of the record at ``index``.

    An empty set means that the record is for all agents.
    """
    named = [] if run.headers is None else _parse_last_readers_header(run.topic, run.headers[index])
    return frozenset(_split_agent_names_and_fields(named)[0])


def resolve_recipients(
    run: RecordRun, index: int, subscribers: Collection[str], lineage: VersionLineage
) -> frozenset[str]:
    """Return which agents in ``subscribers`` should receive the record at ``index`` of ``run``.

    A record's `READERS` header can address it to particular agents, as in a DLQ replay. The
    header may use the agent names of an earlier application version. ``lineage`` translates
    these to the current names.

    An empty result means all agents, and `NOBODY` means none.
    """
    if run.headers is None:
        return frozenset()
    agents, fields = _split_agent_names_and_fields(
        _parse_last_readers_header(run.topic, run.headers[index])
    )
    # The header may use the agent names of an earlier application version.
    named = lineage.find_successor_agents(fields.get("of"), agents)
    # An agent may have gained or lost in_order="key", and with it the agent that reads for it.
    bases = {each.removesuffix(PENDING_AGENT_SUFFIX) for each in named}
    found = named.intersection(subscribers) or frozenset(
        each for each in subscribers if each.removesuffix(PENDING_AGENT_SUFFIX) in bases
    )
    # Within one version, an agent that no longer exists may have become any other one.
    return found or (NOBODY if agents and fields.get("of") in lineage.former else found)


def is_for_other_app(app_ids: Collection[str], run: RecordRun, index: int = 0) -> bool:
    """Return whether the record at ``index`` is addressed to another application.

    Several applications may read the same topic. If one of them replays a dead-letter record
    into that topic, the others must skip the record. A replayed record therefore has a
    `READERS` header, which names the application that should process the record.

    ``app_ids`` are the ids that count as this application.
    """
    named = [] if run.headers is None else _parse_last_readers_header(run.topic, run.headers[index])
    return any(isinstance(each, dict) and each.get("app", "") not in app_ids for each in named)


def find_records_with_recipients(app_ids: Collection[str], run: RecordRun) -> list[int]:
    """Return the indexes of the records that are addressed to specific recipients.

    A record's `READERS` header names its recipients: certain agents, or another app. For
    example, a replayed dead letter can be addressed to the agent that failed on it.

    If the header admits all agents of this app, the record counts as an ordinary record. The
    header is then removed from the record in ``run``.
    """
    found: list[int] = []
    for index, headers in enumerate(run.headers or ()):
        if headers and headers[-1][0] == READERS:
            if is_for_other_app(app_ids, run, index) or get_addressed_agents(run, index):
                found.append(index)
            elif run.headers is not None:
                # The application forwarded the record to itself, so all agents receive it.
                run.headers[index] = headers[:-1]
    return found


def add_readers_header(
    app_id: str, topic: str, headers: Headers, version: str | None = None
) -> Headers:
    """Return ``headers`` with a `READERS` header that addresses the record to the app ``app_id``.

    If the record is already addressed to particular agents, the new header keeps their names.

    A blue/green upgrade may rename agents, so the header can also say which application version
    the names come from. Pass that version as ``version``.
    """
    agents, fields = _split_agent_names_and_fields(_parse_last_readers_header(topic, headers))
    version = version or fields.get("of")
    address = {"app": app_id, "of": version} if version else {"app": app_id}
    others = headers[:-1] if headers and headers[-1][0] == READERS else headers
    return [*others, (READERS, orjson.dumps([topic, *agents, address]))]


def pop_readers_header(run: RecordRun) -> frozenset[str]:
    """Remove the `READERS` header from the first record of ``run``; return the agent names.

    The header addresses a record to specific agents. A replayed dead letter, for example, has
    this header. An empty result means that the record is for all agents.

    Only the first record is examined. Before this call, split the batch with
    `count_leading_same_recipients`, so that each record with this header is in a batch of its
    own.
    """
    found, headers = get_addressed_agents(run), None if run.headers is None else run.headers[0]
    if run.headers is not None and headers and headers[-1][0] == READERS:
        # Otherwise application code could copy the header to other records of the topic.
        run.headers[0] = headers[:-1]
    return found


def build_dead_letter_headers(
    partition: Partition, offset: int, origin_headers: Iterable[tuple[str, str]], error: str
) -> list[tuple[str, bytes | None]]:
    """Return the headers that every dead letter has: the record's origin and the error.

    ``origin_headers`` describe the agent or sink that failed on the record.
    """
    named = [
        (TOPIC, partition.topic),
        (PARTITION, str(partition.number)),
        (OFFSET, str(offset)),
        *origin_headers,
    ]
    headers: list[tuple[str, bytes | None]] = [(name, encode_utf8(value)) for name, value in named]
    return [*headers, (ERROR, encode_utf8(error, slice(REASON_BYTES_MAX)))]


def _merge_errors(errors: dict[str, ErrorText]) -> ErrorText:
    """Combine the errors of several agents into one error text.

    Each error except the first is prefixed with the name of its agent.
    """
    first, *others = errors.items()
    if all(error == first[1] for _, error in others):
        return first[1]
    reason_bytes = REASON_BYTES_MAX // len(errors)
    stack_bytes = DEAD_LETTER_HEADER_BYTES_MAX // len(errors)
    named = [("", first[1]), *((f"{agent}: ", error) for agent, error in others)]
    return ErrorText(
        "\n".join(
            encode_utf8(f"{name}{error.reason}", slice(reason_bytes - 1)).decode()
            for name, error in named
        ),
        "\n".join(
            encode_utf8(error.stack, slice(1 - stack_bytes, None)).decode() for _, error in named
        ),
    )


def _count_failure_and_should_log(counted: Counter[str], agent: str) -> bool:
    """Count one more failed record of an agent, and return whether to log that record.

    Only the first `_LOGGED_MAX` records of each agent are logged.
    """
    counted[agent] += 1
    return counted[agent] <= _LOGGED_MAX


@dataclass(eq=False)
class DeadLetterWriter(EpochListener):
    """Applies the error policy to a record that has no retries left.

    The writer dead-letters the record, skips it, or stops the worker.

    Fields:
        errors: maps (partition, offset, agent) to the agent's last error for that record.
        written: the records that were dead-lettered in the current transaction, each with its
            error.
    """

    context: WorkerContext
    clients: KafkaClients
    inbox: CommitEventInbox
    sender: OutputRecordSender
    rejected_sends: RejectedSendTracker
    tracing: RecordTracerHolder

    def __post_init__(self) -> None:
        self.errors: dict[tuple[Partition, int, str], _LastError] = {}
        self.written: list[tuple[SuspectedFailureRecords, str]] = []
        self.on_given_up: Callable[[str, Partition, int], None] = lambda *_: None
        """Is told the agent, partition and offset of each record whose retries are exhausted."""
        self._room = QueueRoom(self.context, self.sender)
        self._row_offset = NO_OFFSET
        self._failed: Counter[str] = Counter()
        self._ended: Counter[str] = Counter()
        """For each agent, how many records were dead-lettered or skipped in this transaction."""
        self._unlogged: list[tuple[SuspectedFailureRecords, str]] = []
        """The dead letters to log once they are committed, and their errors."""

    def store_error(
        self,
        partition: Partition,
        offset: int,
        agent: str,
        error: BaseException,
    ) -> ErrorText:
        """Format an agent's error on the record at ``offset``, and return the text.

        The text is also stored. If the record is dead-lettered later, its dead letter reports
        this error.
        """
        text = format_error(error, redact_text)
        self.errors[partition, offset, agent] = _LastError(text)
        return text

    def forget_errors(self, committed: Mapping[Partition, int]) -> None:
        """Forget the errors of the records before the ``committed`` offsets."""
        for key in [each for each in self.errors if each[1] < committed.get(each[0], each[1])]:
            del self.errors[key]

    def report_failure(self, suspected: SuspectedFailureRecords, error: BaseException) -> ErrorText:
        """Log and count an agent's failure, and store its error text for the dead letter.

        A failure of several records does not replace the error that the first of them has caused.
        """
        agent, _, culprits = suspected
        key = culprits.partition, culprits.offset, agent
        text = format_error(error, redact_text)
        if closed := find_closed_read(error):  # The record is late, and has not failed.
            if culprits.records == 1:
                self.errors[key] = _LastError(text, set_aside=closed.set_aside)
            return text
        if self.tracing.traces is not None:
            self.tracing.traces.record_error(suspected, error)
        if culprits.records == 1 or key not in self.errors:
            self.errors[key] = _LastError(text)
        if _count_failure_and_should_log(self._failed, agent):
            log.error(
                LogEvent.RECORD_FAILED,
                agent=agent,
                topic=culprits.partition.topic,
                partition=culprits.partition.number,
                offset=culprits.offset,
                records=culprits.records,
                error=text.reason,
                stack=text.stack,
            )
        self.context.metrics.update(metric_definitions.RECORD_FAILURES, 1, culprits.partition.topic)
        return text

    def apply_failure_action(
        self,
        action: OnRetriesExhausted,
        run: RecordRun,
        index: int,
        agent: str,
        *others: str,
        event: RecordEvent | None = None,
    ) -> None:
        """Dead-letter or skip the failed record at ``index``, or stop the worker.

        ``agent`` and ``others`` are the agents that failed on the record. They share one dead
        letter, which is sent in the current transaction. For an agent that has only read a closed
        window, the record goes to the late topic instead. Pass the record's ``event`` if its
        idempotency keys may not derive from ``run``, as for the row of a callback.
        """
        failed = [e for e in (agent, *others) if not self._try_set_aside(run, index, e)]
        if failed:
            keys = get_component_registry(self.context.app)[IdempotencyKeyScopes]
            origin = keys.find_key_origin(run, index) if event is None else event.find_key_origin()
            self._end_failed_record(action, run, index, origin, *failed)

    def _try_set_aside(self, run: RecordRun, index: int, agent: str) -> bool:
        set_aside = self.errors.get((run.partition, run.offsets[index], agent), _KILLED).set_aside
        if set_aside is None:
            return False
        try:
            set_aside(InFlightBatch(run, self.sender.gate.attempt_id, readers=0), index)
        except ATTEMPT_ERRORS as error:
            self.inbox.on_send_rejected(error)  # The next attempt sets the record aside.
        except SerializationError:
            return False  # The late topic does not take it.
        return True

    def _end_failed_record(
        self,
        action: OnRetriesExhausted,
        run: RecordRun,
        index: int,
        origin: KeyOrigin,
        agent: str,
        *others: str,
    ) -> None:
        partition, offset = run.partition, run.offsets[index]
        errors = {
            each: self.errors.get((partition, offset, each), _KILLED) for each in (agent, *others)
        }
        error = _merge_errors({name: each.text for name, each in errors.items()})
        self.on_given_up(agent, partition, offset)
        where = {"topic": partition.topic, "partition": partition.number, "offset": offset}
        if action is OnRetriesExhausted.SKIP:
            digest = hash_content(run.keys[index], run.values[index])
            at_ms = run.kafka_timestamps[index]
            self.sender.skips.append(Skip(run.topic, digest, [*errors], run.number, offset, at_ms))
            self.context.metrics.update(
                metric_definitions.RECORDS_DROPPED, 1, metric_definitions.RecordDropReason.SKIPPED
            )
            if _count_failure_and_should_log(self._ended, agent):
                log.warning(LogEvent.RECORD_SKIPPED, agent=agent, error=error.reason, **where)
            return
        if action is OnRetriesExhausted.STOP:
            message = (
                f"{agent or 'an agent'} failed or crashed the worker on every attempt to process "
                f"{partition.topic}[{partition.number}] offset {offset}. {STOP_ADVICE}"
            )
            self.inbox.post(ev.RecordFailed(self.sender.gate.attempt_id, 0.0, message))
            return
        culprit = SuspectedFailureRecords(
            agent, self.sender.gate.attempt_id, FailureOffsetRange.from_offset(partition, offset)
        )
        if not self._send_dead_letter(run, index, culprit, (agent, *others), error, origin):
            return  # The attempt is aborted, and the next one dead-letters the record.
        size_bytes = len(run.keys[index] or b"") + len(run.values[index] or b"")
        self.sender.count_engine_send(self.context.dead_letter_topic, size_bytes)
        self.written.append((culprit, error.reason))
        if _count_failure_and_should_log(self._ended, agent):
            self._unlogged.append((culprit, error.reason))

    def on_abort(self, ended: EpochEnded) -> None:
        """Forget the dead letters and failure counts of the transaction that has ended."""
        del ended
        self.written.clear()
        self._unlogged.clear()
        self._ended.clear()
        self._failed.clear()

    def on_commit(self, ended: EpochEnded) -> None:
        for (agent, _, at), error in self._unlogged:
            log.error(
                LogEvent.RECORD_DEAD_LETTERED,
                agent=agent,
                error=error,
                topic=at.partition.topic,
                partition=at.partition.number,
                offset=at.offset,
            )
        for agent, records in self._ended.items():
            if records > _LOGGED_MAX:
                log.error(
                    LogEvent.RECORDS_GIVEN_UP,
                    agent=agent,
                    records=records,
                    meaning="these records were dead-lettered or skipped in one transaction; only "
                    f"the first {_LOGGED_MAX} were logged individually",
                )
        for (agent, _, at), error in self.written:
            self.context.metrics.update(metric_definitions.DEAD_LETTERS, 1, at.partition.topic)
            self.context.status_board.record_dead_letter(
                *at.partition, at.offset, agent, error, wall_ms() / 1000
            )
        self.on_abort(ended)

    def _send_dead_letter(
        self,
        run: RecordRun,
        index: int,
        culprit: SuspectedFailureRecords,
        agents: tuple[str, ...],
        error: ErrorText,
        origin: KeyOrigin,
    ) -> bool:
        """Send a record's original bytes to the DLQ. Return False if the send is rejected."""
        mode = [{"shadow": True}] if self.context.upgrade_policy.is_shadow else []
        readers = READERS, orjson.dumps([run.topic, *agents, *mode]).decode()
        who = [(TIMESTAMP, str(run.kafka_timestamps[index])), (AGENT, culprit.agent), readers]
        (number, log_offset), offset = find_origin(run, index), run.offsets[index]
        if run.log_offsets is not None:
            who.insert(0, (LOG_OFFSET, str(log_offset)))
        if min(offset, run.get_log_offset(index)) < 0:  # Only workers know a backlog's offsets.
            offset = log_offset
        elif offset == NO_OFFSET:
            offset = self._row_offset = max(self._row_offset + 1, NO_OFFSET + wall_ms() * 1000)
        headers = build_dead_letter_headers(Partition(run.topic, number), offset, who, error.reason)
        stack = (STACK, encode_utf8(error.stack, slice(-DEAD_LETTER_HEADER_BYTES_MAX, None)))
        topic = self.context.dead_letter_topic
        transaction = self.clients.transaction
        key, value = run.keys[index], run.values[index]
        headers = [
            *origin.add_to(get_original_headers(run, index), run.topic, key, value),
            *headers,
        ]
        rejections = self.rejected_sends.dead_letter_rejections[culprit.culprits]
        if rejections or self.sender.size_limits[topic].describe_excess(
            key, value, [*headers, stack]
        ):
            stack = STACK, b""  # Readers take a dead letter without it for one without contents.
        headers.append(stack)
        letter = key, value, headers
        if not self._room.try_fit(run.partition, run.offsets[index], letter, rejections):
            if rejections > REJECTIONS_MAX:  # The letter gets one more try after its wait.
                self.rejected_sends.dead_letter_rejections[culprit.culprits] = REJECTIONS_MAX
            return False
        delivered = self.rejected_sends.build_dead_letter_callback(topic, culprit)
        try:
            return self.sender.produce(transaction, topic, value, key, headers, delivered)
        except SerializationError:  # This transaction's producer still has the lower limit.
            self.rejected_sends.dead_letter_rejections[culprit.culprits] += 1
            self._room.abort()
            return False
