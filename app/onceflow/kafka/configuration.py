"""Builds the librdkafka settings for each kind of client.

This module sets the options that exactly-once processing and throughput depend on. It rejects user
options that would break exactly-once processing. All other options in librdkafka's CONFIGURATION.md
are passed through, including SASL and TLS. Values that may be secret never appear in a repr or a
message.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from confluent_kafka import libversion

from onceflow.decisions.memory_budget import (
    CLIENT_FETCH_BYTES_MIN,
    DEFAULT_BUFFER_SIZES,
    BufferSizes,
)
from onceflow.errors import ConfigError
from onceflow.ids import GroupProtocol
from onceflow.kafka.authentication_state import AuthenticationState, get_authentication_state
from onceflow.limits import BATCH_BYTES

Isolation = Literal["read_committed", "read_uncommitted"]
"""The values of librdkafka's ``isolation.level``."""

Settings = dict[str, Any]
"""The complete configuration of one librdkafka client. It may hold secrets: never log it."""


_OURS = "onceflow commits offsets inside its transactions"
_IN_FLIGHT = "it determines whether records that a broker rejected are detected"
_DENIED: dict[str, str] = {
    "enable.auto.commit": _OURS,
    "auto.commit.enable": _OURS,
    "auto.commit.interval.ms": _OURS,
    "enable.auto.offset.store": _OURS,
    "offset.store.method": _OURS,
    "isolation.level": "records of aborted transactions must never be read",
    "auto.offset.reset": (
        "a lost offset must stop the worker instead of being reset silently "
        "(consumer_auto_offset_reset selects where a new application starts)"
    ),
    "transactional.id": "it identifies the worker instance, and fencing depends on it",
    "transaction.timeout.ms": "it is derived from record_timeout_s (set that instead)",
    "enable.idempotence": "retries would write duplicates without idempotence",
    "enable.gapless.guarantee": "it is experimental and stops a producer that could continue",
    "acks": "an acknowledged record must survive the loss of a broker",
    "request.required.acks": "an acknowledged record must survive the loss of a broker",
    "max.in.flight": _IN_FLIGHT,
    "max.in.flight.requests.per.connection": _IN_FLIGHT,
    "message.send.max.retries": "a send must be retried until its transaction times out",
    "retries": "a send must be retried until its transaction times out",
    "partitioner": "keys must go to the same partitions as with the Java producer",
    "partition.assignment.strategy": (
        "tables need the range assignor, which keeps co-partitioned topics together"
    ),
    "group.protocol": "it is derived from group_protocol (set that instead)",
    "group.remote.assignor": (
        "tables need the range assignor, which keeps co-partitioned topics together"
    ),
    "group.id": "it is always the application id",
    "group.instance.id": "static membership uses ONCEFLOW_WORKER_ID (set that instead)",
    "session.timeout.ms": (
        "it and the failover timeouts are derived from session_timeout_ms (set that instead)"
    ),
    "enable.partition.eof": "onceflow uses it internally",
    "delivery.report.only.error": "onceflow counts successful deliveries",
    "allow.auto.create.topics": "automatic topic creation would hide a mistyped topic name",
    "bootstrap.servers": "it is taken from the broker URL",
    "metadata.broker.list": "it is taken from the broker URL",
    "plugin.library.paths": "interceptors could change what is read or written",
}

_CONSUMER_ONLY = frozenset(
    {
        "fetch.max.bytes",
        "fetch.min.bytes",
        "fetch.wait.max.ms",
        "fetch.message.max.bytes",
        "max.partition.fetch.bytes",
        "fetch.error.backoff.ms",
        "fetch.queue.backoff.ms",
        "queued.min.messages",
        "queued.max.messages.kbytes",
        "check.crcs",
        "heartbeat.interval.ms",
        "max.poll.interval.ms",
        "group.protocol.type",
        "coordinator.query.interval.ms",
        "client.rack",
    }
)
_PRODUCER_ONLY = frozenset(
    {
        "linger.ms",
        "queue.buffering.max.ms",
        "queue.buffering.max.messages",
        "queue.buffering.max.kbytes",
        "queue.buffering.backpressure.threshold",
        "batch.size",
        "batch.num.messages",
        "compression.type",
        "compression.codec",
        "compression.level",
        "message.timeout.ms",
        "delivery.timeout.ms",
        "request.timeout.ms",
        "sticky.partitioning.linger.ms",
        "retry.backoff.ms",
        "retry.backoff.max.ms",
        "message.max.bytes",
        "message.copy.max.bytes",
        "msg_order_cmp",
        "queuing.strategy",
    }
)


_READING: Settings = {
    # The default of 1,000 stops a partition's fetches for a second whenever the local queue is
    # full; four partitions are then limited to about 267,000 records/s, whatever the CPU.
    "fetch.queue.backoff.ms": 5,
    "enable.auto.commit": False,
    "enable.auto.offset.store": False,
    "auto.offset.reset": "error",
    "isolation.level": "read_committed",
    "allow.auto.create.topics": False,
}
"""The consumer settings for reading records exactly once and with high throughput."""

_FETCH_BYTES_MIN = 1 << 20
"""One partition's part of a fetch. A broker exceeds any fetch size to return a larger batch."""

_CLIENT_FETCH_BYTES = CLIENT_FETCH_BYTES_MIN, 50 << 20
"""The range within which librdkafka derives ``fetch.max.bytes`` from its queue size."""

_READER_BROKERS = 3
"""The number of brokers that readers assume. They connect before the real number is known."""

_PRODUCER_QUEUE_KBYTES = 1_000_000
"""The largest default producer queue. Outside transactions, a full queue can reject a send."""

BACKGROUND_READING = {"fetch.wait.max.ms": "500"}
"""The options of a reader that stays at the end of its partitions. New records end the wait."""

BATCH_READING = BACKGROUND_READING | {"queued.max.messages.kbytes": "4096"}
"""The options of a reader that fills a buffer of its own, and is replaced after each failure."""


@dataclass(frozen=True)
class ClientConfig:
    """The broker addresses and connection options that all Kafka clients share.

    Attributes:
        bootstrap_servers: A comma-separated list of ``host:port`` addresses.
        options: The user's librdkafka options. They are validated when this object is created.
            Without ``security.protocol``, options for TLS or SASL turn on TLS.
        client_id: The ``client.id``, which appears in the brokers' logs and quotas.
        group: The application id, which is the name of the consumer group. Manually assigned
            consumers use this name too, although they never join the group. librdkafka looks up
            their group coordinator anyway, so a different name would need its own ACL.
        logger: Receives librdkafka's log lines.
        buffers: The sizes from the memory budget. ``options`` override them.

    Raises:
        ConfigError: An option would break exactly-once processing. The message gives the option and
            the reason.
    """

    bootstrap_servers: str
    options: Mapping[str, str] = field(default_factory=dict[str, str], repr=False)
    client_id: str = "onceflow"
    group: str = "onceflow"
    logger: logging.Logger = field(
        default_factory=lambda: logging.getLogger("onceflow.librdkafka"), repr=False
    )
    buffers: BufferSizes = DEFAULT_BUFFER_SIZES

    def __post_init__(self) -> None:
        if not self.bootstrap_servers:
            raise ConfigError(
                "no Kafka broker is configured, so nothing can be read or written. Set a broker "
                "URL such as onceflow://localhost:9092"
            )
        for name in self.options:
            if name in _DENIED:
                raise ConfigError(
                    f"the Kafka option {name!r} is reserved, because {_DENIED[name]}. Overriding "
                    "it could break exactly-once processing, so remove it. See "
                    "'onceflow docs reference/kafka'."
                )
        if "security.protocol" not in self.options and (implied := _imply_protocol(self.options)):
            object.__setattr__(self, "options", {**self.options, "security.protocol": implied})

    @property
    def authentication(self) -> AuthenticationState:
        """The login state and OAuth token cache that clients with these credentials share."""
        return get_authentication_state(self.bootstrap_servers, self.options)

    def with_full_fetches(self) -> ClientConfig:
        """Return a copy whose fetches have librdkafka's size, whatever the memory budget is."""
        return replace(self, buffers=self.buffers.with_full_fetches())

    def __repr__(self) -> str:
        named = ", ".join(sorted(self.options))
        return f"ClientConfig({self.bootstrap_servers!r}, options named: [{named}])"


def _imply_protocol(options: Mapping[str, str]) -> str | None:
    """Return the encrypted ``security.protocol`` in which the options have an effect, if any.

    By default, librdkafka would ignore them and use plaintext.
    """
    words = {word for name in options for word in name.replace("_", ".").split(".")}
    if "sasl" in words or "oauth_cb" in options:
        return "SASL_SSL"
    return "SSL" if "ssl" in words else None


@dataclass(frozen=True, slots=True)
class ClientHooks:
    """The callbacks of a Kafka client. They run on the thread that polls the client.

    Attributes:
        on_error: Receives librdkafka's client errors, such as lost connections and fatal errors.
        on_statistics: Receives librdkafka's statistics as a JSON string.
        statistics_interval_ms: How often ``on_statistics`` is called. 0 disables statistics.
    """

    on_error: Callable[[Any], None] | None = None
    on_statistics: Callable[[str], None] | None = None
    statistics_interval_ms: int = 0


NO_HOOKS = ClientHooks()


def build_consumer_config(
    config: ClientConfig,
    group: str,
    *,
    worker_id: str | None = None,
    protocol: GroupProtocol = GroupProtocol.CLASSIC,
    session_timeout_ms: int = 10_000,
    max_poll_interval_ms: int = 300_000,
    brokers: int = 1,
    hooks: ClientHooks = NO_HOOKS,
) -> Settings:
    """Return the librdkafka settings of the group consumer that reads the input topics.

    Args:
        config: The settings that all clients share.
        group: The consumer group's name, which is the application id.
        worker_id: The ``group.instance.id`` for static membership. A worker then keeps its
            partitions if it restarts within the session timeout.
        protocol: The group protocol, classic or KIP-848.
        session_timeout_ms: How long a dead worker keeps its partitions. KIP-848 ignores this value
            and uses the broker's setting.
        max_poll_interval_ms: The longest time between two polls. It must be at least the session
            timeout.
        brokers: The number of brokers. The consumer fetches from all of them at once.
        hooks: The client's callbacks.
    """
    _check_fetch_size(config.options)
    settings: Settings = {
        # Brokers respond as soon as a record arrives. Ten fetches a second cost an idle worker with
        # 1,000 partitions 1.3 % of a core; a partition waits this long after a seek.
        "fetch.wait.max.ms": 200,
        "max.poll.interval.ms": max_poll_interval_ms,
        **_READING,
        **size_prefetching(config.options, config.buffers, brokers),
        **_build_common_config(config, hooks, _PRODUCER_ONLY),
        "group.id": group,
        "group.protocol": protocol.value,
        "enable.partition.eof": False,
    }
    if worker_id is not None:
        settings["group.instance.id"] = worker_id
    if protocol is GroupProtocol.CLASSIC:
        settings["partition.assignment.strategy"] = "range"
        settings["session.timeout.ms"] = session_timeout_ms
        # A rebalance is noticed at the next heartbeat, so that it bounds how fast partitions move.
        settings.setdefault("heartbeat.interval.ms", min(500, session_timeout_ms // 5))
    else:
        settings["group.remote.assignor"] = "range"
        # The broker sets the interval; librdkafka refuses the setting under this protocol.
        settings.pop("heartbeat.interval.ms", None)
    return settings


def build_reader_config(config: ClientConfig, *, hooks: ClientHooks = NO_HOOKS) -> Settings:
    """Return the settings of a manually assigned read_committed consumer."""
    _check_fetch_size(config.options)
    return {
        "fetch.wait.max.ms": 20,
        **_READING,
        **size_prefetching(config.options, config.buffers, _READER_BROKERS, queue_share=1 / 2),
        **_build_common_config(config, hooks, _PRODUCER_ONLY),
        "group.id": config.group,
        "enable.partition.eof": True,
    }


def _get_number(options: Mapping[str, object], option: str) -> int:
    return int(str(options.get(option) or 0))


def _check_fetch_size(options: Mapping[str, object]) -> None:
    if 0 < (size := _get_number(options, "fetch.max.bytes")) < CLIENT_FETCH_BYTES_MIN:
        raise ConfigError(
            f"kafka.fetch.max.bytes = {size}: must be at least {CLIENT_FETCH_BYTES_MIN}"
        )


def size_prefetching(
    options: Mapping[str, object], buffers: BufferSizes, brokers: int, queue_share: float = 1
) -> Settings:
    """Return the defaults that limit a consumer's memory to its queue and one fetch per broker.

    The fetch is never larger than librdkafka would make it, so it passes the client's validation
    against the user's options whenever those pass by themselves.
    """
    least, most = _CLIENT_FETCH_BYTES
    needs = "max.partition.fetch.bytes", "fetch.message.max.bytes", "fetch.min.bytes"
    wanted = max(
        buffers.fetch_bytes // brokers, _FETCH_BYTES_MIN, *(_get_number(options, n) for n in needs)
    )
    queue_bytes = _get_number(options, "queued.max.messages.kbytes") * 1024 or most
    return {
        "queued.min.messages": int(buffers.prefetch_records * queue_share),
        "queued.max.messages.kbytes": int(buffers.prefetch_bytes * queue_share) // 1024,
        "fetch.max.bytes": max(least, min(wanted, queue_bytes, most)),
    }


def _size_transaction_queue_kbytes(config: ClientConfig) -> int:
    """Return room for two epochs, or two of the largest records. Further sends wait."""
    size_bytes = 2 * max(
        config.buffers.commit_bytes, _get_number(config.options, "message.max.bytes")
    )
    return min(_PRODUCER_QUEUE_KBYTES, max(size_bytes, config.buffers.prefetch_bytes) // 1024)


def build_offsets_config(
    config: ClientConfig,
    group: str,
    isolation: Isolation,
    *,
    hooks: ClientHooks = NO_HOOKS,
    stays_connected: bool = False,
) -> Settings:
    """Return the settings of a consumer that fetches offsets without joining its group.

    A call may miss its timeout and wait until a connection changes state, by default for ten
    minutes. Idle connections are therefore closed, and librdkafka opens them again at once. With
    ``stays_connected`` they stay open, and the caller must limit its waits itself.
    """
    return {
        **_build_common_config(config, hooks, _PRODUCER_ONLY | _CONSUMER_ONLY),
        "group.id": group,
        "enable.auto.commit": False,
        "isolation.level": isolation,
        "allow.auto.create.topics": False,
        # How soon the offsets of an ended transaction are noticed; by default up to a second.
        "retry.backoff.ms": 5,
        "retry.backoff.max.ms": 20,
        # Either way, an idle client soon leaves a broker that is no longer the coordinator.
        "coordinator.query.interval.ms" if stays_connected else "connections.max.idle.ms": 5_000,
    }


def build_producer_config(
    config: ClientConfig,
    transactional_id: str | None,
    transaction_timeout_ms: int = 30_000,
    *,
    hooks: ClientHooks = NO_HOOKS,
) -> Settings:
    """Return the settings of a transactional producer.

    If the transactional id is None, the producer is idempotent but not transactional.
    """
    settings: Settings = {
        # A transaction's records are readable only after its commit, which flushes them. Sending
        # them sooner, in many small requests, keeps librdkafka's thread busy: it spins while five
        # requests are in flight.
        "linger.ms": 5 if transactional_id is None else 100,
        "batch.size": BATCH_BYTES,
        "compression.type": "lz4",
        "queue.buffering.max.messages": 2_000_000,
        "queue.buffering.max.kbytes": (
            _PRODUCER_QUEUE_KBYTES
            if transactional_id is None
            else _size_transaction_queue_kbytes(config)
        ),
        **_build_common_config(config, hooks, _CONSUMER_ONLY),
        "enable.idempotence": True,
        # With more than one, rejected records may be reported as delivered. Transactions detect
        # that (`UntrustedDeliveryAckDetector.doubt`), and take less time with five where the
        # network is slow.
        "max.in.flight": 1 if transactional_id is None else 5,
        "acks": "all",
        "partitioner": "murmur2_random",
    }
    if transactional_id is not None:
        settings["transactional.id"] = transactional_id
        settings["transaction.timeout.ms"] = transaction_timeout_ms
        # librdkafka lets no record outlive its transaction, and refuses a longer time.
        for name in ("message.timeout.ms", "delivery.timeout.ms"):
            settings.pop(name, None)
    return settings


def build_admin_config(config: ClientConfig, *, hooks: ClientHooks = NO_HOOKS) -> Settings:
    return _build_common_config(config, hooks, _PRODUCER_ONLY | _CONSUMER_ONLY)


def _build_common_config(
    config: ClientConfig, hooks: ClientHooks, without: frozenset[str]
) -> Settings:
    """Return the librdkafka settings that every kind of Kafka client starts from.

    The user's own options are included, except those named in ``without``.
    """
    settings: Settings = {k: v for k, v in config.options.items() if k not in without}
    settings["bootstrap.servers"] = config.bootstrap_servers
    # By default a client whose connections all broke forgets its brokers and begins with the
    # bootstrap servers again; requests to a coordinator then wait for the forgotten broker, for
    # ever: sending offsets, reading them (librdkafka #5511, seen with 2.16 at every second cut).
    settings.setdefault("metadata.recovery.strategy", "none")
    # Ten seconds by default: after a broker's restart each client waited so long on its own.
    settings.setdefault("reconnect.backoff.max.ms", 1000)
    settings.setdefault("client.id", config.client_id)
    settings["logger"] = config.logger
    if hooks.on_error is not None:
        settings["error_cb"] = hooks.on_error
    if hooks.on_statistics is not None and hooks.statistics_interval_ms > 0:
        settings["stats_cb"] = hooks.on_statistics
        settings["statistics.interval.ms"] = hooks.statistics_interval_ms
    config.authentication.configure_client(settings)
    return settings


def librdkafka_version() -> str:
    """Return the version of the librdkafka library in use."""
    return libversion()[0]
