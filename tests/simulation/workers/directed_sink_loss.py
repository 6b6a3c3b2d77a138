"""Scripted scenarios in which the database of a two-phase sink loses its last commits."""

from __future__ import annotations

from harness.sinks.loss_reports import affected_offsets
from onceflow.engine.delivery.prepared_txn_resolution import resolve_orphaned_sink_txns
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.operate.resolve_transaction import EvidenceFencingMode, gather_commit_evidence
from onceflow.simulation.simulation import Simulation
from simulation.workers.directed import EXPIRY_S, PATIENCE_S, Script
from simulation.workers.sink_loss import restart_one_worker


def _start_with_two_rows_each(simulation: Simulation, workers: int) -> Script:
    script = Script(simulation, partitions=workers)
    script.start_group(workers)
    script.append()
    script.wait(script.is_done)
    return script


def _restart_workers(simulation: Simulation) -> None:
    for worker in simulation.workers:
        for end in (worker.stop, worker.kill):
            end()
            simulation.sleep(EXPIRY_S)


def _keep_rows(script: Script, count: int) -> None:
    while len(script.database.rows) > count or script.database.prepared:
        script.database.lose_last_commits(1)


def _expect_loss_of_second_rows(simulation: Simulation) -> None:
    workers = simulation.workers
    simulation.is_expected_exit = lambda ended: ended.code == 4
    if not simulation.wait_until(lambda: any(e.code == 4 for w in workers for e in w.exits), 20):
        simulation.report_problem("two_phase sink: rows lost silently", "no worker has stopped")
        return
    for _ in range(2):
        named = affected_offsets(message := restart_one_worker(simulation))
        if not all(1 in named.get(("a", number), ()) for number in range(len(workers))):
            simulation.report_problem("two_phase sink: lost row not named", message)


def loss_after_restarts(simulation: Simulation) -> None:
    """Idle workers notice the loss of rows that were written several owners ago."""
    script = _start_with_two_rows_each(simulation, workers=2)
    _restart_workers(simulation)
    _keep_rows(script, 2)
    _expect_loss_of_second_rows(simulation)


def loss_during_prepare(simulation: Simulation) -> None:
    """The database fails over after the worker's check, so the PREPARE reaches the replica."""
    script = _start_with_two_rows_each(simulation, workers=1)
    [handle] = simulation.workers[0].runtime.participants
    prepare = handle.participant.prepare

    def fail_over_and_prepare(branch, rows) -> None:
        _keep_rows(script, 1)
        prepare(branch, rows)

    handle.participant.prepare = fail_over_and_prepare
    script.append()
    _expect_loss_of_second_rows(simulation)


def replica_has_old_commit_prepared(simulation: Simulation) -> None:
    """A transaction that no marker names any more is committed again, and is no orphan."""
    script = _start_with_two_rows_each(simulation, workers=1)
    _restart_workers(simulation)
    while not script.database.prepared:
        script.database.lose_last_commits(1)
    [worker], [branch] = simulation.workers, script.database.prepared
    worker.call(lambda app: resolve_orphaned_sink_txns(get_runtime(app).branches), PATIENCE_S)
    mode = EvidenceFencingMode.READ_ONLY
    evidence = worker.call(
        lambda app: gather_commit_evidence(get_runtime(app), branch, mode), PATIENCE_S
    )
    assert evidence.is_in_history
    assert evidence.verdict == "commit"
    script.wait(lambda: len(script.database.rows) == 2)
    script.finish()


def replica_lacks_only_bookkeeping(simulation: Simulation) -> None:
    """A failover that loses only what the takeovers have written stops nobody."""
    script = _start_with_two_rows_each(simulation, workers=1)
    _restart_workers(simulation)
    assert script.database.lose_last_commits(3) == []
    simulation.sleep(EXPIRY_S)
    _restart_workers(simulation)
    script.finish()


SINK_LOSS_SCENARIOS = {
    each.__name__: each
    for each in (
        *(loss_after_restarts, loss_during_prepare),
        *(replica_has_old_commit_prepared, replica_lacks_only_bookkeeping),
    )
}
