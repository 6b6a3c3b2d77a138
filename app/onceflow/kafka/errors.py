"""Maps librdkafka's error codes to onceflow's exception classes.

``classify_error`` converts a ``KafkaError`` to an onceflow exception. The checks run in
this order:

1. Whether a record or a setting is the cause, so that every retry would fail.
2. Whether the producer is fenced.
3. librdkafka's flags ``txn_requires_abort`` and ``fatal``.
4. The error code.
5. librdkafka's flag ``retriable``.

An error that matches no rule becomes `OutcomeUnknown`, which is the safe choice.

librdkafka silently retries requests until they time out, and reports the cause only to
its error callback. ``ConnectionMonitor`` serves as the error callback. It remembers the
cause, so that timeout messages can include it.

This module treats a request's authentication error as retriable, because the failure may
be temporary. The `authentication_state` module decides whether the credentials are really
wrong. Only then does it report the rejected login to ``ConnectionMonitor``.
"""

from __future__ import annotations

import logging
import re
import socket
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

from confluent_kafka import KafkaError, KafkaException

from onceflow.environment import env
from onceflow.errors import (
    ConfigError,
    DataAtRisk,
    Fenced,
    NameRefused,
    OnceflowError,
    OutcomeUnknown,
    SerializationError,
    TopologyError,
    TransactionAborted,
    Unreachable,
)
from onceflow.ids import Partition
from onceflow.limits import MARKER_BYTES_MAX


class OffsetOutOfRange(DataAtRisk):
    """The consumer's offset is no longer in the partition's log."""

    def __init__(self, message: str, partition: Partition, offset: int) -> None:
        super().__init__(message)
        self.partition, self.offset = partition, offset


class ProducerFull(OnceflowError):  # noqa: N818 - it says what to do, not that something broke
    """The producer's local queue is full. Call ``poll``, wait, and then produce again."""


class CorruptedInTransit(SerializationError):  # noqa: N818 - named like the other errors
    """A broker rejected records because of their checksum, and will accept them if sent again."""


_K = KafkaError


def _map_error_codes_to_classes(
    kinds: dict[type[OnceflowError], tuple[int, ...]],
) -> dict[int, type[OnceflowError]]:
    return {code: kind for kind, codes in kinds.items() for code in codes}


_PERMANENT_ERRORS = _map_error_codes_to_classes(
    {
        # The record is the cause: it would be rejected on every retry.
        SerializationError: (
            *(_K.MSG_SIZE_TOO_LARGE, _K.RECORD_LIST_TOO_LARGE, _K.INVALID_MSG_SIZE),
            *(_K.INVALID_TIMESTAMP, _K.INVALID_RECORD),
        ),
        # Rejected in the same way, but accepted when it is reprocessed.
        CorruptedInTransit: (_K.INVALID_MSG,),
        # Settings and ACLs: only fixing them helps.
        ConfigError: (
            *(_K.TOPIC_AUTHORIZATION_FAILED, _K.GROUP_AUTHORIZATION_FAILED),
            *(_K.CLUSTER_AUTHORIZATION_FAILED, _K.TRANSACTIONAL_ID_AUTHORIZATION_FAILED),
            *(_K.SECURITY_DISABLED, _K._INVALID_ARG, _K._UNSUPPORTED_FEATURE),
            *(_K._NOT_IMPLEMENTED, _K.UNSUPPORTED_VERSION, _K.INVALID_TRANSACTION_TIMEOUT),
            *(_K.INVALID_SESSION_TIMEOUT, _K.INVALID_GROUP_ID, _K.INVALID_CONFIG),
            *(_K.POLICY_VIOLATION, _K.UNSUPPORTED_COMPRESSION_TYPE),
            *(_K.UNSUPPORTED_FOR_MESSAGE_FORMAT, _K.INVALID_REQUIRED_ACKS),
            *(_K.OFFSET_METADATA_TOO_LARGE, _K.INVALID_COMMIT_OFFSET_SIZE),
            *(_K.TOPIC_DELETION_DISABLED, _K.GROUP_MAX_SIZE_REACHED),
        ),
        # Topics and subscriptions that do not fit.
        TopologyError: (
            *(_K.UNKNOWN_TOPIC_OR_PART, _K._UNKNOWN_TOPIC, _K._UNKNOWN_PARTITION),
            *(_K.TOPIC_ALREADY_EXISTS, _K.INVALID_PARTITIONS),
            *(_K.INVALID_REPLICATION_FACTOR, _K.INVALID_REPLICA_ASSIGNMENT),
            *(_K.INCONSISTENT_GROUP_PROTOCOL, _K.UNSUPPORTED_ASSIGNOR),
        ),
        NameRefused: (_K.TOPIC_EXCEPTION,),
        # Offsets or topics are not what was committed.
        DataAtRisk: (
            *(_K.OFFSET_OUT_OF_RANGE, _K._AUTO_OFFSET_RESET, _K._NO_OFFSET, _K._LOG_TRUNCATION),
            *(_K.UNKNOWN_TOPIC_ID, _K.INCONSISTENT_TOPIC_ID),
        ),
        # Fatal for this member, but starting again later helps: the name becomes free.
        Unreachable: (_K.UNRELEASED_INSTANCE_ID,),
    }
)

_POSSIBLY_TRANSIENT: frozenset[int] = frozenset(
    {
        # ACLs are being replaced, or an external authorizer is unavailable.
        *(_K.TOPIC_AUTHORIZATION_FAILED, _K.GROUP_AUTHORIZATION_FAILED),
        *(_K.CLUSTER_AUTHORIZATION_FAILED, _K.TRANSACTIONAL_ID_AUTHORIZATION_FAILED),
        # A broker's metadata is out of date.
        *(_K.UNKNOWN_TOPIC_OR_PART, _K._UNKNOWN_TOPIC, _K._UNKNOWN_PARTITION),
        # The client does not know the API versions of a broker yet, or they have just changed.
        *(_K._UNSUPPORTED_FEATURE, _K.UNSUPPORTED_VERSION),
    }
)
"""The Kafka error codes that suggest a wrong configuration, but may be temporary.

For example, a correctly configured cluster may briefly deny access while its ACLs are being
replaced.
"""

_END_FAILED = re.compile("EndTxn|Failed to end transaction")
"""Matches librdkafka's error messages for a failed commit or abort (an EndTxn request).

librdkafka marks most of these errors as abortable. The outcome is in fact unknown, because an
earlier attempt of the request may have committed the transaction.
"""

_FENCED: frozenset[int] = frozenset(
    {
        _K._FENCED,
        _K.INVALID_PRODUCER_EPOCH,
        _K.PRODUCER_FENCED,
        _K.INVALID_PRODUCER_ID_MAPPING,
        _K.TRANSACTION_COORDINATOR_FENCED,
    }
)

_REACTION = _map_error_codes_to_classes(
    {
        # Our membership or our transaction is gone: abort and replay under the next assignment.
        TransactionAborted: (
            *(_K.ILLEGAL_GENERATION, _K.UNKNOWN_MEMBER_ID, _K.FENCED_INSTANCE_ID),
            *(_K.FENCED_MEMBER_EPOCH, _K.STALE_MEMBER_EPOCH, _K.REBALANCE_IN_PROGRESS),
            *(_K.TRANSACTION_ABORTABLE, _K._MAX_POLL_EXCEEDED, _K._ASSIGNMENT_LOST),
            *(_K._INVALID_DIFFERENT_RECORD, _K._PURGE_QUEUE, _K._PURGE_INFLIGHT, _K._STATE),
        ),
        ProducerFull: (_K._QUEUE_FULL,),
        # Nobody answers, or not yet.
        Unreachable: (
            *(_K._TRANSPORT, _K._RESOLVE, _K._ALL_BROKERS_DOWN, _K._TIMED_OUT, _K._MSG_TIMED_OUT),
            *(_K._TIMED_OUT_QUEUE, _K._WAIT_COORD, _K._WAIT_CACHE, _K._RETRY, _K._OUTDATED),
            *(_K._DESTROY_BROKER, _K._UNKNOWN_BROKER, _K._NODE_UPDATE),
            # Requests fail with the error of their connection.
            *(_K._AUTHENTICATION, _K._SSL, _K.SASL_AUTHENTICATION_FAILED, _K.ILLEGAL_SASL_STATE),
            _K.UNSUPPORTED_SASL_MECHANISM,
            _K.UNKNOWN,  # any exception in a broker, for example during its shutdown
            _K._PARTIAL,  # metadata without a living broker
            *(_K.REQUEST_TIMED_OUT, _K.NETWORK_EXCEPTION, _K.BROKER_NOT_AVAILABLE),
            *(_K.LEADER_NOT_AVAILABLE, _K.NOT_LEADER_FOR_PARTITION, _K.COORDINATOR_NOT_AVAILABLE),
            *(_K.COORDINATOR_LOAD_IN_PROGRESS, _K.NOT_COORDINATOR, _K.NOT_ENOUGH_REPLICAS),
            *(_K.NOT_ENOUGH_REPLICAS_AFTER_APPEND, _K.CONCURRENT_TRANSACTIONS),
            *(_K.UNSTABLE_OFFSET_COMMIT, _K.KAFKA_STORAGE_ERROR, _K.NOT_CONTROLLER),
            *(_K.UNKNOWN_LEADER_EPOCH, _K.FENCED_LEADER_EPOCH, _K.OFFSET_NOT_AVAILABLE),
            *(_K.REPLICA_NOT_AVAILABLE, _K.LISTENER_NOT_FOUND, _K.STALE_BROKER_EPOCH),
            *(_K.THROTTLING_QUOTA_EXCEEDED, _K.PREFERRED_LEADER_NOT_AVAILABLE),
            *(_K.ELIGIBLE_LEADERS_NOT_AVAILABLE, _K.REASSIGNMENT_IN_PROGRESS),
            *(_K.FETCH_SESSION_ID_NOT_FOUND, _K.INVALID_FETCH_SESSION_EPOCH),
        ),
    }
)

_MEANING: dict[type[OnceflowError], str] = {
    SerializationError: (
        "Kafka rejects this record and would reject it on every retry, so its transaction cannot "
        "commit. Make the record smaller, or raise the size limit"
    ),
    CorruptedInTransit: (
        "the records were corrupted on their way. If this persists, check the network and the "
        "brokers' disks"
    ),
    ConfigError: (
        "nothing was committed. Fix the setting, credentials or ACLs that the error refers to"
    ),
    TopologyError: (
        "nothing was committed. Create the topic, or correct its name or partition count"
    ),
    NameRefused: (
        "nothing was created. A topic name has only letters, digits, '.', '_' and '-'; to read "
        "the topics that match a regular expression, use app.topic(pattern=...). If the name is "
        "valid, it collides: Kafka treats '.' and '_' in topic names as the same character. "
        "Rename the topic, or the app, table or agent from which its name is derived"
    ),
    DataAtRisk: (
        "records between the committed offset and the oldest retained offset may be lost, and "
        "onceflow does not reset the offset silently. Check the topic's retention. 'onceflow lag' "
        "lists the affected inputs, and says how to resume (see 'onceflow docs troubleshooting')"
    ),
    Fenced: (
        "this producer was fenced, because another producer took over its transactional id or the "
        "transaction timed out. This producer will not commit the transaction; the commit marker "
        "determines where processing resumes"
    ),
    TransactionAborted: (
        "the transaction must be aborted. Its input will be reprocessed, so no data is lost"
    ),
    Unreachable: (
        "no data is lost. Check that the brokers are running and that their bootstrap and "
        "advertised addresses are reachable from this host"
    ),
    OutcomeUnknown: (
        "it is unknown whether the operation took effect. The producer will not be reused, and "
        "the commit marker determines whether the transaction was committed"
    ),
    ProducerFull: "no data is lost. Retry the send after the queued records have been delivered",
}


_MEANING_FOR_SINK: dict[type[OnceflowError], str] = {
    ConfigError: "fix the sink's client_config, or the ACLs in that cluster",
    TopologyError: "create the topic in that cluster, or correct its name",
    **dict.fromkeys(
        (DataAtRisk, Fenced, TransactionAborted, OutcomeUnknown),
        "delivery resumes from the progress that is stored in that cluster",
    ),
}
"""Replaces `_MEANING` for the cluster of a Kafka sink, on which processing does not depend."""


def describe_sink_error(error: OnceflowError) -> str:
    """Return the message of an error, with the advice for the cluster of a Kafka sink."""
    message = str(error)
    for kind, meaning in _MEANING_FOR_SINK.items():
        message = message.replace(_MEANING[kind], meaning)
    return message


_MEANING_OF_CODE: dict[int, str] = {
    _K.INVALID_TIMESTAMP: (
        "the record's timestamp is too far from the broker's clock. Correct it, or raise the "
        "topic's message.timestamp.after.max.ms or message.timestamp.before.max.ms"
    ),
    _K.INVALID_RECORD: (
        "the topic does not accept this record, or another one in its batch. Check the timestamp, "
        "and give the record a key if the topic is compacted"
    ),
    _K._UNSUPPORTED_FEATURE: (
        "the brokers lack a feature that this operation needs. 'onceflow check' lists the missing "
        "features; see 'onceflow docs reference/kafka'"
    ),
    _K.INCONSISTENT_GROUP_PROTOCOL: (
        "the consumer group still has an old worker, which runs Faust or uses another "
        "group_protocol, and Kafka does not allow both kinds in one group. No records were "
        "processed. Stop all old workers, and start again. A killed worker remains a member until "
        "its session times out, which takes a minute with Faust"
    ),
    _K.INVALID_REPLICATION_FACTOR: (
        "nothing was created. Start more brokers, or set topic_replication_factor to at most the "
        "number of brokers. If it is not set, the brokers' default applies"
    ),
}
"""The specific advice to show in error messages, by Kafka error code.

Codes that are not listed get generic advice.
"""


_HINT: dict[int, str] = {
    _K.UNRELEASED_INSTANCE_ID: (
        ". The worker id is still held by a former group member. Wait until its session times out "
        "on the broker, or give this worker another ONCEFLOW_WORKER_ID"
    ),
    _K.FENCED_INSTANCE_ID: (
        ". Another worker joined the group with the same worker id. Give each worker its own "
        "ONCEFLOW_WORKER_ID, or, on a cloned machine, delete the directory 'names' in the data "
        "directory"
    ),
    _K.OFFSET_METADATA_TOO_LARGE: (
        f". Commit markers need up to {MARKER_BYTES_MAX} bytes; raise the brokers' "
        "offset.metadata.max.bytes above that"
    ),
    _K.INVALID_COMMIT_OFFSET_SIZE: (
        ". The offsets of one commit exceed the size limit of __consumer_offsets; raise its "
        "max.message.bytes, or run more workers"
    ),
}


_CONSUMER_FATAL: dict[str, int] = {
    KafkaError(code).str(): code
    for code in (
        _K.FENCED_INSTANCE_ID,
        _K.UNRELEASED_INSTANCE_ID,
        _K.GROUP_AUTHORIZATION_FAILED,
        _K.GROUP_MAX_SIZE_REACHED,
        _K.UNSUPPORTED_ASSIGNOR,
        _K.UNSUPPORTED_VERSION,
        _K.INVALID_GROUP_ID,
    )
}
"""Maps librdkafka's message text for each fatal consumer error to its error code."""


def _unwrap_fatal_error(error: KafkaError) -> KafkaError:
    """Replace a consumer's generic ``_FATAL`` error with the specific error that caused it."""
    if error.code() == _K._FATAL:
        # confluent-kafka drops the original code, so only the message identifies it.
        for text, code in _CONSUMER_FATAL.items():
            if text in error.str():
                return KafkaError(code, error.str(), True)
    return error


def is_instance_id_unreleased(error: KafkaError) -> bool:
    """Return whether an error says that an earlier process still holds the static member id."""
    return _unwrap_fatal_error(error).code() == _K.UNRELEASED_INSTANCE_ID


def is_instance_id_fenced(error: KafkaError) -> bool:
    """Return whether an error says that another consumer took this ``group.instance.id``."""
    return _unwrap_fatal_error(error).code() == _K.FENCED_INSTANCE_ID


def get_error_class(error: KafkaError) -> type[OnceflowError]:
    """Return the class of the error that `classify_error` would create."""
    error = _unwrap_fatal_error(error)
    code = error.code()
    if error.txn_requires_abort() and _END_FAILED.search(error.str()):
        return OutcomeUnknown
    if code in _PERMANENT_ERRORS:
        is_outage = code == _K.INVALID_REPLICATION_FACTOR and "currently fenced" in error.str()
        return Unreachable if is_outage else _PERMANENT_ERRORS[code]
    if code in _FENCED or (code == _K.FENCED_INSTANCE_ID and error.fatal()):
        return Fenced
    if error.txn_requires_abort():
        return TransactionAborted
    if error.fatal() or code == _K._FATAL:
        return OutcomeUnknown
    return _REACTION.get(code, Unreachable if error.retriable() else OutcomeUnknown)


def classify_error(error: KafkaError, operation: str = "") -> OnceflowError:
    """Convert a librdkafka error into an onceflow exception, and return the exception.

    The exception's class determines how the worker reacts. Its message starts with ``operation``,
    and says what to do.
    """
    error = _unwrap_fatal_error(error)
    kind = get_error_class(error)
    meaning = _MEANING_OF_CODE.get(error.code(), _MEANING[kind])
    hint = _HINT.get(error.code(), "")
    failure = kind(f"{operation or 'Kafka'}: {error.name()}: {error.str()}: {meaning}{hint}")
    if isinstance(failure, ConfigError):
        failure.is_lasting = error.code() not in _POSSIBLY_TRANSIENT
    return failure


@contextmanager
def translate_kafka_errors(operation: str) -> Generator[None]:
    """Re-raise a KafkaException as an onceflow error; see ``classify_error``."""
    try:
        yield
    except KafkaException as error:
        raise classify_error(error.args[0], operation) from error


@contextmanager
def unwrap_kafka_error_from_system_error() -> Generator[None]:
    """Raise the KafkaException that caused a SystemError, in place of the SystemError.

    confluent-kafka sometimes hides a Kafka error behind a SystemError, so wrap calls to the
    Kafka client in this context manager. That includes calls made from the client's own
    callbacks.
    """
    try:
        yield
    except SystemError as masked:
        # confluent-kafka 2.16 may keep running callbacks after it has set a fatal error, so the
        # next log callback fails. This was seen after Kafka aborted a stalled process's
        # transaction.
        if isinstance(masked.__cause__, KafkaException):
            raise masked.__cause__ from None
        raise


_LOGIN_REJECTED_CODES: frozenset[int] = frozenset(
    {
        KafkaError._AUTHENTICATION,
        KafkaError.SASL_AUTHENTICATION_FAILED,
        KafkaError.UNSUPPORTED_SASL_MECHANISM,
    }
)
_UNTRUSTED_BROKER_REMEDY = (
    "To trust the brokers, set ssl.ca.location to their CA, and use host names from their "
    "certificates. To connect without verification, set enable.ssl.certificate.verification=false"
)
_PLAINTEXT_BROKER_REMEDY = (
    "Options for TLS or SASL imply TLS. For brokers without TLS, set security.protocol to "
    "SASL_PLAINTEXT if they need a login, and otherwise to PLAINTEXT"
)
_UNREACHABLE_BROKER_REMEDY = (
    "Check that the brokers are running, that their bootstrap and advertised addresses are "
    "reachable from this host, and that security.protocol matches their listener. "
    f"{_PLAINTEXT_BROKER_REMEDY}"
)

_CERTIFICATE_REFUSED = re.compile("alert (certificate required|bad certificate)")
"""Matches OpenSSL's alerts for a client certificate that is missing or untrusted."""


def is_rejected_login(error: KafkaError) -> bool:
    """Return whether a client error reports a failed SASL or TLS authentication."""
    if error.code() == _K._RETRY:  # `authentication` has decided that it may yet succeed.
        return False
    return (
        error.code() in _LOGIN_REJECTED_CODES
        or _CERTIFICATE_REFUSED.search(error.str()) is not None
    )


_LOCAL_HOSTS = frozenset({"localhost", "127.0.0.1", "[::1]"})
_REFUSAL_S = 2.0


def get_connection_hint(bootstrap_servers: str, security_protocol: str) -> str:
    """Return a hint for brokers that have never responded, or ""."""
    if "SSL" not in security_protocol.upper():
        return _get_local_broker_hint(bootstrap_servers)
    return f" It connects with TLS. {_PLAINTEXT_BROKER_REMEDY}. {_UNTRUSTED_BROKER_REMEDY}."


def _get_local_broker_hint(bootstrap_servers: str) -> str:
    """Return a hint on starting a local broker if all addresses are local; otherwise ""."""
    servers = [each.rpartition(":") for each in bootstrap_servers.split(",")]
    if not all(host in _LOCAL_HOSTS for host, _, _ in servers):
        return ""
    port = servers[0][2]
    option = "" if port == "9092" else f" --port {port}"
    return (
        f" Start a local broker with 'onceflow kafka start{option}', or set ONCEFLOW_BROKER if "
        "the brokers run elsewhere, for example outside this container."
    )


def check_local_broker_listens(bootstrap_servers: str) -> None:
    """Fail fast if all bootstrap servers are local and refuse connections."""
    advice = _get_local_broker_hint(bootstrap_servers)
    if not advice:
        return
    for server in bootstrap_servers.split(","):
        host, _, port = server.rpartition(":")
        try:
            socket.create_connection((host.strip("[]"), int(port)), _REFUSAL_S).close()
        except ConnectionRefusedError:
            continue
        except OSError:
            pass
        return
    raise Unreachable(
        f"No Kafka broker is running at {bootstrap_servers}. Nothing was changed.{advice}"
    )


_FENCED_TEXTS = ("fenced by a newer instance", "(_FENCED)")
"""A log line about a fenced producer has the description or the name of librdkafka's error."""


class DisconnectTrackingLogger:
    """A logger for a Kafka client that also counts the client's lost broker connections.

    librdkafka calls the error callback only when all brokers are down. The loss of a single
    connection appears only in its log.

    Args:
        settings: The client's settings. They are modified in place, so that this object receives
            disconnect messages at any configured log level.

    Attributes:
        disconnects: The number of lost connections. The count may be too low, because librdkafka
            logs at most two identical lines per half minute. Callers must therefore react to any
            increase, and not wait for a threshold.
        last_disconnect_s: The monotonic time at which the last connection was lost.
    """

    def __init__(self, settings: dict[str, Any]) -> None:
        self.disconnects = 0
        self.last_disconnect_s = float("-inf")
        self._logger: logging.Logger = settings["logger"]
        level = int(settings.get("log_level", _DEFAULT_LOG_LEVEL))
        self._level = _LEVELS[level] if settings.get("debug") else max(_LEVELS[level], logging.INFO)
        self._logs_disconnects = str(settings.get("log.connection.close", True)).lower() != "false"
        settings |= {
            "logger": self,
            "log_level": max(level, _DEFAULT_LOG_LEVEL),
            "log.connection.close": True,
        }

    def log(self, level: int, text: str, facility: str, *names: str) -> None:
        """Handle a log line; librdkafka calls this on the thread that polls."""
        # With debug=broker, librdkafka also logs the connections that it closes on purpose.
        is_disconnect = facility == "FAIL" and logging.DEBUG < level < logging.ERROR
        if is_disconnect:
            self.disconnects += 1
            self.last_disconnect_s = env.monotonic()
        if level > logging.WARNING and any(part in e for part in _FENCED_TEXTS for e in names):
            level = logging.WARNING  # It is fatal only for the producer, which is replaced.
        if level >= self._level and (self._logs_disconnects or not is_disconnect):
            self._logger.log(level, text, facility, *names)


class UntrustedDeliveryAckDetector(DisconnectTrackingLogger):
    """Watches a producer's log for signs that rejected records were reported as delivered.

    This can happen as follows:

    1. A broker rejects a produce request, because it does not know the partition yet.
    2. The broker accepts the next request for that partition.
    3. librdkafka reports the records of both requests as delivered.

    The open transaction then lacks records, and must not commit.

    Attributes:
        doubt: The error with which to fail the transaction, or None if the log has shown no
            such sign.
    """

    def __init__(self, settings: dict[str, Any]) -> None:
        super().__init__(settings)
        self.doubt: TransactionAborted | None = None
        contexts = settings.get("debug")
        settings["debug"] = f"{contexts},eos" if contexts else "eos"

    def log(self, level: int, text: str, facility: str, *names: str) -> None:
        """Handle a librdkafka log line, and set ``doubt`` if it is an ``IMPLICITACK`` line.

        Such a line means that records were reported as delivered only because the broker accepted
        later records. librdkafka calls this method on the thread that polls.
        """
        if facility == "IMPLICITACK":
            self.doubt = TransactionAborted(
                "A broker accepted records but may have rejected earlier records for the same "
                f"partition ({names[-1]}). The transaction is aborted and its input will be "
                "reprocessed, so no data is lost."
            )
        super().log(level, text, facility, *names)


_DEFAULT_LOG_LEVEL = 6
"""librdkafka's default log level, as a syslog level."""

_LEVELS = (*[logging.CRITICAL] * 3, logging.ERROR, logging.WARNING, *[logging.INFO] * 2, 0)
"""Python's logging level for each syslog level."""


class ConnectionMonitor:
    """A Kafka client's error callback. It remembers the last error, to explain later timeouts.

    Attributes:
        count: The number of errors so far. Only the thread that polls the client changes it.
        last: The latest error. A rejected login or an untrusted certificate is not overwritten by
            the "all brokers down" error that follows it.
        last_s: The monotonic time at which the latest error was reported.
    """

    def __init__(self, forward: Callable[[KafkaError], object] | None = None) -> None:
        self.count = 0
        self.last: KafkaError | None = None
        self.last_s = float("-inf")
        self._forward = forward

    def __call__(self, error: KafkaError) -> None:
        """Record an error; librdkafka calls this."""
        self.count += 1
        self.last_s = env.monotonic()
        is_login = self._is_login_rejected or (
            self.last is not None and self.last.code() == _K._RETRY
        )
        if error.code() != KafkaError._ALL_BROKERS_DOWN or not (is_login or self._is_untrusted):
            self.last = error
        if self._forward is not None:
            self._forward(error)

    @property
    def _is_login_rejected(self) -> bool:
        return self.last is not None and is_rejected_login(self.last)

    @property
    def _is_untrusted(self) -> bool:
        return self.last is not None and "certificate verify failed" in self.last.str()

    def get_auth_error(self, operation: str) -> OnceflowError | None:
        """Return a ConfigError if the client's last error is a rejected login; otherwise None."""
        if self.last is None or not self._is_login_rejected:
            return None
        if _CERTIFICATE_REFUSED.search(self.last.str()):
            return ConfigError(
                f"{operation}: the brokers require a client certificate that they trust "
                f"({self.last.str()}). Nothing was committed. Set kafka.ssl.certificate.location "
                "and kafka.ssl.key.location; onceflow cannot extract them from an SSL context. "
                "See 'onceflow docs security'."
            )
        return ConfigError(
            f"{operation}: {self.last.name()}: {self.last.str()}: nothing was committed. Check "
            "sasl.mechanism and the credentials, such as sasl.username and sasl.password. See "
            "'onceflow docs security'."
        )

    def clear_auth_error(self) -> bool:
        """Forget a rejected login, and return whether there was one.

        Later error messages then no longer mention that login.
        """
        refused = self._is_login_rejected
        if refused:
            self.last = None
        return refused

    def build_timeout_error(self, operation: str, timeout_s: float) -> OnceflowError:
        """Return the error for a request that got no response within ``timeout_s``."""
        auth_error = self.get_auth_error(operation)
        if auth_error is not None:
            return auth_error
        detail = f" Last client error: {self.last.str()}." if self.last is not None else ""
        remedy = _UNTRUSTED_BROKER_REMEDY if self._is_untrusted else _UNREACHABLE_BROKER_REMEDY
        return Unreachable(
            f"{operation}: no response within {timeout_s:g} s. No data is lost.{detail} {remedy}"
        )
