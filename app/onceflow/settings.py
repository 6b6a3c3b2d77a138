"""Defines all settings, with their units, defaults, meanings and limits.

A setting takes its value from the first of these sources that has one:

1. Arguments, including the query string of a broker URL.
2. The environment (``ONCEFLOW_*``).
3. The settings file (``onceflow.toml``).
4. The default. The defaults of buffer sizes follow the memory budget.

``Settings.load`` remembers the source of each value. It receives the arguments, the
environment and the file as parameters, and reads nothing else. The same inputs therefore
give the same settings.

This module must never import a higher-level package. Higher-level packages receive plain
values or a ``Settings``. No other module imports pydantic at module level.
"""

from __future__ import annotations

import ast
import difflib
import inspect
import re
import tomllib
from collections.abc import Iterable, Mapping
from dataclasses import fields, replace
from enum import StrEnum
from itertools import pairwise
from pathlib import Path
from typing import Annotated, ClassVar, Literal, NamedTuple, Self, cast
from urllib.parse import parse_qsl, urlsplit

from pydantic import (
    BaseModel,
    ByteSize,
    ConfigDict,
    Field,
    PrivateAttr,
    TypeAdapter,
    ValidationError,
    field_validator,
    model_validator,
)

from onceflow.decisions.commit.crash_points import CrashAt, crash_at
from onceflow.decisions.memory_budget import (
    DEFAULT_BUDGET_BYTES,
    BufferSizes,
    choose_default_budget,
    divide_budget,
)
from onceflow.errors import ConfigError
from onceflow.ids import GroupProtocol, LogFormat, OnRetriesExhausted
from onceflow.limits import WORKER_PROCESSES_MAX
from onceflow.text_sanitizing import read_span_ms

ENVIRONMENT_PREFIX = "ONCEFLOW_"
FILE_VARIABLE = "ONCEFLOW_FILE"
FILE_NAME = "onceflow.toml"
BROKER_VARIABLE = "ONCEFLOW_BROKER"
"""Environment variable with the broker addresses (``host:port,host:port``) for workers, commands
and the local Kafka.
"""
FAUST_BROKER_VARIABLE = "BROKER_URL"
KAFKA_PREFIX = "kafka."
KAFKA_PORT = 9092

_PORT_MAX = 65_535
_MIB = 1024 * 1024
_SERVICE_LINK = re.compile(
    r"\w+_(SERVICE_(HOST|PORT(_\w+)?)=|PORT_\d+_(TCP|UDP|SCTP)(_ADDR|_PORT|_PROTO)?=|PORT=\w+://)"
)
"""Matches ``NAME=value`` of the environment variables that Kubernetes defines for each service.

For example, a service named ``onceflow`` gives ``ONCEFLOW_PORT=tcp://10.0.0.1:9464``. If the
service is named ``onceflow-http``, only that value tells its variable from a mistaken setting.
"""
_OTHER_VARIABLES = (
    "BROKER",
    "CACHE",
    "DEMO_APP",
    "DEMO_BREAK",
    "DEMO_BROKER",
    "DEMO_POSTGRES",
    "DEMO_SCHEMA",
    "DEMO_SINKS",
    "DEMO_VERSION",
    "FILE",
    "GROUP_BY_NAMES",
    "INTO",
    "INTO_INPUTS",
    "META_ENDPOINTS",
    "SIMULATION_DIRECTORY",
)
"""``ONCEFLOW_*`` variables that are not settings, because other code reads them."""

_NUMERIC_OPTION = re.compile(r"(\.ms|bytes|messages|\.size)$")
"""Matches the names of librdkafka options that are sizes, counts or durations."""
_NUMBER_MAX = 2**31 - 1
"""The largest number that librdkafka accepts for an option.

librdkafka silently misreads invalid numbers, so onceflow checks them first. A number
above this limit wraps around: 4 GiB becomes 0. A unit is ignored: "30s" becomes 30 ms.
"""
_SIZE_OPTION = re.compile(r"(bytes|\.size)$")
_FRACTIONAL_OPTIONS = frozenset({"linger.ms", "queue.buffering.max.ms"})
_BYTES = TypeAdapter(ByteSize)

_SECRET = re.compile(
    r"password|passphrase|secret|\.pem$|^sasl\.oauthbearer\.config$|jaas|token(?!_file$)"
)
MASK = "********"
_URL_CREDENTIALS = re.compile(r"(?<=://)(?:(?!,\s*\w+://).)*@", re.DOTALL)
"""Matches the ``user:password@`` part of each URL in a comma-separated list.

The match extends to the URL's last ``@``, because a password may contain separators such
as ``/`` or ``@``.
"""


class OnError(StrEnum):
    """The error policy for a record that fails in deserialization or in an agent."""

    RETRY = "retry"
    WAIT = "wait"
    DEAD_LETTER = "dead_letter"
    STOP = "stop"
    SKIP = "skip"


class OnStop(StrEnum):
    """Whether a worker leaves the consumer group on a graceful shutdown."""

    LEAVE = "leave"
    STAY = "stay"


class HttpExposure(StrEnum):
    """Whether the HTTP server may be exposed to the network without full protection.

    With REFUSE, listening on a non-loopback address requires both TLS and a token. ALLOW lifts
    that requirement.
    """

    REFUSE = "refuse"
    ALLOW = "allow"


class ShadowCalls(StrEnum):
    """Whether a new version may call external services in shadow mode."""

    REFUSE = "refuse"
    ALLOW = "allow"


class Source(StrEnum):
    """The origin of a setting's effective value, in order of precedence."""

    ARGUMENT = "argument"
    ENVIRONMENT = "environment"
    FILE = "file"
    DEFAULT = "default"
    DERIVED = "derived"


class HttpAddress(NamedTuple):
    """The listen address of a worker's HTTP server."""

    host: str
    port: int


class Explained(NamedTuple):
    """One effective setting, formatted for display. Secrets are masked in ``value``."""

    name: str
    value: str
    source: Source
    doc: str


class Settings(BaseModel):
    """The effective settings of one process. Immutable; built by ``load``."""

    model_config: ClassVar[ConfigDict] = ConfigDict(
        frozen=True, extra="forbid", validate_default=True
    )

    commit_interval_ms: Annotated[int, Field(ge=1, le=60_000)] = 100
    """Commit interval: the milliseconds from the start of an epoch (one Kafka transaction) to its
    commit. commit_records and commit_bytes can end an epoch sooner. A shorter interval lowers
    latency; a longer one needs fewer transactions."""

    commit_interval_max_ms: Annotated[int, Field(ge=1, le=60_000)] = 2_000
    """Upper limit of the adaptive commit interval, in milliseconds. A worker whose agents are
    constantly busy lengthens the interval if commits take more than a tenth of its time. Unless
    you set it, a worker that has records left exceeds it if commits wait over 0.5 s for brokers and
    sinks. The interval never grows beyond record_timeout_s. With a value of commit_interval_ms or
    less, the interval is fixed at commit_interval_ms.
    """

    commit_early_ms: Annotated[int, Field(ge=1, le=60_000)] = 20
    """Minimum milliseconds from one commit to an early commit. A worker commits early when it has
    no input left to process. On average there is still at most one commit per commit_interval_ms.
    To disable early commits, set commit_early_ms equal to commit_interval_ms.
    """

    gather_ms: Annotated[int, Field(ge=0, le=1_000)] = 100
    """The longest time, in milliseconds, for which records wait to be processed together shortly
    before a commit. After a commit that took longer, they can wait for as long, up to 500 ms. This
    saves CPU time under a steady load. Use 0 if agents have urgent effects outside of Kafka, such
    as messages to a WebSocket.
    """

    commit_records: Annotated[int, Field(ge=1)] = 100_000
    """Number of input records after which an epoch commits before the commit interval has
    passed."""

    commit_bytes: Annotated[ByteSize, Field(ge=_MIB)] = ByteSize(64 * _MIB)
    """Memory limit for one epoch. An epoch that reaches this size commits before the commit
    interval has passed. The size includes input records, output records, sink rows, changed
    state and async I/O results. The default follows memory_budget_bytes.
    """

    on_error: OnError = OnError.RETRY
    """Error policy for a record that cannot be deserialized, makes an agent raise, or exceeds
    record_timeout_s. "retry" waits out outages, and otherwise retries it and then applies
    on_retries_exhausted. "wait" retries it indefinitely, "dead_letter" writes it to the dead-letter
    queue, "stop" stops the worker, and "skip" drops it. An agent can override this setting."""

    on_retries_exhausted: OnRetriesExhausted = OnRetriesExhausted.DEAD_LETTER
    """Error policy for a record that has failed all of its retries: "dead_letter" writes it to the
    dead-letter queue, "stop" stops the worker, and "skip" drops it."""

    retries_max: Annotated[int, Field(ge=0, le=1_000)] = 3
    """Number of retries of a failing record before on_retries_exhausted applies. Attempts are
    counted across worker crashes. An agent can override this setting."""

    retry_backoff_ms: Annotated[int, Field(ge=0, le=60_000)] = 100
    """Milliseconds before the first retry of a failing record; its partition is paused meanwhile.
    The delay doubles with each retry, up to 5 s or this value, whichever is larger. An agent can
    override this setting."""

    record_timeout_s: Annotated[float, Field(gt=0, le=450)] = 15
    """Processing timeout: the seconds that an agent may spend on one record before the record
    counts as failed. A call that blocks the event loop cannot be interrupted, and may pass although
    it takes longer. The transaction timeout is twice this value, and by default brokers reject a
    transaction timeout above 900 s (transaction.max.timeout.ms)."""

    revoke_timeout_s: Annotated[float, Field(gt=0, le=60)] = 5
    """Seconds that a worker may take to commit its open transaction when a rebalance revokes a
    partition. After that, the transaction is aborted."""

    drain_timeout_s: Annotated[float, Field(ge=0, le=3600)] = 10
    """Seconds that a graceful shutdown first waits for the calls in flight of agents with ahead= or
    in_order="key". Calls that take longer are cancelled, and the next owner repeats them. If you
    raise it, raise your service manager's stop timeout too."""

    session_timeout_ms: Annotated[int, Field(ge=6_000, le=1_800_000)] = 10_000
    """Session timeout of the consumer group: the milliseconds without a heartbeat after which Kafka
    considers a worker dead and reassigns its partitions. The allowed range is that of a default
    broker (group.min.session.timeout.ms to group.max.session.timeout.ms). With
    group_protocol=consumer, the brokers determine the session timeout instead."""

    worker_id: Annotated[str, Field(pattern=r"^[A-Za-z0-9._-]{1,200}$")] | None = None
    """Name of this worker for static group membership (group.instance.id): a worker that restarts
    under the same name gets its partitions back. By default the name is generated and stored in the
    data directory."""

    on_stop: OnStop | None = None
    """Whether a worker releases its partitions on a graceful shutdown. "leave" leaves the consumer
    group, so that they are reassigned immediately. "stay" reserves them for session_timeout_ms, so
    that a restart causes no rebalance. The default is "stay" if worker_id is set, otherwise
    "leave". With group_protocol=consumer, this setting is ignored and the default applies."""

    upgrade_from: Annotated[str, Field(pattern=r"^[A-Za-z0-9._-]{1,200}$")] | None = None
    """Blue/green upgrade: the id of the application that this version replaces. Until the
    cutover, this version keeps a copy of that application's tables and emits no output. The
    setting is needed only for the first start. On later starts, a worker reads from Kafka
    whether its version is active.
    """

    rebuild: tuple[str, ...] = ()
    """With upgrade_from: the tables and joins to compute from the input, instead of copying their
    state. A list of names, or one string with commas between them."""

    after: Annotated[str, Field(pattern=r"^[A-Za-z0-9._-]{1,200}$")] | None = None
    """Blue/green upgrade: the id of the application that this version replaces. Unlike
    upgrade_from, this setting copies no tables. Every table is computed from the input, and
    all agents run in shadow mode until the cutover.
    """

    renamed: Annotated[str, Field(pattern=r"^[^=,]+=[^=,]+(,[^=,]+=[^=,]+)*$")] | None = None
    """Blue/green upgrade: the tables and agents that have a different name in the old version, as
    "new=old,new=old"."""

    shadow_calls: ShadowCalls = ShadowCalls.REFUSE
    """Whether agents may call external services in shadow mode or with --into. In both
    cases, a call would duplicate one that the active version makes. "refuse" blocks the call
    and makes the worker exit with code 2. "allow" lets the call through.
    """

    group_protocol: GroupProtocol = GroupProtocol.CLASSIC
    """Consumer group protocol: "classic", or "consumer" (KIP-848), which needs Kafka 4.3 or
    later."""

    http: str = "127.0.0.1:9464"
    """Listen address (host:port) of the status page, /metrics and the health checks, or "off". If
    the default port is in use, the worker takes the next free port. If an explicitly set port is in
    use, the worker does not start."""

    http_tls_cert: str | None = None
    """Path of a PEM file with the TLS certificate and chain of the HTTP server. It requires
    http_tls_key. Without it, HTTP is not encrypted."""

    http_tls_key: str | None = None
    """Path of a PEM file with the private key for http_tls_cert."""

    http_token: Annotated[str | None, Field(repr=False)] = None
    """Token of at least 16 characters that clients of the status page and /metrics must present, as
    a bearer token or as the password of basic authentication. Without it, these endpoints need no
    authentication."""

    http_token_file: str | None = None
    """Path of a file that contains the value for http_token, for secrets that are mounted as
    files."""

    http_exposure: HttpExposure = HttpExposure.REFUSE
    """Whether an unprotected HTTP server may be exposed to the network. With "refuse", a
    non-loopback address requires both TLS and a token; if either is missing, the worker does
    not start. Set "allow" only if the network restricts access.
    """

    http_state_token_file: str | None = None
    """Path of a file with the token for interactive queries (/state/). Without it, the state query
    API is disabled. All workers need the same token, because they forward queries to each other."""

    http_tls_ca: str | None = None
    """Path of a PEM file with the certificate authority (CA) that workers use to verify each
    other's certificates. By default they use the CAs of the system."""

    http_advertised: Annotated[str, Field(pattern=r"^https?://[^/?#@\s]+$")] | None = None
    """URL at which other workers reach the HTTP server of this worker, such as
    "https://shop-1:9464". By default it is the listen address, or the host name if the server
    listens on all interfaces."""

    idle_after_ms: Annotated[int, Field(ge=0, le=3_600_000)] = 5_000
    """Idle timeout, in milliseconds, for tables with a grace period (grace=). If a partition
    has no records for this long, it counts as idle, and the watermark advances without it.
    The value is a minimum: the worker waits longer for a partition whose records have arrived
    with a delay.
    """

    clock_ahead_ms: Annotated[int, Field(ge=0, le=31_536_000_000)] = 3_600_000
    """Milliseconds by which the event time of a record may be ahead of the wall clock. A record
    that is further ahead still counts in its windows, but does not advance the watermark and so
    closes no window. It applies to tables with a grace period (grace=)."""

    memory_budget_bytes: Annotated[ByteSize, Field(ge=_MIB)] = ByteSize(DEFAULT_BUDGET_BYTES)
    """Memory budget of one worker process, without the application's own objects. It determines the
    defaults of state_memory_bytes, in_flight_records, in_flight_bytes, commit_bytes and the Kafka
    clients' buffers. Under the memory limit of a container (cgroup) or an ECS task, the default is
    80% of that limit divided by the number of worker processes, but at most 1 GiB."""

    state_memory_bytes: Annotated[ByteSize, Field(ge=16 * _MIB)] = ByteSize(256 * _MIB)
    """Memory for the RocksDB block cache and write buffers, shared by all state stores of the
    process. A separate cache holds the table entries that agents have used. It can add up to 50%
    to this amount. The default follows memory_budget_bytes.
    """

    in_flight_records: Annotated[int, Field(ge=1)] = 200_000
    """Backpressure limit: the number of records that may be fetched but not yet processed. At this
    limit, the worker pauses partitions. A paused partition resumes as soon as its own records are
    processed, even if the total is still at the limit. So the total can exceed the limit by one
    poll per partition. The default follows memory_budget_bytes.
    """

    in_flight_bytes: Annotated[ByteSize, Field(ge=_MIB)] = ByteSize(128 * _MIB)
    """Backpressure limit: partitions are paused when this many bytes have been fetched but not yet
    processed, counted after decompression. Partitions that are not paused can together add about
    half as much again. The default follows memory_budget_bytes."""

    run_records: Annotated[int, Field(ge=1)] = 2_000
    """Maximum batch size: the number of consecutive records of one partition that are passed to an
    agent as one unit of work. It must not exceed in_flight_records."""

    state_history: Annotated[str, Field(pattern=r"^(off|[1-9][0-9]{0,4}[smhd])$")] = "off"
    """Retention of the state history, such as "24h" (units: s, m, h, d), or "off". It determines
    how far back "onceflow replay" and "onceflow audit" can go. Changelogs keep every write for that
    long, which needs disk on the brokers and makes a restore take longer."""

    verify_state_history: Literal["on", "off"] = "on"
    """Whether "onceflow replay", "audit" and "state --at" verify that the state history is
    complete. They do so by scanning the changelogs for signs that Kafka has removed old
    values. With "off", the commands trust the present topic settings. They can then show
    wrong values if state_history or min.compaction.lag.ms was lower in the past.
    """

    outbox_retention: Annotated[str, Field(pattern=r"^[1-9][0-9]{0,4}[smhd]$")] = "24h"
    """How long an outbox topic keeps rows after they were written to the database (units: s, m, h,
    d). If the database loses rows in a failover or a restore within that time, workers deliver
    them again. The brokers need disk space for these rows."""

    coordinator: str | None = None
    """Addresses at which clients reach the coordinator cluster, as "host:port,host:port". One
    reachable node is enough. The cluster logs the transactions of two-phase-commit sinks. If
    a supervisor runs a coordinator, it sets this value for its workers.
    """

    coordinator_cluster: Annotated[str, Field(min_length=1)] = "onceflow"
    """Name of the coordinator cluster. Its nodes reject clients that give another name."""

    coordinator_tls: str | None = None
    """Path of a directory with tls.crt, tls.key and ca.crt, for mutual TLS with the coordinator
    cluster."""

    coordinator_token_file: str | None = None
    """Path of a file with the token that the worker presents to the coordinator cluster."""

    schema_registry: Annotated[str | None, Field(pattern="^(https?|mock)://", repr=False)] = None
    """URL of the Schema Registry for topics that use Avro, Protobuf or JSON Schema. It may contain
    credentials for basic authentication, as in "https://user:password@host"."""

    schema_registry_token: Annotated[str | None, Field(repr=False)] = None
    """Bearer token that the worker presents to the Schema Registry."""

    schema_registry_tls: str | None = None
    """Path of a directory with the TLS files for the Schema Registry. The file ca.crt verifies
    the registry's certificate. Mutual TLS also needs the files tls.crt and tls.key.
    """

    schema_subjects: Literal["topic", "record", "topic-record"] = "topic"
    """Subject name strategy for writing. For a topic "orders" and a record type "Order", "topic"
    gives the subject "orders-value", "record" gives "Order", and "topic-record" gives
    "orders-Order"."""

    schema_registration: Literal["refuse", "allow"] = "refuse"
    """Whether onceflow may register schemas in the Schema Registry. With "allow", the schema is
    generated from the record class and registered automatically. With "refuse", records are
    written with the latest registered schema, and a missing schema is an error.
    """

    compatibility: str = "auto"
    """Has no effect, because all applications follow the same rules; you can remove it. It accepts
    "auto" and the releases from 0.4.0 on. Those before had other rules, and are rejected: follow
    the steps in 'onceflow docs upgrading' first.
    """

    topic_ids: Literal["required", "optional"] = "required"
    """Whether workers refuse to run on brokers that report no topic ids. With "optional" they run
    and log a warning, but can silently lose records or state if one of the application's topics is
    deleted and recreated. Topic ids are always used if the brokers report them."""

    idempotency_keys: Literal["auto", "topic_id"] = "auto"
    """Which idempotency keys include a hash of the topic id. With "auto", only those of a topic
    that was recreated or mirrored, which the offset backup topic shows. With "topic_id", all keys
    do, so they stay unique without that topic. Stop all workers gracefully before a change."""

    standby_replicas: Annotated[int, Field(ge=0)] = 0
    """With 1, another worker keeps a warm copy of each task's state, so that a task moves without a
    long restore. Higher values count as 1. Faust's table_standby_replicas sets this too."""

    failure_domain: str | None = None
    """A name for the workers that can fail together, such as a machine or a zone. Standby replicas
    are kept in another domain, if there is one. The default is the host name."""

    warm_up_timeout_s: Annotated[float, Field(ge=0)] = 600
    """With standby replicas: how long a starting worker waits for warm state before it joins the
    consumer group anyway."""

    state_cleanup_delay_s: Annotated[float, Field(ge=1, le=1e9)] = 600
    """How long a worker keeps the store of a task that it neither runs nor has a replica of."""

    accept_added_partitions: str | None = None
    """Input topics, separated by commas, that may gain partitions although state seems to depend on
    their partitioning. Use it only if no result needs a key's records to stay in one partition."""

    order: Literal["auto", "arrival"] = "auto"
    """The record order for agents without an order= of their own. "auto" restores the order of
    event time wherever results can depend on it. With "arrival", such agents get their records as
    they are fetched, and wait for no other input."""

    strict: bool = False
    """Whether diagnostics are errors instead of warnings. A worker then exits with code 2 before it
    commits the affected transaction. Advice remains a warning."""

    ignore_diagnostics: tuple[str, ...] = ()
    """The diagnostics to silence, each as "name", or as "name:subject" for one table, topic or
    agent. A refused deployment prints an entry for only that change. A list, or one string with
    commas between the entries."""

    log_format: LogFormat = LogFormat.AUTO
    """Format of log lines: "json", "console" (for people), or "auto", which is "console" on a
    terminal and "json" elsewhere."""

    processes: Annotated[int, Field(ge=1, le=WORKER_PROCESSES_MAX)] = 1
    """Number of worker processes that "onceflow worker" runs under one supervisor."""

    crash_point: str | None = None
    """Fault injection for tests, as "name" or "name:n", where "name" is a point in an epoch.
    The worker kills itself with SIGKILL the n-th time that it reaches this point. A
    supervisor passes ONCEFLOW_CRASH_POINT only to its first worker, and only once. Never use
    this setting in production.
    """

    kafka: Annotated[dict[str, object], Field(repr=False)] = {}
    """Configuration properties of librdkafka for all Kafka clients, such as kafka.security.protocol
    (ONCEFLOW_KAFKA__SECURITY_PROTOCOL in the environment). Properties that exactly-once processing
    depends on, such as isolation.level, cannot be changed."""

    _sources: dict[str, Source] = PrivateAttr(default_factory=dict)

    @classmethod
    def load(
        cls,
        arguments: Mapping[str, object],
        environ: Mapping[str, str],
        file: Path | None = None,
        *,
        container_bytes: int | None = None,
        processes: int | None = None,
    ) -> Self:
        """Load and validate the settings from arguments, the environment and a file.

        Arguments override the environment, and the environment overrides the file.

        Args:
            arguments: values by setting name. Give librdkafka options as a mapping under
                ``kafka``, or one by one under names such as ``kafka.security.protocol``.
            environ: the process environment; only ``ONCEFLOW_*`` is read.
            file: the TOML file to read, if any.
            container_bytes: the memory limit of the container, if any.
            processes: the number of workers that share it; by default, the setting of that name.
        """
        values: dict[str, object] = {}
        options: dict[str, object] = {}
        sources: dict[str, Source] = {}
        layers = (
            (Source.FILE, _read_file(file)),
            (Source.ENVIRONMENT, _read_environment(environ)),
            (Source.ARGUMENT, arguments),
        )
        for source, layer in layers:
            for name, value in layer.items():
                if name.startswith(KAFKA_PREFIX):
                    options[name.removeprefix(KAFKA_PREFIX)] = value
                    sources[name] = source
                elif name not in cls.model_fields:
                    raise ConfigError(_describe_unknown_setting(name, source))
                elif name == "kafka":
                    for option, setting in _flatten_options(value, source).items():
                        options[option] = setting
                        sources[KAFKA_PREFIX + option] = source
                else:
                    values[name] = value
                    sources[name] = source
        try:
            loaded = cls.model_validate(values | {"kafka": options}, context=sources)
        except ValidationError as error:
            raise ConfigError(_explain_errors(error, sources)) from None
        return cls._apply_memory_budget(loaded, container_bytes, processes or loaded.processes)

    def _apply_memory_budget(self, container_bytes: int | None, processes: int) -> Self:
        """Return these settings with the budget's sizes in place of the default ones."""
        budget = self.memory_budget_bytes
        if not self.is_explicit("memory_budget_bytes"):
            budget = ByteSize(choose_default_budget(container_bytes, processes))
        sizes = divide_budget(budget)
        derived = {
            "memory_budget_bytes": budget,
            "state_memory_bytes": ByteSize(sizes.state_memory_bytes),
            "in_flight_bytes": ByteSize(sizes.in_flight_bytes),
            "in_flight_records": max(sizes.in_flight_records, self.run_records),
            "commit_bytes": ByteSize(sizes.commit_bytes),
        }
        return self.model_copy(
            update={name: each for name, each in derived.items() if not self.is_explicit(name)}
        )

    @property
    def buffer_sizes(self) -> BufferSizes:
        """The parts of the memory budget, with explicit settings in place of their defaults."""
        return replace(
            divide_budget(self.memory_budget_bytes),
            state_memory_bytes=self.state_memory_bytes,
            in_flight_bytes=self.in_flight_bytes,
            in_flight_records=self.in_flight_records,
            commit_bytes=self.commit_bytes,
        )

    def model_post_init(self, context: object, /) -> None:
        """Remember where each value came from; pydantic calls it."""
        self._sources = dict(cast("Mapping[str, Source] | None", context) or {})

    @property
    def standby_obstacle(self) -> str:
        """Why the assignment cannot be predicted, as standby replicas require; empty if it can."""
        if self.group_protocol is GroupProtocol.CLASSIC or self.is_explicit("worker_id"):
            return ""
        return "With group_protocol=consumer, standby replicas need a worker_id for each worker."

    @field_validator("kafka")
    @classmethod
    def _check_numbers(cls, value: dict[str, object]) -> dict[str, object]:
        return parse_kafka_numbers(value)

    @field_validator(
        "memory_budget_bytes",
        "state_memory_bytes",
        "in_flight_bytes",
        "commit_bytes",
        mode="before",
    )
    @classmethod
    def _read_size(cls, value: object) -> object:
        return _normalize_size(value) if isinstance(value, str) else value

    @field_validator("rebuild", "ignore_diagnostics", mode="before")
    @classmethod
    def _split_names(cls, value: object) -> object:
        if isinstance(value, str):
            return tuple(name.strip() for name in value.split(",") if name.strip())
        return tuple(cast("list[object]", value)) if isinstance(value, list | set) else value

    @field_validator("compatibility")
    @classmethod
    def _check_compatibility(cls, value: str) -> str:
        if value != "auto" and not re.fullmatch(r"\d+\.\d+\.\d+", value):
            raise ValueError('must be "auto" or a release. It has no effect, so remove it')
        if re.match(r"0\.[0-3]\.", value):
            raise ValueError(
                "the rules of that release no longer exist, so results can differ. Follow the "
                "steps in 'onceflow docs upgrading', and then remove the setting"
            )
        return value

    @field_validator("http")
    @classmethod
    def _check_http(cls, value: str) -> str:
        if value != "off":
            _parse_address(value)
        return value

    @field_validator("coordinator")
    @classmethod
    def _check_coordinator(cls, value: str | None) -> str | None:
        for address in [] if value is None else value.split(","):
            _parse_address(address.strip())
        return value

    @field_validator("crash_point")
    @classmethod
    def _check_crash_point(cls, value: str | None) -> str | None:
        if value is not None:
            crash_at(value)
        return value

    @model_validator(mode="after")
    def _check_combinations(self) -> Self:
        if self.commit_interval_ms > self.record_timeout_s * 1000:
            raise ValueError(
                "commit_interval_ms must not exceed record_timeout_s: a "
                "transaction can stay open for one commit interval plus one slow record, and it "
                "times out after twice record_timeout_s"
            )
        if self.run_records > self.in_flight_records:
            raise ValueError("run_records must not exceed in_flight_records")
        if self.upgrade_from and self.after:
            raise ValueError(
                "upgrade_from cannot be combined with after: the first carries the old version's "
                "tables over, and the second rebuilds all of them"
            )
        return self

    @property
    def predecessor(self) -> str:
        """The id of the application that this version is configured to replace; "" if none."""
        return self.upgrade_from or self.after or ""

    @property
    def old_names(self) -> dict[str, str]:
        """Maps the names in ``renamed`` to those that they have in the old version."""
        return dict([each.split("=") for each in (self.renamed or "").split(",") if each])

    @property
    def state_history_ms(self) -> int:
        """The retention of the state history, or 0 if it is off."""
        return read_span_ms(self.state_history) or 0

    @property
    def transaction_timeout_ms(self) -> int:
        """Kafka's transaction timeout: always twice the processing timeout."""
        return round(self.record_timeout_s * 2000)

    @property
    def max_poll_interval_ms(self) -> int:
        """Maximum time between polls before the consumer leaves the group.

        If the Kafka option ``max.poll.interval.ms`` is set, its value is used. Otherwise the
        result is the largest of:

        - librdkafka's default of five minutes,
        - the session timeout,
        - the processing timeout plus one minute.
        """
        configured = self.kafka.get("max.poll.interval.ms")
        if configured is not None:
            return int(str(configured))
        slow_ms = round(self.record_timeout_s * 1000) + 60_000
        return max(300_000, self.session_timeout_ms, slow_ms)

    @property
    def keeps_place(self) -> bool:
        """Whether the worker stays in the consumer group on shutdown, to keep its partitions.

        The setting ``on_stop`` decides. By default, a worker stays only if ``worker_id`` is set.
        """
        on_stop = self.on_stop or (OnStop.STAY if self.is_explicit("worker_id") else OnStop.LEAVE)
        return on_stop is OnStop.STAY

    @property
    def http_address(self) -> HttpAddress | None:
        """The listen address, or None if the HTTP server is off."""
        return None if self.http == "off" else _parse_address(self.http)

    @property
    def crash_at(self) -> CrashAt | None:
        """The parsed ``crash_point``, or None if it is not set."""
        return None if self.crash_point is None else crash_at(self.crash_point)

    def source(self, name: str) -> Source:
        """Return the origin of the value of setting ``name`` (or ``kafka.<option>``)."""
        return self._sources.get(name, Source.DEFAULT)

    def is_explicit(self, name: str) -> bool:
        """Return whether ``name`` was set explicitly instead of having its default."""
        return self.source(name) is not Source.DEFAULT

    def explain(self) -> list[Explained]:
        """List all settings with value, origin and description. Secrets are masked."""
        docs = _read_field_docstrings()
        derived = {each.name for each in fields(BufferSizes)}
        if self.memory_budget_bytes != DEFAULT_BUDGET_BYTES:
            derived.add("memory_budget_bytes")  # It follows the container's limit.
        rows = [
            Explained(
                name,
                _format_value(name, self.__dict__[name]),
                self._sources.get(name, Source.DERIVED if name in derived else Source.DEFAULT),
                docs.get(name, ""),
            )
            for name in type(self).model_fields
            if name != "kafka"
        ]
        rows.append(
            Explained(
                "transaction_timeout_ms",
                str(self.transaction_timeout_ms),
                Source.DERIVED,
                "Transaction timeout: the milliseconds after which Kafka aborts an open "
                "transaction. It is always twice record_timeout_s and cannot be set.",
            )
        )
        rows.extend(
            Explained(
                KAFKA_PREFIX + option,
                _format_value(option, value),
                self.source(KAFKA_PREFIX + option),
                "A configuration property of librdkafka for all Kafka clients.",
            )
            for option, value in sorted(self.kafka.items())
        )
        return rows


SETTING_NAMES = tuple(Settings.model_fields)
"""Every name under which a setting can be given."""


def settings_file(environ: Mapping[str, str], directory: Path) -> Path | None:
    """Return the path of the settings file, or None if there is no such file.

    The environment variable ``ONCEFLOW_FILE`` can name the file. The default is
    ``onceflow.toml`` in ``directory``.

    Raises:
        ConfigError: ``ONCEFLOW_FILE`` is set, but does not name an existing file.
    """
    named = environ.get(FILE_VARIABLE)
    if named:
        path = directory / named
        if not path.is_file():
            raise ConfigError(
                f"{FILE_VARIABLE} is set to {named}, which is not a file. Nothing was started. "
                "Fix the path, or unset the variable."
            )
        return path
    path = directory / FILE_NAME
    return path if path.is_file() else None


def url_arguments(url: str) -> dict[str, object]:
    """Return the settings in a broker URL's query, as arguments for ``Settings.load``.

    ``onceflow://host:9092?commit_interval_ms=50&kafka.security.protocol=SSL`` yields two arguments.
    """
    found: dict[str, object] = {}
    for name, value in parse_qsl(urlsplit(url).query, keep_blank_values=True):
        if name in found:
            raise ConfigError(f"The broker URL sets {name} twice. Remove one of the values.")
        found[name] = value
    return found


def host_port(host: str, port: int) -> str:
    """Format an address as ``host:port``, with brackets around an IPv6 host."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def bootstrap_of(broker: str) -> str:
    """Normalize broker addresses to ``host:port,host:port``. Scheme and port are optional."""
    servers: list[str] = []
    for each in re.split("[,;]", broker):  # URLs of Faust have semicolons
        address = each.strip().partition("://")[2] or each.strip()
        if not address or any(sign in address for sign in "/?@ "):
            raise ConfigError(
                f"The broker {broker!r} is not host:port or a comma-separated list of such "
                "addresses. Nothing was done. Specify security options as settings, such as "
                "ONCEFLOW_KAFKA__SECURITY_PROTOCOL."
            )
        host, colon, port = address.rpartition(":")
        if ":" in host and not address.startswith("["):
            servers.append(host_port(address, KAFKA_PORT))
        else:
            servers.append(address if colon and port.isdigit() else f"{address}:{KAFKA_PORT}")
    return ",".join(servers)


def _read_environment(environ: Mapping[str, str]) -> dict[str, object]:
    found: dict[str, object] = {}
    options: dict[str, object] = {}
    for variable, raw in environ.items():
        if not variable.startswith(ENVIRONMENT_PREFIX):
            continue
        rest = variable.removeprefix(ENVIRONMENT_PREFIX)
        # A shell that sources a file with CRLF line endings keeps the carriage return.
        value = raw.removesuffix("\r")
        name = rest.lower()
        if name.startswith("kafka__"):
            options[name.removeprefix("kafka__").replace("_", ".")] = value
        elif name in SETTING_NAMES and name != "kafka":
            found[name] = value
        elif rest not in _OTHER_VARIABLES and not _SERVICE_LINK.match(f"{variable}={value}"):
            raise ConfigError(_describe_unknown_variable(rest))
    return found | {"kafka": options} if options else found


def _read_file(file: Path | None) -> dict[str, object]:
    if file is None:
        return {}
    # Its package holds the consensus code, which most commands never need.
    from onceflow_consensus.text_decoding import decode_text  # noqa: PLC0415

    try:
        return tomllib.loads(decode_text(file.read_bytes()))
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"The settings file {file} cannot be read: {error}. Nothing was started. Fix the "
            f"file, or set {FILE_VARIABLE} to another file."
        ) from error


def _flatten_options(value: object, source: Source) -> dict[str, object]:
    """Flatten ``{"security": {"protocol": x}}``, as TOML nests it, into dotted names."""
    if not isinstance(value, Mapping):
        raise ConfigError(
            f"Setting kafka ({source}) must map librdkafka options to values; got "
            f"{type(value).__name__}."
        )
    flat: dict[str, object] = {}
    for key, item in cast("Mapping[object, object]", value).items():
        if isinstance(item, Mapping):
            inner = _flatten_options(cast("object", item), source)
            flat.update({f"{key}.{name}": leaf for name, leaf in inner.items()})
        else:
            flat[str(key)] = item
    return flat


def _normalize_size(text: str) -> str:
    """Rewrite the Kubernetes quantities that pydantic does not know, such as 512Mi and 129e6."""
    text = text.strip()
    if re.fullmatch(r"\d{1,3}(\.\d+)?\s*%", text):
        raise ValueError("must be a size such as 512MiB, not a percentage")
    if re.fullmatch(r"\d*\.?\d+[eE]\d\d?", text):
        return str(int(float(text)))
    return f"{text}B" if re.fullmatch(r"(?i)[\d.]+\s*[kmgtpe]i", text) else text


def parse_kafka_numbers(options: Mapping[str, object]) -> dict[str, object]:
    """Convert the numbers among librdkafka options; raise ValueError for an invalid one."""
    return {
        name: each
        if each is None or not _NUMERIC_OPTION.search(name)
        else _parse_kafka_number(name, each)
        for name, each in options.items()
    }


def _parse_kafka_number(name: str, value: object) -> object:
    """Validate a numeric option and convert it for librdkafka. Sizes may have units (64MiB)."""
    text = str(value).strip()
    try:
        if _SIZE_OPTION.search(name) and text[-1:].isalpha():
            size = _BYTES.validate_python(_normalize_size(text))
            number = size / (1024 if name.endswith("kbytes") else 1)
        else:
            number = float(text)
    except ValueError:
        raise ValueError(f"{name} = {value!r}: must be a number") from None
    if not -_NUMBER_MAX <= number <= _NUMBER_MAX:
        raise ValueError(f"{name} = {value}: must be at most {_NUMBER_MAX}")
    if isinstance(value, int):
        return value
    if number.is_integer():
        return str(int(number))
    if name not in _FRACTIONAL_OPTIONS:
        raise ValueError(f"{name} = {value}: must be an integer")
    return str(number)


def _parse_address(value: str) -> HttpAddress:
    host, colon, port = value.rpartition(":")
    if not colon or not host or not port.isascii() or not port.isdigit() or int(port) > _PORT_MAX:
        raise ValueError("must be host:port with a port of at most 65535 (http also accepts off)")
    return HttpAddress(host.strip("[]"), int(port))


def advise_on_unknown_name(name: str, known: Iterable[str], listing: str, prefix: str = "") -> str:
    """Return the remedy for an unknown name: the nearest known name, or where to find them all.

    ``prefix`` is the common beginning of all names, which does not count as a resemblance.
    """
    similar = difflib.get_close_matches(name, sorted(known), n=1)
    hint = f"Did you mean {prefix}{similar[0]}?" if similar else f"See {listing}."
    return f"{hint} If the name worked before an upgrade, see 'onceflow docs upgrading'."


def _describe_unknown_setting(name: str, source: Source) -> str:
    advice = advise_on_unknown_name(name, SETTING_NAMES, "'onceflow docs reference/settings'")
    return f"There is no setting {name} ({source}); nothing was started. {advice}"


def _describe_unknown_variable(name: str) -> str:
    """Return the error for the variable that has ``name`` after the prefix."""
    known = {*map(str.upper, SETTING_NAMES), *_OTHER_VARIABLES, "KAFKA__<PROPERTY>"} - {"KAFKA"}
    if name.startswith("KAFKA_"):
        known.add(name.replace("_", "__", 1))
    advice = advise_on_unknown_name(
        name, known, "'onceflow docs reference/settings'", ENVIRONMENT_PREFIX
    )
    return (
        f"There is no setting {ENVIRONMENT_PREFIX}{name} (environment); nothing was started. "
        f"{advice} A variable of your own needs another prefix."
    )


def _explain_errors(error: ValidationError, sources: Mapping[str, Source]) -> str:
    lines: list[str] = []
    for problem in error.errors(include_url=False, include_context=False):
        name = ".".join(str(part) for part in problem["loc"][:1]) or "settings"
        reason = problem["msg"].removeprefix("Value error, ")
        redacted = _URL_CREDENTIALS.sub("", repr(problem["input"]))
        # A remaining @ may belong to credentials in a value that is not a URL.
        is_safe_to_print = (
            name not in {"kafka", "settings"} and not _SECRET.search(name) and "@" not in redacted
        )
        value_text = f" = {redacted}" if is_safe_to_print else ""
        where = f" ({sources[name]})" if name in sources else ""
        lines.append(f"{name}{value_text}{where}: {reason}")
    return "Invalid settings; nothing was started. Fix the following:\n  " + "\n  ".join(lines)


def _format_value(name: str, value: object) -> str:
    if value is None:
        return ""
    if _SECRET.search(name):
        return MASK
    if isinstance(value, ByteSize):
        return f"{int(value)} ({value.human_readable()})"
    if callable(value):
        return f"<{type(value).__name__}>"
    return _URL_CREDENTIALS.sub(f"{MASK}@", str(value))


def _read_field_docstrings() -> dict[str, str]:
    """Return the docstring of each setting by name, parsed from the source of `Settings`.

    pydantic could collect the docstrings, but it would parse the source on every start.
    """
    try:
        [settings] = ast.parse(inspect.getsource(Settings)).body
    except OSError:
        return {}  # The source is not installed.
    return {
        field.target.id: " ".join(doc.value.value.split())
        for field, doc in pairwise(cast("ast.ClassDef", settings).body)
        if isinstance(field, ast.AnnAssign)
        and isinstance(field.target, ast.Name)
        and isinstance(doc, ast.Expr)
        and isinstance(doc.value, ast.Constant)
        and isinstance(doc.value.value, str)
    }
