"""A running worker retries a missing ACL or topic for a limited time."""

from __future__ import annotations

from confluent_kafka import KafkaError as K

from onceflow.engine.context.worker_context import DENIAL_S_MAX, TransientErrorTracker
from onceflow.environment import env
from onceflow.kafka.errors import classify_error

DENIED = classify_error(K(K.TOPIC_AUTHORIZATION_FAILED))


def test_a_denial_is_final_before_the_first_commit():
    trouble = TransientErrorTracker()
    assert not trouble.is_transient(DENIED)
    assert trouble.is_transient(classify_error(K(K._TRANSPORT)))


def test_a_denial_is_final_once_it_has_kept_recurring(monkeypatch):
    trouble = TransientErrorTracker()
    trouble.has_committed = True
    assert not trouble.is_transient(classify_error(K(K.INVALID_TRANSACTION_TIMEOUT)))
    for periods, is_transient in [(0, True), (5, True), (5.6, True), (6.2, False)]:
        monkeypatch.setattr(env, "monotonic", lambda now_s=periods * DENIAL_S_MAX: now_s)
        assert trouble.is_transient(DENIED) == is_transient
