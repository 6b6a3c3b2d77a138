"""The faults of random runs with sinks; each is a context manager that is active during the fault.

Nothing here reads from a database, because it may be frozen at the time.
"""

from __future__ import annotations

import time
from contextlib import ExitStack, contextmanager

from harness.consensus.fault_cluster import NETWORK_FAULTS
from harness.consensus.links import LinkState
from harness.kafka.fault_rules import Fault
from harness.kafka.wire_format import Api
from harness.sinks.fault_plan import SESSION_S
from harness.sinks.fault_run import STOPPED_EXIT_CODES, TAKEOVER_EXIT_CODES
from harness.waiting import until

ROWS = 100
"""A crash point that is not reached within this many rows is considered unreachable in this run."""


@contextmanager
def between(begin, end, *subject):
    """Call ``begin(*subject)`` before the block and ``end(*subject)`` after it."""
    begin(*subject)
    try:
        yield
    finally:
        end(*subject)


@contextmanager
def crash(run, fault):
    run.workers[fault.worker].kill()
    worker = run.worker(fault.worker, ONCEFLOW_CRASH_POINT=f"{fault.point}:{fault.passing}")
    # If processing never reaches the crash point, this is an ordinary kill.
    enough = min(run.shown + ROWS, len(run.sent))
    until(lambda: not worker.running or run.shown >= enough, run.tails)
    worker.kill()
    yield


@contextmanager
def kill(run, fault):
    run.workers[fault.worker].kill()
    yield


@contextmanager
def kill_all(run, _):
    for worker in run.workers.values():
        worker.kill()
    yield


@contextmanager
def leave(run, fault):
    worker = run.workers[fault.worker]
    code = worker.stop()
    assert code in STOPPED_EXIT_CODES | TAKEOVER_EXIT_CODES, (
        f"{worker.name} left with {code}:\n{worker.tail()}"
    )
    yield


def pause(run, fault):
    worker = run.workers[fault.worker]
    return between(worker.freeze, worker.thaw)


@contextmanager
def zombie(run, fault):
    with pause(run, fault):
        time.sleep(SESSION_S)
        yield


@contextmanager
def join(run, _):
    """Add a worker, and stop it cleanly afterwards."""
    worker = run.worker("d")
    yield
    del run.workers["d"]
    code = worker.stop()
    assert code in STOPPED_EXIT_CODES | TAKEOVER_EXIT_CODES, (
        f"{worker.name} left with {code}:\n{worker.tail()}"
    )


def kafka_parted(run, fault):
    proxy = run.networks[fault.worker].kafka
    return between(proxy.block, proxy.unblock)


@contextmanager
def kafka_cut(run, fault):
    run.networks[fault.worker].kafka.cut()
    yield


@contextmanager
def kafka_request(run, fault):
    """Delay, lose or duplicate requests of a transaction."""
    commits = fault.api == Api.END_TXN
    run.networks[fault.worker].kafka.rule(
        Api(fault.api),
        Fault[fault.fault],
        where=(lambda request: bool(request.is_commit)) if commits else lambda _: True,
        times=1 + fault.number % 3,
        delay_s=fault.seconds,
    )
    yield


@contextmanager
def late_commit(run, fault):
    """Break the connection of a pending commit; deliver the original request after the retry."""
    proxy, worker = run.networks[fault.worker].kafka, run.workers[fault.worker]
    commits = {"where": lambda request: bool(request.is_commit)}
    late = proxy.rule(Api.END_TXN, Fault.HOLD_REQUEST, **commits)
    yield
    if late.hits:
        again = proxy.rule(Api.END_TXN, Fault.COUNT, **commits)
        proxy.cut()
        until(lambda: again.hits or not worker.running, worker.tail)
    late.release()


@contextmanager
def group_parted(run, fault):
    run.group.part(NETWORK_FAULTS[fault.number % 2])
    try:
        yield
    finally:
        run.group.part(LinkState.WHOLE)


def member_killed(run, fault):
    return between(run.group.kill, run.group.start, run.group.some(fault.number))


def member_paused(run, fault):
    return between(run.group.pause, run.group.resume, run.group.some(fault.number))


@contextmanager
def majority_lost(run, fault):
    lost = {run.group.some(fault.number), run.group.some(fault.number + 1)}
    for member in lost:
        run.group.kill(member)
    try:
        yield
    finally:
        for member in lost:
            run.group.start(member)


@contextmanager
def leader_moved(run, fault):
    run.group.move_leadership(fault.number)
    yield


@contextmanager
def member_replaced(run, fault):
    run.group.replace(run.group.some(fault.number))
    yield


@contextmanager
def group_wiped(run, _):
    run.group.wipe()
    yield


def database_of(run, fault):
    return run.servers[fault.number % len(run.servers)]


def database_killed(run, fault):
    server = database_of(run, fault)
    return between(server.process.kill, server.start)


@contextmanager
def database_paused(run, fault):
    with database_of(run, fault).process.stopped():
        yield


@contextmanager
def database_restarted(run, fault):
    database_of(run, fault).restart()
    yield


@contextmanager
def database_parted(run, fault):
    passage = run.networks[fault.worker].databases[database_of(run, fault)]
    run.loop.do(passage.become, NETWORK_FAULTS[fault.number % 2])
    try:
        yield
    finally:
        run.loop.do(passage.become, LinkState.WHOLE)


def broker_of(run, fault):
    return 1 + fault.number % len(run.kafka.brokers)


def broker_killed(run, fault):
    return between(run.kafka.kill, run.kafka.start_broker, broker_of(run, fault))


def broker_stopped(run, fault):
    return between(run.kafka.stop_broker, run.kafka.start_broker, broker_of(run, fault))


def broker_paused(run, fault):
    return between(run.kafka.pause, run.kafka.resume, broker_of(run, fault))


FAULTS = {
    each.__name__: each
    for each in (
        crash,
        kill,
        kill_all,
        leave,
        pause,
        zombie,
        join,
        kafka_parted,
        kafka_cut,
        kafka_request,
        late_commit,
        group_parted,
        member_killed,
        member_paused,
        majority_lost,
        leader_moved,
        member_replaced,
        group_wiped,
        database_killed,
        database_paused,
        database_restarted,
        database_parted,
        broker_killed,
        broker_stopped,
        broker_paused,
    )
}
"""The faults by the names that plans use."""


@contextmanager
def inject_fault(run, fault):
    """Apply a fault and its concurrent fault, each for at least its planned duration."""
    began_s = time.monotonic()
    with ExitStack() as stack:
        stack.enter_context(FAULTS[fault.kind](run, fault))
        if fault.meanwhile is not None:
            stack.enter_context(inject_fault(run, fault.meanwhile))
        yield
        time.sleep(max(0.0, began_s + fault.seconds - time.monotonic()))
