"""The sinks of the simulation's model database, against the contracts of real sinks."""

from __future__ import annotations

import threading
import time
from random import Random
from types import SimpleNamespace

import pytest

from onceflow.errors import ParticipantUnavailable
from onceflow.ids import BranchId, CommitEpoch, Incarnation
from onceflow.simulation.scheduler import Scheduler
from onceflow.simulation.sinks import SimulatedDatabase
from onceflow.sinks.gid import Scope
from onceflow.testing.outbox_contract import OutboxContract, TargetSystem
from onceflow.testing.participant_contract import ForeignSystem, ParticipantContract

SCOPE = Scope.of("cluster", "app")
BRANCH = BranchId(Incarnation("first"), CommitEpoch(1))


class ImmediateScheduler:
    """Runs each timer at once, one at a time, because the contracts use real threads."""

    current = SimpleNamespace(is_alive=True)
    create_event = threading.Event

    def __init__(self, reconnect):
        self.lock = threading.RLock()
        self.reconnect = reconnect

    def get_random(self, stream):
        return Random(stream)

    def count_path(self, path):
        if path == "sink.response_lost":
            self.reconnect()

    def sleep(self, seconds):
        """Only `open` sleeps."""
        self.reconnect()

    def call_later(self, delay_s, callback, *args):
        with self.lock:
            callback(*args)
        time.sleep(0)


class ModelSystem(ForeignSystem, TargetSystem):
    """A broken connection loses the response to the next call."""

    scope = SCOPE

    def __init__(self):
        scheduler = ImmediateScheduler(self.reconnect)
        self.database = SimulatedDatabase(
            scheduler, rejects=lambda row: row["id"] < 0, columns=["id"]
        )

    def participant(self, name="sink"):
        return self.database.sink("two_phase", name)

    def sink(self, name="sink"):
        return self.database.sink("outbox", name)

    def visible(self):
        return sorted(row["id"] for row in self.database.rows)

    def break_connections(self):
        self.database.loss = 1.0

    def reconnect(self):
        self.database.loss = 0.0

    def restart(self):
        self.break_connections()

    def refused(self, number):
        return {"id": -number}


class TestTwoPhase(ParticipantContract):
    @pytest.fixture
    def system(self):
        return ModelSystem()


class TestOutbox(OutboxContract):
    @pytest.fixture
    def target(self):
        return ModelSystem()


def prepared_after_kill(seed, take_over):
    """Kill a client during its PREPARE; return the branches soon afterwards, and much later."""
    scheduler = Scheduler(seed)
    database = SimulatedDatabase(scheduler)

    def main():
        killed, successor = database.sink("two_phase"), database.sink("two_phase")
        for sink in (killed, successor):
            sink.open(SCOPE)
        client = scheduler.create_process("client")
        client.spawn(lambda: killed.prepare(BRANCH, [killed.encode({"id": 1})]), "sink")
        scheduler.sleep(0.00015)
        client.kill()
        scheduler.sleep(0.3)
        soon = successor.branches()
        if not soon:
            take_over(successor)
        scheduler.sleep(20.0)
        return tuple(soon), tuple(database.prepared)

    try:
        return scheduler.run(main)
    finally:
        scheduler.close()


@pytest.mark.parametrize(
    ("take_over", "eventually"),
    [
        (lambda sink: None, (BRANCH,)),
        (lambda sink: sink.raise_marker(BRANCH.incarnation), ()),
        (lambda sink: sink.roll_back(BRANCH), ()),
    ],
    ids=["nothing", "raise_marker", "roll_back"],
)
def test_the_prepare_of_a_killed_client_arrives_late_unless_it_is_fenced(take_over, eventually):
    outcomes = {prepared_after_kill(seed, take_over) for seed in range(20)}
    assert outcomes == {((BRANCH,), (BRANCH,)), ((), eventually)}


def test_an_unavailable_database_prepares_nothing():
    system = ModelSystem()
    sink = system.participant()
    sink.open(SCOPE)
    system.database.is_available = False
    with pytest.raises(ParticipantUnavailable):
        sink.prepare(BRANCH, [])
    assert not system.database.prepared


@pytest.mark.parametrize(("count", "prepared"), [(1, [BRANCH]), (2, []), (9, [])])
def test_a_database_loses_a_commit_before_it_loses_the_prepare(count, prepared):
    system = ModelSystem()
    sink = system.participant()
    sink.open(SCOPE)
    sink.prepare(BRANCH, [sink.encode({"id": 1})])
    sink.commit(BRANCH)
    assert sink.branches() == []
    assert system.database.lose_last_commits(count) == [{"id": 1}]
    assert (system.visible(), sink.marker_row(BRANCH.incarnation)) == ([], None)
    assert sink.branches() == prepared
