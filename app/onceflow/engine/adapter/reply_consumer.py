"""Reads the replies to ``ask`` requests, outside the consumer group and its transactions.

Each process has its own reply topic, and reads it from the beginning with ``read_committed``. No
offsets are committed, because after a crash, no caller is waiting for the old replies.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, cast

from faust.agents.replies import ReplyConsumer as FaustReplyConsumer
from faust.agents.replies import ReplyPromise
from faust.models import maybe_model
from faust.types import AppT, ChannelT

from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.execution.cursor import SubscriptionCursor
from onceflow.engine.execution.gate import RecordDeliveryGate
from onceflow.engine.execution.gate_hooks import NO_HOOKS
from onceflow.engine.execution.stream_reader import InFlightBatch
from onceflow.errors import DataAtRisk, OnceflowError, OutsideRecord
from onceflow.ids import AttemptId, Partition
from onceflow.kafka.changelog_reader import LOG_START
from onceflow.kafka.records import RecordRun
from onceflow.limits import REPLY_TOPICS_KEPT
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.adapter.topic import Topic
    from onceflow.engine.runtime.runtime import EngineRuntime

log = EventLogger(__name__)

_POLL_RECORDS = 1000
_POLL_S = 0.05
_RETRY_S = 1.0
_NO_ATTEMPT = AttemptId(-1, -1)
"""A placeholder `AttemptId` for replies to ``ask``, which are read outside transactions.

A real id identifies a worker's current attempt to process its uncommitted records.
"""


class ReplyConsumer(FaustReplyConsumer):
    """Delivers the replies of agents to the callers that are waiting in ``ask``.

    This class differs from Faust's class in these ways:

    - It starts without a 3 s pause.
    - It forgets a request once the reply has arrived.
    - If a request cannot be sent, the waiting caller receives the error.
    """

    def __init__(self, app: AppT, **options: Any) -> None:
        super().__init__(app, **options)
        self.reply_topics: dict[str, Topic] = {}
        self._starting: dict[str, asyncio.Task[None]] = {}

    async def add(self, correlation_id: str, promise: ReplyPromise) -> None:
        """Register ``promise`` to receive the reply that has the id ``correlation_id``.

        First wait until the reply topic exists and is being read.
        """
        await self.start_reading(promise.reply_to)
        self._waiting[correlation_id].add(promise)

    async def start_reading(self, topic_name: str) -> None:
        """Create this process's reply topic and start reading it. Later calls have no effect."""
        starting = self._starting.get(topic_name)
        if starting is None:
            starting = asyncio.ensure_future(self._create_and_read_topic(topic_name))
            self._starting[topic_name] = starting
        if starting.get_loop() is not asyncio.get_running_loop():
            raise OutsideRecord(
                "This process runs no worker, and reads the replies of agents on the event loop of "
                "its first request, but this request was made on another loop. Nothing was sent. "
                "Make all requests on one loop, for example with asyncio.run_coroutine_threadsafe."
            )
        try:
            await asyncio.shield(starting)
        except OnceflowError:
            self._starting.pop(topic_name, None)
            raise

    async def _create_and_read_topic(self, topic_name: str) -> None:
        topic = self._reply_topic(topic_name)
        await topic.maybe_declare()
        self._fetchers[topic_name] = self.add_future(self._drain_replies(topic))

    async def _start_fetcher(self, topic_name: str) -> None:
        await self.start_reading(topic_name)

    async def _drain_replies(self, channel: ChannelT) -> None:
        async for reply in channel.stream():
            reply_id = reply.correlation_id
            if not isinstance(reply_id, str) or reply_id not in self._waiting:
                continue  # any program may write there
            try:
                value = maybe_model(reply.value)
            except (LookupError, TypeError, ValueError) as error:
                self.fail_promise(reply_id, error)
                continue
            for promise in self._waiting.pop(reply_id):
                if not promise.done():
                    promise.fulfill(reply_id, value)

    def discard_promise(self, correlation_id: str) -> None:
        """Stop waiting for a reply."""
        self._waiting.pop(correlation_id, None)

    def fail_promise(self, correlation_id: str, error: BaseException) -> None:
        """Pass ``error`` to the callers that wait for the reply with this correlation id."""
        for promise in self._waiting.pop(correlation_id, ()):
            if not promise.done():
                promise.set_exception(error)

    def fail_all(self, error: BaseException) -> None:
        """Pass ``error`` to every caller that is waiting for a reply.

        Call this method when the reply topics can no longer be read.
        """
        for correlation_id in list(self._waiting):
            self.fail_promise(correlation_id, error)

    def get_reply_topic(self, name: str) -> Topic:
        topic = self.reply_topics.get(name)
        if topic is None:
            if len(self.reply_topics) >= REPLY_TOPICS_KEPT:
                self.reply_topics.clear()
            topic = self.reply_topics[name] = cast("Topic", self._reply_topic(name))
        return topic


class ReplyReader:
    """Polls the reply topics of ``ask``, and passes the replies to the reading streams."""

    def __init__(self, runtime: EngineRuntime) -> None:
        self.runtime = runtime
        self.gate = RecordDeliveryGate(_NO_ATTEMPT)
        self.gate.connect(NO_HOOKS)  # Replies cannot fail, and cause no backpressure.
        self.gate.closed = False
        self.topics: dict[str, list[Topic]] = {}
        self.positions: dict[Partition, int] = {}
        self._reading: asyncio.Task[None] | None = None

    @property
    def consumer(self) -> ReplyConsumer:
        """The app's `ReplyConsumer`, which tracks the callers that are waiting for replies."""
        return cast("Any", self.runtime.app)._reply_consumer  # noqa: SLF001 - Faust's own wiring

    def subscribe(self, topic: Topic) -> None:
        """Start reading a reply topic, and deliver its records to the stream on ``topic``.

        ``topic`` is ignored if no stream iterates over it.
        """
        for name in topic.topics:
            readers = self.topics.setdefault(name, [])
            if topic.is_iterator and topic not in readers:
                topic.use_cursor_outside_epochs(SubscriptionCursor(self.gate))
                readers.append(topic)
                self.positions.setdefault(Partition(name, 0), LOG_START)
        if self._reading is None and self.positions:
            self._reading = asyncio.ensure_future(self._read_with_retries())
            self._reading.add_done_callback(self._on_reader_done)

    async def _read_with_retries(self) -> None:
        while True:
            try:
                await self._poll_replies()
            except DataAtRisk as error:
                # The topic was deleted and created again: read the new one from its start.
                log.warning(LogEvent.REPLIES_INTERRUPTED, error=str(error))
                self.positions = dict.fromkeys(self.positions, LOG_START)
            except OnceflowError as error:
                log.warning(LogEvent.REPLIES_INTERRUPTED, error=str(error))
            await asyncio.sleep(_RETRY_S)

    async def _poll_replies(self) -> None:
        """Poll the reply topics and deliver their records, until an error occurs.

        Whenever a reply topic is added, the Kafka client is replaced with a new client.
        """
        while True:
            following = dict(self.positions)
            reader = await asyncio.to_thread(self.runtime.clients.open_reader, following)
            try:
                while following.keys() == self.positions.keys():
                    for run in await asyncio.to_thread(reader.poll, _POLL_RECORDS, _POLL_S):
                        self._deliver_polled_replies(run)
            finally:
                await asyncio.to_thread(reader.close)

    def _deliver_polled_replies(self, run: RecordRun) -> None:
        self.positions[run.partition] = run.offsets[-1] + 1
        readers = self.topics[run.topic]
        batch = InFlightBatch(run, _NO_ATTEMPT, len(readers))
        for topic in readers:
            topic.cursor.push(batch)

    def _on_reader_done(self, reading: asyncio.Task[None]) -> None:
        error = None if reading.cancelled() else reading.exception()
        if error is None:
            return
        self.consumer.fail_all(error)
        if self.runtime.inbox.is_running:
            self.runtime.context.fail(error)

    async def stop(self) -> None:
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.gather(self._reading, return_exceptions=True)
            self._reading = None

    def get_topic_names(self) -> Iterable[str]:
        """Return the names of the reply topics, which are read outside the consumer group."""
        return self.topics.keys()


def get_reply_reader(app: AppT) -> ReplyReader:
    """Return the `ReplyReader` of an app whose broker is ``onceflow://``."""
    return get_component_registry(app)[ReplyReader]
