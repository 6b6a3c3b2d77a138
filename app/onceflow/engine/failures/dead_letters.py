"""Ends records that cannot be processed: by a dead letter, by skipping, or by stopping the worker.

A dead letter has the key, value and headers of its record. Headers behind these name its origin and
the error. It is sent in the transaction that commits the offset after the record, so that there is
one dead letter, however often the epoch is replayed.

`onceflow dlq replay` sends such records back to their topic. It adds the dead letter's header
`READERS`, as the last one, with the application's id, so that only the agents that gave up the
record get it again. Other readers of the topic have processed it long ago.
`clients.upgrade_lineage` has the rules for an application with several versions.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import orjson

from onceflow.decisions.commit import events as ev
from onceflow.decisions.error_policy import Ending
from onceflow.engine.clients.context import Context, wall_ms
from onceflow.engine.clients.upgrade_lineage import Failure, Lineage
from onceflow.engine.execution.epoch_inbox import EndsWithEpoch, EpochEnded, Inbox
from onceflow.engine.execution.stream_reader import Blamed, Suspected
from onceflow.errors import SerializationError
from onceflow.ids import Partition
from onceflow.kafka.records import Headers, Run
from onceflow.limits import DEAD_LETTER_HEADER_BYTES_MAX
from onceflow.observe import catalogue
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.redaction import redact_text
from onceflow.safe_text import REASON_BYTES_MAX, ErrorText, text_of, utf8

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.execution.tracing import Tracing
    from onceflow.engine.failures.rejected_sends import RefusedSends
    from onceflow.engine.output.sender import Sender

log = EventLogger(__name__)

READERS: Final = "onceflow-readers"
"""Header with a topic, the names of agents, and perhaps an application, as
``["orders", "charge", {"app": "shop"}]``. It has no meaning in other topics, because programs may
pass headers on. The agents of ``{"app": "shop-v2", "of": "shop"}`` have the names of version
``shop``. A dead letter that was written in shadow mode has ``{"shadow": true}``."""

NOBODY: Final = frozenset({""})
"""Stands for the agents of a record that none gets."""

TOPIC = "onceflow-topic"
PARTITION = "onceflow-partition"
OFFSET = "onceflow-offset"
TIMESTAMP = "onceflow-timestamp"
AGENT = "onceflow-agent"
SINK = "onceflow-sink"
ERROR = "onceflow-error"
STACK = "onceflow-stack"
ROWS = "onceflow-rows"
HEADERS = (TOPIC, PARTITION, OFFSET, TIMESTAMP, AGENT, READERS, SINK, ERROR, STACK, ROWS)
"""Added to the headers of the record; where a name occurs twice, the last one is ours."""

_LOGGED_MAX = 10
"""Failed records, and ended ones, per agent and epoch that are logged singly: a log line costs more
than a record."""

_KILLED = ErrorText(*("the process died while processing it",) * 2)


def alike(run: Run) -> int:
    """Return how many records, from the first one on, go to the same readers."""
    for index, headers in enumerate(run.headers or ()):
        if headers and headers[-1][0] == READERS:
            return index or 1
    return len(run)


def _named(topic: str, headers: Headers | None) -> list[Any]:
    """Return what the last header of a record names besides the topic."""
    if not headers or headers[-1][0] != READERS:
        return []
    return _parsed(topic, headers[-1][1])


def _parsed(topic: str, readers: bytes | str | None) -> list[Any]:
    """Return what the value of the header `READERS` names besides the topic."""
    try:
        named = orjson.loads(readers or b"")
    except ValueError:  # another program has a header of this name
        return []
    return named[1:] if isinstance(named, list) and named[:1] == [topic] else []


def _split(named: list[Any]) -> tuple[list[str], dict[str, Any]]:
    """Return the agents that a header names, and its other fields."""
    fields: list[dict[str, Any]] = [each for each in named if isinstance(each, dict)]
    return [str(each) for each in named if not isinstance(each, dict)], fields[-1] if fields else {}


def is_shadow_failure(topic: str, readers: bytes | str | None) -> bool:
    """Return whether the header `READERS` of a dead letter says that it is from shadow mode."""
    return bool(_split(_parsed(topic, readers))[1].get("shadow"))


def failures_of(version: str, queue_id: str, run: Run) -> Iterator[Failure]:
    """Yield the dead letters of agents in a run from the dead-letter queue of a version."""
    for offset, headers in zip(run.offsets, run.headers or (), strict=False):
        named = {name: (value or b"").decode(errors="replace") for name, value in headers or ()}
        topic, number, at = (named.get(each, "") for each in (TOPIC, PARTITION, OFFSET))
        if named.get(AGENT) and number.isdecimal() and at.isdecimal():
            agents, fields = _split(_parsed(topic, named.get(READERS)))
            origin = Partition(topic, int(number)), int(at), (*(agents or [named[AGENT]]),)
            yield Failure(version, queue_id, (run.number, offset), *origin, "shadow" in fields)


def readers_of(run: Run, index: int = 0) -> frozenset[str]:
    """Return the agents that a record is for; empty for all agents."""
    named = [] if run.headers is None else _named(run.topic, run.headers[index])
    return frozenset(_split(named)[0])


def recipients(
    run: Run, index: int, subscribers: Collection[str], lineage: Lineage
) -> frozenset[str]:
    """Return those of a topic's agents that a record is for; empty for all, or `NOBODY`."""
    if run.headers is None:
        return frozenset()
    agents, fields = _split(_named(run.topic, run.headers[index]))
    found = lineage.heirs(fields.get("of"), agents).intersection(subscribers)
    # Within one version, an agent that no longer exists may have become any other one.
    return found or (NOBODY if agents and fields.get("of") in lineage.former else found)


def is_for_another(app_ids: Collection[str], run: Run, index: int = 0) -> bool:
    """Return whether a record is for another application, which has sent it to itself."""
    named = [] if run.headers is None else _named(run.topic, run.headers[index])
    return any(isinstance(each, dict) and each.get("app", "") not in app_ids for each in named)


def for_some(app_ids: Collection[str], run: Run) -> list[int]:
    """Return the indexes of records that are not for all agents of an application.

    What it has only passed on to itself is for all, and loses the header that says so.
    """
    found: list[int] = []
    for index, headers in enumerate(run.headers or ()):
        if headers and headers[-1][0] == READERS:
            if is_for_another(app_ids, run, index) or readers_of(run, index):
                found.append(index)
            elif run.headers is not None:
                run.headers[index] = headers[:-1]
    return found


def addressed(app_id: str, topic: str, headers: Headers, version: str | None = None) -> Headers:
    """Return the headers of a record that an application sends to itself.

    If the last one names agents, only these get it. ``version`` is the one that names them so.
    """
    agents, fields = _split(_named(topic, headers))
    version = version or fields.get("of")
    address = {"app": app_id, "of": version} if version else {"app": app_id}
    others = headers[:-1] if headers and headers[-1][0] == READERS else headers
    return [*others, (READERS, orjson.dumps([topic, *agents, address]))]


def take_readers(run: Run) -> frozenset[str]:
    """Return the agents that a run is for, as `alike` cuts it; empty for all agents.

    The header is removed, so that no program passes it on within the topic.
    """
    found, headers = readers_of(run), None if run.headers is None else run.headers[0]
    if run.headers is not None and headers and headers[-1][0] == READERS:
        run.headers[0] = headers[:-1]
    return found


def headers_of(
    partition: Partition, offset: int, given_up_by: Iterable[tuple[str, str]], error: str
) -> list[tuple[str, bytes | None]]:
    """Return the headers that every dead letter has; ``error`` is the reason.

    ``given_up_by`` are headers about the agent or sink that gave the record up.
    """
    named = [
        (TOPIC, partition.topic),
        (PARTITION, str(partition.number)),
        (OFFSET, str(offset)),
        *given_up_by,
    ]
    headers: list[tuple[str, bytes | None]] = [(name, utf8(value)) for name, value in named]
    return [*headers, (ERROR, utf8(error, slice(REASON_BYTES_MAX)))]


def _as_one(errors: dict[str, ErrorText]) -> ErrorText:
    """Combine the errors of several agents; all but the first with the agent's name."""
    first, *others = errors.items()
    if all(error == first[1] for _, error in others):
        return first[1]
    reason_bytes = REASON_BYTES_MAX // len(errors)
    stack_bytes = DEAD_LETTER_HEADER_BYTES_MAX // len(errors)
    named = [("", first[1]), *((f"{agent}: ", error) for agent, error in others)]
    return ErrorText(
        "\n".join(
            utf8(f"{name}{error.reason}", slice(reason_bytes - 1)).decode() for name, error in named
        ),
        "\n".join(utf8(error.stack, slice(1 - stack_bytes, None)).decode() for _, error in named),
    )


def _is_logged(counted: Counter[str], agent: str) -> bool:
    """Count one more record of an agent; return whether it is logged singly: only the first are."""
    counted[agent] += 1
    return counted[agent] <= _LOGGED_MAX


@dataclass(eq=False)
class DeadLetters(EndsWithEpoch):
    """Ends records whose attempts are used up.

    Fields:
        errors: text of the last error of each agent, by partition, offset and agent.
        written: dead letters of the open epoch, with their errors.
    """

    context: Context
    clients: Clients
    inbox: Inbox
    sender: Sender
    refused: RefusedSends
    tracing: Tracing

    def __post_init__(self) -> None:
        self.errors: dict[tuple[Partition, int, str], ErrorText] = {}
        self.written: list[tuple[Suspected, str]] = []
        self._failed: Counter[str] = Counter()
        self._ended: Counter[str] = Counter()
        """Per agent how many records failed, and were ended, in the open epoch."""

    def remember(
        self, partition: Partition, offset: int, agent: str, error: BaseException
    ) -> ErrorText:
        """Store and return the text of an agent's error, for the record's dead letter."""
        text = self.errors[partition, offset, agent] = text_of(error, redact_text)
        return text

    def failed(self, suspected: Suspected, error: BaseException) -> ErrorText:
        """Log and count that an agent failed, and remember why."""
        agent, _, blamed = suspected
        if self.tracing.traces is not None:
            self.tracing.traces.failed(suspected, error)
        text = self.remember(blamed.partition, blamed.offset, agent, error)
        if _is_logged(self._failed, agent):
            log.error(
                LogEvent.RECORD_FAILED,
                agent=agent,
                topic=blamed.partition.topic,
                partition=blamed.partition.number,
                offset=blamed.offset,
                records=blamed.records,
                error=text.reason,
                stack=text.stack,
            )
        self.context.metrics.update(catalogue.RECORD_FAILURES, 1, blamed.partition.topic)
        return text

    def end(self, ending: Ending, run: Run, index: int, agent: str, *others: str) -> None:
        """Dead-letter, skip or stop, inside the open epoch.

        ``others`` are further agents that gave up the record; one letter names them all.
        """
        partition, offset = run.partition, run.offsets[index]
        errors = {
            each: self.errors.get((partition, offset, each), _KILLED) for each in (agent, *others)
        }
        error = _as_one(errors)
        where = {"topic": partition.topic, "partition": partition.number, "offset": offset}
        if ending is Ending.SKIP:
            self.context.metrics.update(catalogue.RECORDS_DROPPED, 1, catalogue.DropReason.SKIPPED)
            if _is_logged(self._ended, agent):
                log.warning(LogEvent.RECORD_SKIPPED, agent=agent, error=error.reason, **where)
            return
        if ending is Ending.STOP:
            message = (
                f"{agent or 'an agent'} failed or crashed the worker on every attempt to process "
                f"{partition.topic}[{partition.number}] offset {offset}. The record was not "
                "committed and will be processed first after a restart. Fix the agent or the "
                "record, or choose another on_error. See app/docs/error-handling.md."
            )
            self.inbox.post(ev.RecordFailed(self.sender.gate.stamp, 0.0, message))
            return
        letter = Suspected(agent, self.sender.gate.stamp, Blamed.one(partition, offset))
        if not self._dead_letter(run, index, letter, (agent, *others), error):
            return  # The attempt is aborted, and the record ends in the next one.
        size_bytes = len(run.keys[index] or b"") + len(run.values[index] or b"")
        self.sender.note_effect(self.context.dead_letter_topic, size_bytes)
        self.written.append((letter, error.reason))
        if _is_logged(self._ended, agent):
            log.error(LogEvent.RECORD_DEAD_LETTERED, agent=agent, error=error.reason, **where)

    def aborted(self, ended: EpochEnded) -> None:
        """Forget the letters of the epoch: they do not exist."""
        del ended
        self.written.clear()
        self._ended.clear()
        self._failed.clear()

    def committed(self, ended: EpochEnded) -> None:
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
            self.context.metrics.update(catalogue.DEAD_LETTERS, 1, at.partition.topic)
            self.context.board.dead_letter(*at.partition, at.offset, agent, error, wall_ms() / 1000)
        self.aborted(ended)

    def _dead_letter(
        self, run: Run, index: int, letter: Suspected, agents: tuple[str, ...], error: ErrorText
    ) -> bool:
        """Send the original bytes with the added headers; return False if that is rejected."""
        mode = [{"shadow": True}] if self.context.succession.is_silent else []
        readers = READERS, orjson.dumps([run.topic, *agents, *mode]).decode()
        who = [(TIMESTAMP, str(run.kafka_timestamps[index])), (AGENT, letter.agent), readers]
        headers = headers_of(run.partition, run.offsets[index], who, error.reason)
        stack = (STACK, utf8(error.stack, slice(-DEAD_LETTER_HEADER_BYTES_MAX, None)))
        original = run.headers[index] if run.headers is not None else None
        topic = self.context.dead_letter_topic
        transaction = self.clients.transaction
        key, value = run.keys[index], run.values[index]
        whole = [*(original or []), *headers, stack]
        fits = self.refused.takes_letter(topic, letter)
        delivered = self.refused.letter_reporter(topic, letter)
        produce = partial(self.sender.produce, transaction, topic, on_delivery=delivered)
        if fits:
            with suppress(SerializationError):
                return produce(value, key, whole)
        # Too large with the added headers: the coordinates lead to the original.
        return produce(None, None, headers)
