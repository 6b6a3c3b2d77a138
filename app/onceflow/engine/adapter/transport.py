"""Defines the Faust transport for ``onceflow://`` broker URLs, and the app's producer."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, cast

from faust.transport.base import Transport as FaustTransport
from faust.transport.producer import Producer as FaustProducer
from faust.types import TP, AppT, FutureMessage, RecordMetadata
from yarl import URL

from onceflow.engine.adapter.consumer import Conductor, Consumer
from onceflow.engine.adapter.faust_settings import (
    format_setting_origins,
    is_setting_explicit,
    record_read_settings,
    resolve_replication_factor,
    translate_faust_settings,
)
from onceflow.engine.adapter.reply_consumer import ReplyConsumer, ReplyReader
from onceflow.engine.adapter.topic import TopicArguments, build_topic_config
from onceflow.engine.adapter.web_server import report_loopback_only
from onceflow.engine.clients.producer_cluster import SeparateBrokers
from onceflow.engine.commit.group_membership import FaustRebalanceCallbacks
from onceflow.engine.output.commit_wait import defer_commit_wait
from onceflow.engine.runtime.runtime import EngineRuntime
from onceflow.environment import env
from onceflow.errors import ConfigError, TopologyError
from onceflow.kafka.partitioner import partition_for
from onceflow.settings import (
    BROKER_VARIABLE,
    FAUST_BROKER_VARIABLE,
    KAFKA_PORT,
    Settings,
    bootstrap_of,
    host_port,
    settings_file,
    url_arguments,
)

PRODUCER_STOP_S = 10.0
"""Timeout for flushing non-transactional sends when the process exits."""


class Producer(FaustProducer):
    """The app's Faust producer, which also serves as Faust's transaction manager.

    Faust uses a separate transaction for each partition. In onceflow, one transaction covers all
    partitions of a worker.
    """

    def __init__(self, transport: Any, *args: Any, **options: Any) -> None:
        self.runtime: EngineRuntime = transport.runtime
        super().__init__(transport, *args, **options)

    async def on_start(self) -> None:
        """Set up the log context, tracing, and Faust's ``on_produce_message`` signal."""
        # The producer is the first service to start, so it adds the app's name to all later log
        # lines.
        if not (self.app.client_only or self.app.producer_only):
            self.runtime.bind_log_context()
        signal = cast("Any", self.app).on_produce_message
        if (traces := self.runtime.tracing.start()) is not None:
            signal.connect(traces.add_trace_headers)
        if any(True for _ in signal.iter_receivers(self.app)):
            self.runtime.sender.announce = signal.send

    async def send(
        self,
        topic: str,
        key: bytes | None,
        value: bytes | None,
        partition: int | None,
        timestamp: float | None,
        headers: Any,
        *,
        transactional_id: str | None = None,
    ) -> Awaitable[RecordMetadata]:
        """Send an already encoded record, creating its topic first if necessary.

        If an input record is being processed, the send joins the open transaction. Otherwise, for
        example in a timer, the send is queued for the next commit. A web view waits for it.
        """
        del transactional_id
        loop, sender = self.runtime.gate.loop, self.runtime.sender
        if loop.is_other_thread:
            with defer_commit_wait():  # Only this thread knows who the caller is.
                sent = await loop.run(self.send, topic, key, value, partition, timestamp, headers)
        else:
            await self.runtime.topic_creator.ensure_topic(topic)
            sent = sender.send(topic, key, value, partition, timestamp, headers)
        await sender.commit_waiter.wait_unless_background(sent)
        return sent

    async def send_and_wait(
        self,
        topic: str,
        key: bytes | None,
        value: bytes | None,
        partition: int | None,
        timestamp: float | None,
        headers: Any,
        *,
        transactional_id: str | None = None,
    ) -> RecordMetadata:
        """Send a record, and return its metadata.

        If an agent sends while it processes a record, the call returns immediately. Otherwise the
        call returns after the next commit.
        """
        del transactional_id
        return await (await self.send(topic, key, value, partition, timestamp, headers))

    def send_soon(self, fut: FutureMessage) -> None:
        """Send a message without waiting. This method is for code that cannot await."""
        name = fut.message.channel.get_topic_name()
        self.runtime.sender.send_message(name, fut)

    async def flush(self) -> None:
        """Flush the non-transactional producers, or do nothing in a running worker.

        A worker sends in transactions, and each commit flushes those sends.
        """
        if not self.runtime.inbox.is_running:
            for producer in self.runtime.clients.plain_producers:
                await producer.flush(PRODUCER_STOP_S)

    async def create_topic(  # noqa: PLR0913 - Faust's signature
        self,
        topic: str,
        partitions: int,
        replication: int,
        *,
        config: Mapping[str, Any] | None = None,
        timeout: Any = 30.0,  # noqa: ASYNC109 - Faust's signature
        retention: Any = None,
        compacting: bool | None = None,
        deleting: bool | None = None,
        ensure_created: bool = False,
    ) -> None:
        del ensure_created, timeout
        described = TopicArguments(config or {}, compacting, deleting, retention)
        description = await self.runtime.clients.admin.create_topic(
            topic,
            partitions,
            replication_factor=self.runtime.topic_creator.replication_factor(replication),
            config=build_topic_config(described),
        )
        self.runtime.topic_creator.mark_topic_existing(topic, description)

    def key_partition(self, topic: str, key: bytes | None) -> TP:
        """Return the partition that a key hashes to. The hash is murmur2, as in Java's producer."""
        count = self.runtime.topic_creator.partition_counts.get(topic)
        if count is None:
            raise TopologyError(
                f"This process does not know the partition count of {topic}, so it cannot compute "
                "the partition for a key. Nothing was sent. Declare the topic first: await "
                "topic.maybe_declare()."
            )
        return TP(topic, partition_for(key, count) or 0)

    def supports_headers(self) -> bool:
        return True

    # -- as transaction manager --

    async def on_partitions_revoked(self, revoked: set[TP]) -> None:
        """Do nothing: the engine commits and releases revoked partitions."""

    async def on_rebalance(
        self, assigned: set[TP], revoked: set[TP], newly_assigned: set[TP]
    ) -> None:
        """Do nothing: the engine itself takes over newly assigned partitions."""


class Transport(FaustTransport):
    """The Faust transport for ``onceflow://`` URLs, which creates an app's `EngineRuntime`.

    The transport also creates the app's consumer and producer, which share that runtime.
    """

    Consumer = Consumer
    Producer = Producer
    Conductor = Conductor
    default_port = KAFKA_PORT
    driver_version = "onceflow"

    def __init__(self, url: list[URL], app: AppT, loop: Any = None) -> None:
        super().__init__(url, app, loop)
        self.runtime = EngineRuntime(
            app,
            _resolve_bootstrap_servers(url),
            load_settings(app, url),
            partial(resolve_replication_factor, app),
        )
        record_read_settings(app)
        self.runtime.clients.unchecked_brokers = _find_separate_brokers(app)
        self.runtime.context.declaration_checks.append(partial(report_loopback_only, app))
        self.replies = ReplyReader(self.runtime)
        self.components = self.runtime.components
        self.components.register(self.replies)
        cast("Any", app)._reply_consumer = ReplyConsumer(app, beacon=app.beacon)  # noqa: SLF001 - Faust names no class

    def create_consumer(self, callback: Any, **options: Any) -> Any:
        """Create the app's Faust consumer, and register its rebalance callbacks with the engine."""
        consumer = cast("Consumer", super().create_consumer(callback, **options))
        self.runtime.membership.hooks = FaustRebalanceCallbacks(
            assigned=consumer.on_group_assigned,
            assignments_applied=consumer.wait_for_assignment,
            revoked=consumer.on_group_revoked,
            end_rebalance=consumer.end_rebalance,
            replace_actors=consumer.replace_actors,
        )
        return consumer

    def create_transaction_manager(self, consumer: Any, producer: Any, **options: Any) -> Any:
        """Return ``producer``, because onceflow's producer is also the transaction manager."""
        del consumer, options
        return producer


def _resolve_bootstrap_servers(url: list[URL]) -> str:
    """Return the Kafka bootstrap servers, from ``ONCEFLOW_BROKER`` or the app's broker URLs."""
    chosen = os.environ.get(BROKER_VARIABLE)
    # Faust's own variable takes precedence. If it is set, `url` already holds its value.
    if chosen and FAUST_BROKER_VARIABLE not in os.environ:
        return bootstrap_of(chosen)
    return _format_bootstrap_servers(url)


def _find_separate_brokers(app: AppT) -> SeparateBrokers | None:
    """Return the brokers for consuming and for producing, unless they are the same."""
    urls = app.conf.broker_consumer, app.conf.broker_producer
    consumer, producer = map(_format_bootstrap_servers, urls)
    # A program that sets only broker_consumer has not chosen the default broker for its output.
    is_default = producer == host_port("localhost", KAFKA_PORT)
    if consumer == producer or (is_default and not is_setting_explicit(app, "broker_producer")):
        return None
    return SeparateBrokers(consumer, producer)


def _format_bootstrap_servers(url: list[URL]) -> str:
    return ",".join(host_port(u.host or "localhost", u.port or KAFKA_PORT) for u in url)


def load_settings(app: AppT, url: list[URL]) -> Settings:
    """Load the settings from the app's arguments, broker URL, environment and settings file."""
    arguments = translate_faust_settings(app)
    for part in url:
        arguments.update(url_arguments(str(part)))
    arguments.update(app.__dict__.get("onceflow_arguments", {}))
    try:
        return Settings.load(
            arguments,
            os.environ,
            settings_file(os.environ, Path.cwd()),
            container_bytes=env.memory_limit(),
            processes=env.worker_processes,
        )
    except ConfigError as error:
        raise ConfigError(f"{error}{format_setting_origins(app, str(error))}") from None
