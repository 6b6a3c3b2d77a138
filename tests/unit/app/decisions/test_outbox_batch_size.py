"""Outbox batches against models of slow databases."""

import pytest

from onceflow.decisions.outbox_batch_size import OutboxBatchSizer

POLLED = [b"x" * 400] * 2000


def deliver(sizer, messages, message_s, timeout_s=8.0, latency_s=0.0):
    """Return the seconds that the delivery takes."""
    total_s = 0.0
    while messages:
        count = sizer.count_fitting(POLLED[:messages], 0)
        took_s = latency_s + count * message_s
        total_s += min(took_s, timeout_s)
        if took_s > timeout_s:
            sizer.record_failure(400 * count, count, timeout_s)
        else:
            sizer.record_success(400 * count, took_s)
            messages -= count
    return total_s


@pytest.mark.parametrize("timeout_s", [1.0, 3.0, 8.0])
@pytest.mark.parametrize("message_s", [0.01, 0.3])
def test_a_database_that_slows_down_loses_little_time_to_timeouts(message_s, timeout_s):
    sizer = OutboxBatchSizer()
    deliver(sizer, 20_000, 1e-5)
    assert deliver(sizer, 20_000, message_s, timeout_s) < 1.1 * 20_000 * message_s


@pytest.mark.parametrize("failure_s", [0.001, 3.0, 8.0])
def test_batches_grow_again_after_an_outage(failure_s):
    sizer = OutboxBatchSizer()
    for _ in range(100):
        sizer.record_failure(400, 1, failure_s)
    assert deliver(sizer, 2000, 0, latency_s=0.1) < 1


def test_a_high_latency_does_not_shrink_batches():
    assert deliver(OutboxBatchSizer(), 400, 0, latency_s=5) == 50
