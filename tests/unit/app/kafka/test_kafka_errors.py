"""Every librdkafka error is classified by the reaction that it requires."""

from __future__ import annotations

import logging

import pytest
from confluent_kafka import KafkaError as K

from onceflow.errors import (
    ConfigError,
    DataAtRisk,
    Fenced,
    OnceflowError,
    OutcomeUnknown,
    SerializationError,
    TopologyError,
    TransactionAborted,
    Unreachable,
)
from onceflow.kafka.errors import (
    CorruptedInTransit,
    DisconnectTrackingLogger,
    ProducerFull,
    classify_error,
    get_error_class,
)

FATAL = {"fatal": True}
ABORTABLE = {"txn_requires_abort": True}
RETRIABLE = {"retriable": True}


@pytest.mark.parametrize(
    ("code", "flags", "kind"),
    [
        # Somebody took our transactional id over, or the transaction outlived its timeout.
        (K._FENCED, FATAL, Fenced),
        (K.INVALID_PRODUCER_EPOCH, FATAL, Fenced),
        (K.PRODUCER_FENCED, FATAL, Fenced),
        (K.INVALID_PRODUCER_ID_MAPPING, FATAL, Fenced),
        (K.PRODUCER_FENCED, ABORTABLE, Fenced),
        # Our membership is stale: an abort and a replay help.
        (K.ILLEGAL_GENERATION, ABORTABLE, TransactionAborted),
        (K.ILLEGAL_GENERATION, {}, TransactionAborted),
        (K.UNKNOWN_MEMBER_ID, ABORTABLE, TransactionAborted),
        (K.FENCED_INSTANCE_ID, ABORTABLE, TransactionAborted),
        (K.STALE_MEMBER_EPOCH, {}, TransactionAborted),
        (K.TRANSACTION_ABORTABLE, {}, TransactionAborted),
        (K._MAX_POLL_EXCEEDED, {}, TransactionAborted),
        (K._STATE, {}, TransactionAborted),
        # For a consumer a fenced instance is final: another worker has its name.
        (K.FENCED_INSTANCE_ID, FATAL, Fenced),
        (K.UNRELEASED_INSTANCE_ID, FATAL, Unreachable),
        # Whatever else is abortable.
        (K._TIMED_OUT, ABORTABLE, TransactionAborted),
        (K.UNKNOWN, ABORTABLE, TransactionAborted),
        # Fatal, and what happened to the transaction is not known.
        (K.INVALID_TXN_STATE, FATAL, OutcomeUnknown),
        (K._FATAL, {}, OutcomeUnknown),
        (K._TIMED_OUT, FATAL, OutcomeUnknown),
        # Nobody answers.
        (K._TIMED_OUT, RETRIABLE, Unreachable),
        (K._TIMED_OUT, {}, Unreachable),
        (K._TRANSPORT, {}, Unreachable),
        (K._ALL_BROKERS_DOWN, {}, Unreachable),
        (K._PARTIAL, {}, Unreachable),
        (K._RESOLVE, {}, Unreachable),
        (K.COORDINATOR_NOT_AVAILABLE, {}, Unreachable),
        (K.NOT_LEADER_FOR_PARTITION, {}, Unreachable),
        (K.UNSTABLE_OFFSET_COMMIT, {}, Unreachable),
        (K.UNKNOWN_LEADER_EPOCH, {}, Unreachable),
        (K.OFFSET_NOT_AVAILABLE, {}, Unreachable),
        (K.UNKNOWN, {}, Unreachable),
        (K.COORDINATOR_LOAD_IN_PROGRESS, {}, Unreachable),
        (K.NOT_COORDINATOR, {}, Unreachable),
        (K.CONCURRENT_TRANSACTIONS, {}, Unreachable),
        (K.NOT_ENOUGH_REPLICAS, {}, Unreachable),
        (K.NOT_ENOUGH_REPLICAS_AFTER_APPEND, ABORTABLE, TransactionAborted),
        (K.THROTTLING_QUOTA_EXCEEDED, {}, Unreachable),
        (K.FETCH_SESSION_ID_NOT_FOUND, {}, Unreachable),
        (K._DESTROY_BROKER, {}, Unreachable),
        (K._UNKNOWN_BROKER, {}, Unreachable),
        (K._FAIL, RETRIABLE, Unreachable),
        # A request failed together with its connection.
        (K._AUTHENTICATION, {}, Unreachable),
        (K._AUTHENTICATION, ABORTABLE, TransactionAborted),
        (K.SASL_AUTHENTICATION_FAILED, {}, Unreachable),
        (K.ILLEGAL_SASL_STATE, {}, Unreachable),
        (K._SSL, {}, Unreachable),
        # Offsets and topics that are not what was committed.
        (K.OFFSET_OUT_OF_RANGE, {}, DataAtRisk),
        (K._AUTO_OFFSET_RESET, {}, DataAtRisk),
        (K._NO_OFFSET, {}, DataAtRisk),
        (K.INCONSISTENT_TOPIC_ID, {}, DataAtRisk),
        # The record is to blame, even inside a transaction.
        (K.MSG_SIZE_TOO_LARGE, {}, SerializationError),
        (K.MSG_SIZE_TOO_LARGE, ABORTABLE, SerializationError),
        (K.INVALID_TIMESTAMP, ABORTABLE, SerializationError),
        (K.INVALID_RECORD, ABORTABLE, SerializationError),
        (K.RECORD_LIST_TOO_LARGE, ABORTABLE, SerializationError),
        # The network is.
        (K.INVALID_MSG, ABORTABLE, CorruptedInTransit),
        # Another record of its batch is.
        (K._INVALID_DIFFERENT_RECORD, {}, TransactionAborted),
        # The producer's place in its sequence is lost, with the transaction.
        (K.OUT_OF_ORDER_SEQUENCE_NUMBER, ABORTABLE, TransactionAborted),
        (K.UNKNOWN_PRODUCER_ID, ABORTABLE, TransactionAborted),
        # Rights and settings.
        (K.TOPIC_AUTHORIZATION_FAILED, ABORTABLE, ConfigError),
        (K.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, FATAL, ConfigError),
        (K.INVALID_TRANSACTION_TIMEOUT, FATAL, ConfigError),
        (K.CLUSTER_AUTHORIZATION_FAILED, ABORTABLE, ConfigError),
        (K.UNSUPPORTED_FOR_MESSAGE_FORMAT, ABORTABLE, ConfigError),
        (K.UNSUPPORTED_COMPRESSION_TYPE, ABORTABLE, ConfigError),
        (K.INVALID_REQUIRED_ACKS, ABORTABLE, ConfigError),
        (K.POLICY_VIOLATION, ABORTABLE, ConfigError),
        (K.OFFSET_METADATA_TOO_LARGE, ABORTABLE, ConfigError),
        (K.INVALID_COMMIT_OFFSET_SIZE, ABORTABLE, ConfigError),
        # Topics and subscriptions.
        (K.UNKNOWN_TOPIC_OR_PART, {}, TopologyError),
        (K._UNKNOWN_PARTITION, {}, TopologyError),
        (K.INCONSISTENT_GROUP_PROTOCOL, {}, TopologyError),
        # The local queue.
        (K._QUEUE_FULL, RETRIABLE, ProducerFull),
        # Unheard of: the careful answer.
        (K._FAIL, {}, OutcomeUnknown),
    ],
)
def test_an_error_becomes_the_reaction_it_needs(code, flags, kind):
    error = K(code, "because", **flags)
    assert get_error_class(error) is kind
    made = classify_error(error, "commit")
    assert type(made) is kind
    assert isinstance(made, OnceflowError)


@pytest.mark.parametrize("code", [K._AUTHENTICATION, K._SSL, K._RESOLVE, K.UNKNOWN])
@pytest.mark.parametrize("text", ["EndTxn commit failed", "Failed to end transaction"])
def test_a_failed_end_of_a_transaction_has_an_unknown_outcome_although_it_is_abortable(code, text):
    error = K(code, f"{text}: {K(code).str()}", **ABORTABLE)
    assert get_error_class(error) is OutcomeUnknown


@pytest.mark.parametrize(
    ("reason", "kind"),
    [
        ("All brokers are currently fenced or in controlled shutdown.", Unreachable),
        ("cannot be reached because only 1 broker(s) are registered.", TopologyError),
    ],
)
def test_an_outage_is_no_wrong_replication_factor(reason, kind):
    assert get_error_class(K(K.INVALID_REPLICATION_FACTOR, reason)) is kind


@pytest.mark.parametrize(
    ("code", "is_lasting"),
    [
        (K.TOPIC_AUTHORIZATION_FAILED, False),
        (K.GROUP_AUTHORIZATION_FAILED, False),
        (K.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, False),
        (K.CLUSTER_AUTHORIZATION_FAILED, False),
        (K.UNKNOWN_TOPIC_OR_PART, False),
        (K._UNKNOWN_PARTITION, False),
        (K._UNSUPPORTED_FEATURE, False),
        (K.INVALID_TRANSACTION_TIMEOUT, True),
        (K.OFFSET_METADATA_TOO_LARGE, True),
        (K._INVALID_ARG, True),
    ],
)
def test_a_configuration_error_says_whether_it_is_permanent(code, is_lasting):
    assert classify_error(K(code)).is_lasting is is_lasting


def test_the_message_says_what_happened_and_what_it_means():
    text = str(classify_error(K(K._AUTO_OFFSET_RESET, "fetch failed"), "consume t[0] at 7"))
    assert text.startswith("consume t[0] at 7: _AUTO_OFFSET_RESET: fetch failed: ")
    assert "not reset the offset silently" in text


@pytest.mark.parametrize(
    ("code", "remedy"),
    [
        (K.INCONSISTENT_GROUP_PROTOCOL, "Stop all old workers, and start again"),
        (
            K.INVALID_REPLICATION_FACTOR,
            "set topic_replication_factor to at most the number of brokers",
        ),
    ],
)
def test_an_error_unrelated_to_topics_has_its_own_remedy(code, remedy):
    text = str(classify_error(K(code, "failed"), "start"))
    assert remedy in text
    assert "Create the topic" not in text


@pytest.mark.parametrize(
    ("code", "kind"),
    [
        (K.FENCED_INSTANCE_ID, Fenced),
        (K.UNRELEASED_INSTANCE_ID, Unreachable),
        (K.GROUP_AUTHORIZATION_FAILED, ConfigError),
        (K.UNSUPPORTED_VERSION, ConfigError),
    ],
)
def test_a_consumers_fatal_error_is_known_by_its_text(code, kind):
    text = f"Fatal error: {K(code).str()}: Fatal consumer error: {K(code).str()}"
    assert get_error_class(K(K._FATAL, text)) is kind


@pytest.mark.parametrize(
    ("kind", "exit_code"), [(ConfigError, 2), (Unreachable, 3), (Fenced, 4), (DataAtRisk, 4)]
)
def test_exit_codes_follow_from_the_kind(kind, exit_code):
    assert kind.exit_code == exit_code


@pytest.mark.parametrize(
    ("error", "level"),
    [
        ("Local: This instance has been fenced by a newer instance", logging.WARNING),
        ("Producer attempted an operation with an old epoch (_FENCED)", logging.WARNING),
        ("Broker: Transactional Id authorization failed", logging.CRITICAL),
    ],
)
def test_a_fenced_producer_is_logged_as_a_warning(caplog, error, level):
    logger = DisconnectTrackingLogger({"logger": logging.getLogger("client")})
    logger.log(logging.CRITICAL, "%s [%s] %s", "TXNERR", "producer-5", error)
    assert [each.levelno for each in caplog.records] == [level]
