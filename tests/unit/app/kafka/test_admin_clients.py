"""When an admin client is closed, and by whom."""

from __future__ import annotations

import concurrent.futures

import pytest

from onceflow.kafka import blocking_admin_requests
from onceflow.kafka.blocking_admin_requests import SharedAdminClient
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.errors import ConnectionMonitor


@pytest.fixture
def ended(monkeypatch):
    """The clients that were ended, in order."""
    found = []
    leave = blocking_admin_requests.InterruptibleAdminClient.__exit__
    monkeypatch.setattr(
        blocking_admin_requests.InterruptibleAdminClient,
        "__exit__",
        lambda self, *_: (found.append(self), leave(self, *_))[1],
    )
    return found


def test_a_replaced_client_ends_with_its_last_user_and_not_before(ended):
    shared = SharedAdminClient(ClientConfig("localhost:1"), ConnectionMonitor())
    with shared.borrow_client() as first:
        with shared.borrow_client() as same:
            assert same is first
            shared.replace_client(first)
            shared.replace_client(first)  # another thread, which waited for it as well
            with shared.borrow_client() as second:
                assert second is not first
        assert ended == [], "its request is under way"
    assert ended == [first]
    with shared.borrow_client() as third:
        assert third is second
    shared.close()
    assert ended == [first, second]
    with pytest.raises(concurrent.futures.CancelledError), shared.borrow_client():
        pass


def test_waiting_on_a_closed_client_ends(ended):
    shared = SharedAdminClient(ClientConfig("localhost:1"), ConnectionMonitor())
    never = concurrent.futures.Future()
    with shared.borrow_client() as client, concurrent.futures.ThreadPoolExecutor(1) as thread:
        waiting = thread.submit(client.await_result, never, 3_600.0)
        shared.close()
        with pytest.raises(concurrent.futures.TimeoutError):
            waiting.result()
        assert ended == []
    assert ended == [client]
