"""Who ends an administration client, and when."""

from __future__ import annotations

import concurrent.futures

import pytest

from onceflow.kafka import blocking_requests
from onceflow.kafka.blocking_requests import SharedClient
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.errors import Connection


@pytest.fixture
def ended(monkeypatch):
    """The clients that were ended, in order."""
    found = []
    leave = blocking_requests.Client.__exit__
    monkeypatch.setattr(
        blocking_requests.Client,
        "__exit__",
        lambda self, *_: (found.append(self), leave(self, *_))[1],
    )
    return found


def test_a_replaced_client_ends_with_its_last_user_and_not_before(ended):
    shared = SharedClient(ClientConfig("localhost:1"), Connection())
    with shared.lent() as first:
        with shared.lent() as same:
            assert same is first
            shared.replace(first)
            shared.replace(first)  # another thread, which waited for it as well
            with shared.lent() as second:
                assert second is not first
        assert ended == [], "its request is under way"
    assert ended == [first]
    with shared.lent() as third:
        assert third is second
    shared.close()
    assert ended == [first, second]
    with pytest.raises(concurrent.futures.CancelledError), shared.lent():
        pass


def test_nobody_waits_for_a_closed_client(ended):
    shared = SharedClient(ClientConfig("localhost:1"), Connection())
    never = concurrent.futures.Future()
    with shared.lent() as client, concurrent.futures.ThreadPoolExecutor(1) as thread:
        waiting = thread.submit(client.answer, never, 3_600.0)
        shared.close()
        with pytest.raises(concurrent.futures.TimeoutError):
            waiting.result()
        assert ended == []
    assert ended == [client]
