"""Defines `Topic`, a Faust topic that reads in batches and sends within transactions."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from copy import copy
from functools import partial
from itertools import repeat
from threading import get_ident
from types import NoneType
from typing import Any, NamedTuple, NoReturn, cast

from faust.types import AppT, ChannelT, EventT, FutureMessage, RecordMetadata
from mode.utils.times import want_seconds

from onceflow.columns.record_batch import RecordBatch
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.topic_patterns import MatchedTopics, for_each_topic, format_placeholder_name
from onceflow.engine.adapter.opened_subscriptions import opened_subscriptions
from onceflow.engine.adapter.record_field_columns import build_record_batch
from onceflow.engine.api_types import Delivery, K, V
from onceflow.engine.clients.json_key_quoting import get_key_quoting
from onceflow.engine.clients.topic_creation import TopicCreationPlan, get_topic_plans
from onceflow.engine.context.worker_context import get_context
from onceflow.engine.execution.record_event import RecordEvent, current_record
from onceflow.engine.execution.topic_subscription import SubscribedTopic
from onceflow.engine.intake.schema_prefetch import register_registry_codecs
from onceflow.engine.output.commit_wait import defer_commit_wait
from onceflow.engine.output.message_futures import link_message_future
from onceflow.engine.output.pending_sends import AcceptedSendResult
from onceflow.engine.output.send_grant import SendGrant
from onceflow.engine.output.sender import (
    OutputRecordSender,
    can_send_batch,
    get_sender,
    hold_commit_for,
)
from onceflow.engine.output.unsendable_record_errors import (
    check_key_and_value_encoded,
    check_topic_name,
    wrap_encoding_error,
)
from onceflow.engine.runtime.first_start import check_send_before_first_start
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.serde.key_codecs import is_typed_key_without_serializer
from onceflow.engine.serde.schema_codec import (
    SchemaSerde,
    TopicSchemaSerdes,
    get_schema_aware_codec,
)
from onceflow.errors import (
    ConfigError,
    OutsideRecord,
    StaleAttempt,
    TransactionAborted,
    Unreachable,
)
from onceflow.ids import LEADER_SUFFIX
from onceflow.kafka.errors import ProducerFull
from onceflow.kafka.partitioner import partition_for
from onceflow.output_name_suffix import add_topic_suffix, has_name_suffix
from onceflow.schemas.registered_schema import collect_schema_prefixes, strip_schema_prefix
from onceflow.schemas.registry import RETRY_S


class TopicArguments(NamedTuple):
    """The arguments of ``app.topic()`` that determine the topic's configuration in Kafka."""

    config: Mapping[str, Any]
    compacting: bool | None
    deleting: bool | None
    retention: Any


def build_topic_config(topic: TopicArguments | Topic) -> dict[str, str]:
    """Translate a Faust topic's arguments into a Kafka topic config, such as ``retention.ms``."""
    config = {name: str(value) for name, value in (topic.config or {}).items()}
    policies = [
        policy
        for policy, wanted in (("compact", topic.compacting), ("delete", topic.deleting))
        if wanted
    ]
    if policies:
        config.setdefault("cleanup.policy", ",".join(policies))
    if topic.retention:
        config.setdefault("retention.ms", str(int(want_seconds(topic.retention) * 1000)))
    return config


def register_topic_plan(topic: Topic) -> None:
    """Register the options with which a topic is created if it is missing.

    If the topic is declared several times, the first declaration with a partition count is used.
    """
    plans = get_topic_plans(topic.app)
    plan = TopicCreationPlan(
        topic.partitions, topic.replicas, build_topic_config(topic), is_internal=topic.internal
    )
    described = get_context(topic.app).described
    for_each_topic(topic.topics, lambda name: described.setdefault(name, topic))
    if isinstance(topic.topics, MatchedTopics):  # Only its placeholder is ever created.
        plans.setdefault(topic.topics.placeholder, plan._replace(config={}, is_internal=False))
        return
    for name in topic.topics:
        known = plans.get(name)
        if known is None or (known.partitions is None and plan.partitions is not None):
            plans[name] = plan


def _declare_pattern(app: AppT, pattern: Any, partitions: int | None) -> MatchedTopics:
    """Return the list of a pattern's topics, which equal declarations share."""
    try:
        regex = re.compile(pattern)
        regex.match("")  # A pattern of bytes matches no name.
    except (re.error, TypeError) as error:
        raise ConfigError(
            f"pattern={pattern!r} is not a regular expression for topic names: {error}. No records "
            "were processed. Pass a string such as r'orders\\..*', or the result of re.compile()."
        ) from error
    name = format_placeholder_name(str(app.conf.id), regex, partitions)
    return get_context(app).topology.patterns.setdefault(name, MatchedTopics(regex, name))


class Topic(SubscribedTopic[K, V]):
    """A Kafka topic with the codecs for its keys and values. `App.topic` returns it.

    Pass a topic to `App.agent` to consume it, and call `send` to produce to it. In
    `Topic[K, V]`, `K` is the type of the keys and `V` is the type of the values.

    Inherited from Faust:
        get_topic_name(): Returns the name of the topic.
        stream(): Returns a `Stream` over the topic, for use outside an agent.

    Internal:
        join_tables: the join's state table if this topic is a direct join input; otherwise empty.
    """

    join_tables: tuple[Any, ...] = ()

    def __init__(self, app: AppT, **options: Any) -> None:
        matched, is_copy = options.get("topics"), options.get("root") is not None
        if options.get("pattern") is not None and not matched:
            matched = _declare_pattern(app, options["pattern"], options.get("partitions"))
        if isinstance(matched, MatchedTopics):
            options |= {"topics": None, "pattern": matched.regex, "internal": False}
        self._sender: OutputRecordSender | None = None
        self._grant: SendGrant | None = None
        super().__init__(app, **options)
        if isinstance(matched, MatchedTopics):
            self.topics = matched
        elif has_name_suffix() and not is_copy and not self.internal:
            self.topics = [add_topic_suffix(name, app.conf.id) for name in self.topics]
        if not all(isinstance(name, str) for name in cast("list[Any]", self.topics)):
            message = f"topic names must be strings; got {self.topics!r}"
            raise TypeError(message)
        codecs = get_runtime(app).topic_registry.schema_topics
        for_each_topic(
            [*self.topics] if is_copy else self.topics,
            lambda name: register_registry_codecs(codecs, [name], self.schema),
        )
        self._has_named_keys = get_schema_aware_codec(self.schema.key_serializer) is not None
        kind, serializer = self.schema.key_type, self.schema.key_serializer
        self._is_format_unknown = True
        self._is_quoting_unknown = is_typed_key_without_serializer(
            app.serializers, kind, serializer
        )
        if not is_copy:
            register_topic_plan(self)

    def __str__(self) -> str:
        return ",".join(self.topics) if self._pattern is None else self._pattern.pattern

    def get_topic_name(self) -> str:
        """Return the name of the one topic to which records are sent."""
        if self._pattern is not None:
            raise TypeError(
                f"Nothing can be sent to the pattern {self}, because it stands for several topics. "
                "Send to app.topic(name) instead."
            )
        return super().get_topic_name()

    def derive_topic(self, **options: Any) -> Any:
        """Declare a topic with the options of this one, as Faust does.

        Args:
            **options: The options to replace. With `topics`, the result has no pattern.
        """
        source = self
        if self._pattern is not None and options.get("topics") is not None:
            (source := copy(self))._pattern = None  # noqa: SLF001 - of the same class
        return SubscribedTopic.derive_topic(source, **options)

    # Faust's signature, with narrower types. It is one function, because it runs for each record.
    async def send(  # noqa: C901, PLR0913  # pyright: ignore[reportIncompatibleMethodOverride]
        self,
        *,
        key: K | bytes | None = None,
        value: V | bytes | None = None,
        partition: int | None = None,
        timestamp: float | None = None,
        headers: Any = None,
        schema: Any = None,
        key_serializer: Any = None,
        value_serializer: Any = None,
        callback: Any = None,
        force: bool = False,
        delivery: Delivery = "exactly_once",
    ) -> Awaitable[RecordMetadata]:
        """Send a record to the topic.

        When the record is written depends on where you call this method.

        - In an agent, the record joins the transaction of the input record. The call does not
          wait for the broker.
        - In background work, such as `@app.task`, `@app.timer`, a service or the main task of a
          script, the call only queues the record for the next commit, and a crash before that
          commit loses it. To wait for the commit, await the result too:
          `await (await topic.send(...))`. If too many sends are pending, the call waits.
        - Anywhere else, as in a web view, the call returns after the record is committed.
        - Without a running worker, the record is sent without a transaction. A web view waits for
          the broker. A script does not, but the process waits for such records before it exits,
          and logs those that fail. To get an exception instead, await the result too.

        You can call this method from any thread or event loop.

        Args:
            key: The record key, which selects the partition.
            value: The record value. None sends a tombstone.
            partition: A partition number that overrides the choice by key.
            timestamp: The record timestamp, in seconds since the Unix epoch. The default is the
                current time. If the application uses event time and reads the topic, the
                default is the event time of the input record.
                Kafka counts retention from the timestamp.
            headers: Record headers, as a dict or a list of `(name, bytes)` pairs.
            schema: A `faust.Schema` that replaces the topic's schema for this record.
            key_serializer: A codec that replaces the topic's key codec for this record.
            value_serializer: A codec that replaces the topic's value codec for this record.
            callback: A function that is called with Faust's `FutureMessage` for the record.
            force: Ignored. It is accepted for compatibility with Faust.
            delivery: `"exactly_once"`, or `"at_least_once"` to send immediately, outside the
                transaction. The commit of the input record waits for the broker's acknowledgement,
                and the record is sent again if the input record is reprocessed.

        Returns:
            An awaitable for the record's metadata. In an agent, the offset in the metadata is -1,
            because the record has not been written yet.

        Raises:
            SerializationError: The key or value cannot be encoded, or the record is too large. In
                an agent, this counts as a failure of the input record.
            OutsideRecord: An agent started a task, and the task calls this method after the
                agent has finished the input record.
        """
        del force
        sender = self._sender or self.sender
        if get_ident() != sender.gate.loop.thread_id and sender.gate.loop.is_other_thread:
            return await self._send_from_other_thread(
                key=key,
                value=value,
                partition=partition,
                timestamp=timestamp,
                headers=headers,
                schema=schema,
                key_serializer=key_serializer,
                value_serializer=value_serializer,
                callback=callback,
                delivery=delivery,
            )
        grant = self._grant if schema is key_serializer is value_serializer is None else None
        if grant is not None and value is not None and grant.topics == self.topics:
            name, codecs = grant.topic, grant.codecs
            try:
                key_bytes, value_bytes = codecs.encode_key(key), codecs.encode_value(value)
            except Exception as error:
                raise wrap_encoding_error(name, key, value, error) from error
            if (
                (partition is None and timestamp is None and headers is None and callback is None)
                and delivery == "exactly_once"
                and grant.try_send(key_bytes, value_bytes)
            ):
                return grant.result
        else:
            is_single = len(self.topics) == 1 and self._pattern is None
            name = self.topics[0] if is_single else self.get_topic_name()
            key_bytes, value_bytes, headers = await self._prepare_and_encode(
                name, key, value, headers, schema, key_serializer, value_serializer
            )
        if partition is not None or name not in sender.existing:
            await self._ensure_destination(name, partition)
        if partition is None and key_bytes and self._has_named_keys:
            # By the key alone: a new schema must not change the partition.
            count = sender.topic_creator.partition_counts[name]
            partition = partition_for(strip_schema_prefix(key_bytes), count)
        try:
            sent = sender.send(
                name, key_bytes, value_bytes, partition, timestamp, headers, delivery
            )
        except (TypeError, StaleAttempt) as error:
            check_key_and_value_encoded(name, key_bytes, value_bytes)
            sent = self._get_calling_app_sender(error).send(
                name, key_bytes, value_bytes, partition, timestamp, headers, delivery
            )
        except ProducerFull:
            again = partial(
                sender.send, name, key_bytes, value_bytes, partition, timestamp, headers, delivery
            )
            sent = await sender.pace.retry_while_full(again)
        if callback is not None:
            record = key_bytes, value_bytes, partition, timestamp, headers
            message = self.as_future_message(
                *record, key_serializer="raw", value_serializer="raw", callback=callback
            )
            link_message_future(sent, message, is_callback_only=True)
        if sent.__class__ is not AcceptedSendResult:
            await sender.pace.throttle(cast("asyncio.Future[RecordMetadata]", sent))
            await sender.commit_waiter.wait_unless_background(sent)
        return sent

    async def _send_from_other_thread(self, **record: Any) -> Awaitable[RecordMetadata]:
        with defer_commit_wait():  # Only this thread knows who the caller is.
            sent = await self.sender.gate.loop.run(Topic.send, self, **record)
        if record["delivery"] == "at_least_once":
            hold_commit_for(self.get_topic_name(), asyncio.ensure_future(sent))
        await self.sender.commit_waiter.wait_unless_background(sent)
        return sent

    async def _prepare_and_encode(
        self, name: str, key: Any, value: Any, headers: Any, *overrides: Any
    ) -> tuple[bytes | None, bytes | None, Any]:
        """Return the encoded key and value and the headers, and leave a grant if possible.

        ``overrides`` are the schema and the two serializers that `send` was given.
        """
        if self._is_format_unknown:
            await self.resolve_format()
        try:
            if not self.is_stock or overrides != (None, None, None):
                return self.serialize_record(key, value, headers, *overrides)
            codecs = self._codecs or self.codecs
            if codecs.schemas is not None:
                await self._ensure_schemas(codecs.schemas, key, value)
            elif self._grant is None and len(self.topics) == 1 and not self._has_named_keys:
                self._grant = SendGrant(self.sender, self.topics, codecs)
            key_bytes = codecs.encode_key(key)
            return key_bytes, None if value is None else codecs.encode_value(value), headers
        except Exception as error:
            raise wrap_encoding_error(name, key, value, error) from error

    async def send_batch(
        self,
        values: Iterable[V | bytes | None],
        *,
        keys: Iterable[K | bytes | None] | None = None,
        timestamps: Iterable[int] | None = None,
    ) -> list[Awaitable[RecordMetadata]]:
        """Send one record per value, in order, with the guarantees of `send` at a lower cost.

        In a web view, the call waits only once, until all records are committed.

        Args:
            values: The record values. None is a tombstone. Bytes are the fastest to send.
            keys: One key per value. With None, the records have no keys.
            timestamps: One timestamp per value, in milliseconds since the Unix epoch, as in
                `RecordBatch.timestamps`. With None, or for a negative entry, the default of `send`
                applies.

        Returns:
            A list with the result of `send` for each record.

        Raises:
            ValueError: `keys` or `timestamps` differs in length from `values`.
            SerializationError: A record cannot be encoded or is too large. This counts as a failure
                of the batch that is being processed. If the agent catches the error, the preceding
                records may already have been sent.
        """
        rows = list(values)
        key_rows = [None] * len(rows) if keys is None else list(keys)
        times_ms = None if timestamps is None else list(timestamps)
        if not len(rows) == len(key_rows) == len(rows if times_ms is None else times_ms):
            message = (
                f"the batch for {self} needs as many keys and timestamps as values (values: "
                f"{len(rows)}, keys: {len(key_rows)}, timestamps: "
                f"{len(rows if times_ms is None else times_ms)}); nothing was sent"
            )
            raise ValueError(message)
        name = self.get_topic_name()
        sender = self._sender or self.sender
        is_off_loop = self.sender.gate.loop.is_other_thread
        if name not in sender.existing and not is_off_loop:
            await self._ensure_destination(name)
        if is_off_loop or self._has_named_keys or not (self.is_stock and can_send_batch(sender)):
            known_ms = repeat(-1, len(rows)) if times_ms is None else times_ms
            times_s = [at_ms / 1000 if at_ms >= 0 else None for at_ms in known_ms]
            with defer_commit_wait():
                sends = [
                    await self.send(key=key, value=value, timestamp=at_s)
                    for key, value, at_s in zip(key_rows, rows, times_s, strict=True)
                ]
            await sender.commit_waiter.wait_unless_background(*sends)
            return sends
        await self.resolve_format()
        schemas = (self._codecs or self.codecs).schemas
        if schemas is not None:
            await self._ensure_schemas(schemas, None, next(filter(_needs_encoding, rows), None))
            for prefix in collect_schema_prefixes(e for e in rows if isinstance(e, bytes)):
                await self._ensure_schemas(schemas, None, prefix)
        key_rows, rows = self._encode_columns(name, key_rows, rows)
        done = 0
        while True:
            left_ms = None if times_ms is None else times_ms[done:]
            done += sender.send_batch(name, key_rows[done:], rows[done:], left_ms)
            if done == len(rows):
                return [AcceptedSendResult(name, None)] * done
            await asyncio.sleep(0)

    def send_soon(self, **record: Any) -> FutureMessage:  # pyright: ignore[reportIncompatibleMethodOverride] - all are passed on
        """Send a record from code that cannot await, and return a future of its metadata.

        Args:
            **record: The arguments of `send`, except `delivery`.
        """
        has_schemas = self._has_named_keys or get_schema_aware_codec(self.schema.value_serializer)
        if has_schemas and self.is_stock and (schemas := self.codecs.schemas) is not None:
            key, value = record.get("key"), record.get("value")
            for serde, data, source in self._list_copies(schemas, key, value):
                serde.reject_linked_copy(data, source)
        send, loop = partial(super().send_soon, **record), self.sender.gate.loop
        return cast("FutureMessage", loop.relay_future(send)) if loop.is_other_thread else send()

    def __aiter__(self) -> ChannelT:
        opened = None if self.is_iterator else opened_subscriptions.get(None)
        if opened is None or (kept := opened.find_kept(self)) is None:
            return super().__aiter__()
        opened.add(kept)
        return kept

    def columns(self, event: RecordEvent, stop: int) -> tuple[int, RecordBatch]:
        """Copy a slice of one polled batch into a `RecordBatch`.

        This is a callback for `Stream.parts`. ``event`` is the first record of the slice, and
        ``stop`` is the index after its last record. Return ``(stop, the RecordBatch)``.
        """
        run, start = event.batch.run, event.index
        columns = build_record_batch(
            self,
            run.topic,
            run.number,
            run.keys,
            run.values,
            run.offsets,
            run.event_times,
            run.headers,
        )
        part = columns[start:stop]
        return stop, part if self.selection is None else self.selection.filter_batch(part)

    @property
    def read_only_decoder(self) -> Callable[[Any], Any]:
        """The function that decodes record values for code that does not modify them.

        A subclass may return a cheaper decoder whose results are read-only.
        """
        return self.codecs.decode_value

    @property
    def accepts_encoded_records(self) -> bool:
        """Whether already encoded records can be sent to this topic unchanged.

        If so, ``group_by`` can forward a batch in bulk, and skip the steps that `send` takes for
        each record.
        """
        return (
            self.is_stock
            and not (self._has_named_keys or self._is_quoting_unknown)
            and self.codecs.schemas is None
            and self.codecs.encode_value(_PROBE_BYTES) is _PROBE_BYTES
            and self.sender.announce is None
            and self.get_topic_name() in self.sender.existing
        )

    def _encode_columns(
        self, topic: str, keys: list[Any], values: list[Any]
    ) -> tuple[list[bytes | None], list[bytes | None]]:
        """Return the encoded keys and values, which may be the original lists.

        ``topic`` is used in error messages.
        """
        codecs = self._codecs or self.codecs
        if _is_already_encoded(keys, codecs.encode_key) and _is_already_encoded(
            values, codecs.encode_value
        ):
            return keys, values
        encoded: list[tuple[bytes | None, bytes | None]] = []
        for key, value in zip(keys, values, strict=True):
            try:
                value_bytes = None if value is None else codecs.encode_value(value)
                encoded.append((codecs.encode_key(key), value_bytes))
            except Exception as error:
                raise wrap_encoding_error(topic, key, value, error) from error
            check_key_and_value_encoded(topic, *encoded[-1])
        return [key for key, _ in encoded], [value for _, value in encoded]

    async def _ensure_destination(self, name: str, partition: int | None = None) -> None:
        """Create the topic ``name`` if it is missing, and check that ``partition`` exists."""
        topic_creator = self.sender.topic_creator
        if name not in self.sender.existing:
            # An agent may have computed the name from a record's content.
            check_topic_name(name)
            await topic_creator.ensure_topic(name)
        if partition is not None:
            await topic_creator.require_partition(name, partition)

    async def _ensure_schemas(self, schemas: TopicSchemaSerdes, key: Any, value: Any) -> None:
        """Wait until the Schema Registry has the schemas of a key and a value."""
        try:
            await schemas.prepare_writers(key, value)
            if bytes in {key.__class__, value.__class__}:
                for serde, data, source in self._list_copies(schemas, key, value):
                    await serde.check_copy(data, source)
        except Unreachable as error:
            if current_record() is None:
                raise
            await self._abort_for_registry(error)

    async def _abort_for_registry(self, error: Unreachable) -> NoReturn:
        """Abort the transaction, so that the current record is retried without having failed."""
        runtime = get_runtime(self.app)
        runtime.context.transient_errors.record(error)
        await asyncio.sleep(RETRY_S)
        # If the agent catches the error and continues, its epoch must not be committed.
        inbox = runtime.inbox
        inbox.post(ev.SendFailed(inbox.machine.commit_epoch, ev.SendFailureKind.ABORTABLE))
        raise TransactionAborted(str(error)) from error

    def _list_copies(
        self, schemas: TopicSchemaSerdes, key: Any, value: Any
    ) -> list[tuple[SchemaSerde, Any, str]]:
        """Return the parts that may be the current record's bytes, with its topic, for a check."""
        record = current_record()
        # The application reads its internal topics with the subjects of their origins.
        if record is None or (self.internal and str(self) in get_runtime(self.app).graph.origins):
            return []
        parts = zip(schemas, (key, value), strict=True)
        return [(serde, data, record.batch.run.topic) for serde, data in parts if serde is not None]

    def _get_calling_app_sender(self, error: Exception) -> OutputRecordSender:
        """Return the calling agent's record sender, if that agent belongs to another app.

        An agent may send to a topic that another app has declared. The topic first tries the
        sender of its own app, which fails with ``error``. The record must instead join the
        agent's transaction, so the topic tries again with the sender that this method returns.

        If the caller is not an agent of another app, re-raise ``error``.
        """
        record = current_record()
        if record is None or record.app is self.app:
            raise error
        app = record.app
        if app.conf.broker != self.app.conf.broker:
            raise OutsideRecord(
                f"An agent of {app.conf.id} sends to {self} of the app {self.app.conf.id}, which "
                "uses different brokers, and a transaction cannot span two clusters. Nothing was "
                "sent. Yield the record to an onceflow.sinks.Kafka, which writes it exactly once. "
                "Or send with delivery='at_least_once', which produces a duplicate if the record "
                "is reprocessed."
            )
        return get_sender(app)

    def serialize_record(
        self,
        key: Any,
        value: Any,
        headers: Any,
        schema: Any = None,
        key_serializer: Any = None,
        value_serializer: Any = None,
    ) -> tuple[bytes | None, bytes | None, Any]:
        """Serialize key, value and headers with the methods of a Faust schema."""
        opened = self.prepare_headers(headers)
        key_bytes, opened = self.prepare_key(key, key_serializer, schema, opened)
        value_bytes, opened = self.prepare_value(value, value_serializer, schema, opened)
        return key_bytes, value_bytes, opened

    async def resolve_format(self) -> None:
        """Read from Kafka what the first send to this topic has to know."""
        # An agent's worker has checked its cluster, and must not use the clients of another app.
        if current_record() is None:
            runtime = get_runtime(self.app)
            await runtime.clients.check_single_cluster()
            if not runtime.sender.in_worker:
                await check_send_before_first_start(runtime, self)
        await self.resolve_key_quoting()
        self._is_format_unknown = False

    async def resolve_key_quoting(self) -> None:
        """Find out whether this topic's keys must be written with JSON quotes.

        A key with a declared type, such as `UUID`, can be written as ``"3f2a..."`` or as
        ``3f2a...``. The two forms may hash to different partitions. The result is cached.

        Do nothing if the topic has an explicit key serializer, or no such key type.
        """
        if self._is_quoting_unknown:
            await get_key_quoting(self.app).resolve_format(str(self))
            self._is_quoting_unknown = False

    def prepare_key(
        self, key: Any, key_serializer: Any, schema: Any = None, headers: Any = None
    ) -> tuple[Any, Any]:
        """Encode a key, and return ``(encoded key, headers)``.

        Faust encodes the key first. If Faust returns the key unchanged, the codec for the topic's
        key type is used instead. There is no such fallback if the caller passes a
        ``key_serializer`` or a ``schema``, or if the topic's schema overrides Faust's methods.
        """
        encoded, headers = super().prepare_key(key, key_serializer, schema, headers)
        if encoded is key and self.is_stock and schema is key_serializer is None:
            return self.codecs.encode_key(key), headers
        return encoded, headers

    def prepare_value(
        self, value: Any, value_serializer: Any, schema: Any = None, headers: Any = None
    ) -> tuple[Any, Any]:
        """Encode a value as Faust does, except that None stays None, to send a tombstone."""
        if value is None:
            return None, headers
        return super().prepare_value(value, value_serializer, schema, headers)

    @property
    def sender(self) -> OutputRecordSender:
        """The object that sends the app's output records to Kafka. It is cached on first use."""
        if self._sender is None:
            self._sender = get_runtime(self.app).sender
        return self._sender

    async def publish_message(
        self,
        fut: FutureMessage,
        wait: bool = False,  # noqa: FBT001, FBT002 - Faust's signature
    ) -> Awaitable[RecordMetadata]:
        """Send a message whose key and value are already encoded. Faust calls this internally."""
        name = self._topic_name_or_default(fut.message.channel)
        record = fut.message
        sent = await self.app.producer.send(
            name,
            cast("bytes | None", record.key),
            cast("bytes | None", record.value),
            record.partition,
            record.timestamp,
            record.headers,
        )
        link_message_future(sent, fut)
        if wait:
            await sent
        return sent

    async def maybe_declare(self) -> None:  # pyright: ignore[reportIncompatibleVariableOverride] - Faust wraps its own in an object
        """Create the topic if it does not exist. This is the same as `declare`.

        Internal:
            In Faust's implementation, all callers wait on one shared call, so cancelling one
            caller makes the others fail too. This override makes a separate call for each caller.
        """
        await self.declare()

    async def declare(self) -> None:
        """Create the topic if it does not exist, unless `topic_allow_declare` is false.

        Raises:
            TopologyError: A changelog or repartition topic exists with another partition count.
        """
        if not self.app.conf.topic_allow_declare or self._pattern is not None:
            return
        if self.sender.gate.loop.is_other_thread:
            await self.sender.gate.loop.run(self.declare)
            return
        topic_creator = self.sender.topic_creator
        for name in self.topics:
            if name == self.app.conf.id + LEADER_SUFFIX:
                continue  # `EngineRuntime.declare_topics` creates it, concurrently with the others.
            if self.internal:
                clients = get_runtime(self.app).clients
                await clients.retry_transient_errors(
                    partial(topic_creator.declare_internal_topic, name), clients.retry_until_s
                )
            else:
                await topic_creator.ensure_topic(name)

    async def put(self, event: EventT) -> None:  # noqa: ARG002 - Faust's signature
        """Not supported: an event that bypasses Kafka has no offset. Use `send`.

        Args:
            event: Ignored.

        Raises:
            ConfigError: Always.
        """
        message = (
            f"put() on topic {self} is not supported because it bypasses Kafka: the event would "
            "have no offset, and a crash could lose or duplicate it. Use send(), or app.channel() "
            "for in-memory events."
        )
        raise ConfigError(message)


def _needs_encoding(value: Any) -> bool:
    return value is not None and value.__class__ is not bytes


def _is_already_encoded(column: list[Any], encode: Callable[[Any], bytes | None]) -> bool:
    """Return whether the keys or values in ``column`` can be sent without calling ``encode``."""
    kinds = {*map(type, column)}
    return kinds <= {NoneType} or (
        kinds <= {bytes, NoneType} and encode(_PROBE_BYTES) is _PROBE_BYTES
    )


_PROBE_BYTES = b"bytes"
"""Sample bytes that are passed to an encoder, to test whether it returns bytes unchanged."""


async def encode_topic_key(topic: Topic[Any, Any], key: Any) -> bytes | None:
    """Return the bytes that `Topic.send` would write for ``key``."""
    if topic._is_format_unknown:  # pyright: ignore[reportPrivateUsage]  # noqa: SLF001 - a method would be public
        await topic.resolve_format()
    if not topic.is_stock:
        return topic.prepare_key(key, None)[0]
    if topic.codecs.schemas is not None:
        await topic._ensure_schemas(topic.codecs.schemas, key, None)  # pyright: ignore[reportPrivateUsage]  # noqa: SLF001 - likewise
    return topic.codecs.encode_key(key)
