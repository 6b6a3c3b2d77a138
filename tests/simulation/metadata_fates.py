"""Scenarios in which the commands write every kind of metadata that the table calls REWRITTEN."""

from __future__ import annotations

from functools import partial

import pytest

from onceflow.engine.metadata import kinds
from onceflow.ids import Partition
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase
from simulation.advice.refusals import RESET
from simulation.advice.restores import save
from simulation.advice.shop import CHANGELOG, Shop, balances, topic
from simulation.advice.topics import with_outbox
from simulation.advice.upgrades import CUTOVER, FAILING, FINISH
from simulation.key_scopes import forget_key_facts
from simulation.topic_patterns import add_topic, state_losses
from simulation.unsafe_deployments import list_kinds, plan, with_count


def run_briefly(shop, worker=None):
    shop.pay()
    shop.stop(shop.start(worker))


def reset_and_restore_after_losses(shop):
    """Before each command, records are dead-lettered and the changelog loses its head."""
    run_briefly(shop)
    for start, command in enumerate((save(shop), RESET), 1):
        shop.deploy(FAILING)
        run_briefly(shop)
        shop.kafka.delete_records(Partition(CHANGELOG, 0), start)
        shop.run(command)


def reset_without_an_offset_backup(shop):
    run_briefly(shop)
    shop.kafka.delete_topic("shop-onceflow-positions")
    shop.run(f"{RESET} --keep-tables --to latest")


def reset_that_keeps_tables(shop):
    run_briefly(shop)
    shop.run(f"{RESET} --keep-tables --to latest")


def reset_and_restore_remember_a_removed_table(shop):
    shop.deploy(with_count)
    shop.work()
    for command, flags in ((RESET, ""), (save(shop), "--drop count --accept stale_state")):
        shop.deploy(balances)
        shop.run(f"{command} {flags}")
        shop.stop(shop.start())
        shop.deploy(with_count)
        assert list_kinds(plan(shop, code=1)) == ["table_redeclared"]
        shop.run(command)
        shop.work()


def reset_after_a_deleted_topic_of_a_pattern(shop):
    state_losses(shop)
    add_topic(shop, "pay.de", 2)
    shop.stop(shop.start())
    shop.kafka.delete_topic("pay.de")
    shop.run(f"{RESET} --accept lost_input")


def shuffle_during_an_initial_load(shop):
    def declare(app):
        app.Table("last-payment").follow(topic(app, "payments"))

    shop.deploy(declare)
    run_briefly(shop)
    shop.pay()
    # Stands for a worker that was stopped before it had loaded these payments.
    for partition, end in shop.find_ends().items():
        record = kinds.INITIAL_LOAD.encode(partition, end)
        shop.kafka.append("shop-onceflow-positions", *record, partition=0)
    shop.run(
        "rescale MODULE:APP payments=3 --execute --producers-stopped --record-key last-payment=same"
    )


def upgrade_with_a_sink(shop):
    """After the cutover, the sink has a baseline, and the new version has a manual edit."""
    declare = partial(with_outbox, database=SimulatedDatabase(shop.simulation.scheduler))
    shop.deploy(declare)
    shop.deploy(declare, 2, upgrade_from="shop")
    run_briefly(shop)
    shop.run("state set MODULE:APP balance card0 7 --execute")
    old, new = shop.start(), shop.start(shop.add_machine(2))
    shop.run(CUTOVER)
    shop.sleep(10)
    shop.stop(old)
    shop.stop(new)
    # Release 0.1.3 has no such record, and names only its predecessor.
    forgotten = kinds.FORMER_VERSION.encode("shop", None)
    shop.kafka.append("shop-v2-onceflow-positions", *forgotten, partition=0)
    shop.run(FINISH)
    shop.run(save(shop))
    shop.run(f"{RESET} --accept lost_input --accept repeated_rows")


def reset_of_a_standby(shop):
    run_briefly(shop)
    shop.deploy(balances, 2, upgrade_from="shop")
    run_briefly(shop, shop.add_machine(2))
    shop.run(RESET)


def commands_after_workers_with_shared_keys(shop):
    run_briefly(shop)
    rescale = (
        "rescale MODULE:APP payments=4 --execute --producers-stopped --record-key balance=same"
    )
    for command in (save(shop), RESET, rescale):
        run_briefly(shop)
        forget_key_facts(shop.kafka)
        shop.run(command)


def restore_under_another_id(shop):
    run_briefly(shop)
    restore = save(shop)
    shop.deploy(balances, 2)
    shop.run(restore, on=shop.add_machine(2))


SCENARIOS = {
    each.__name__: each
    for each in (
        reset_and_restore_after_losses,
        reset_without_an_offset_backup,
        reset_that_keeps_tables,
        reset_and_restore_remember_a_removed_table,
        reset_after_a_deleted_topic_of_a_pattern,
        shuffle_during_an_initial_load,
        upgrade_with_a_sink,
        reset_of_a_standby,
        commands_after_workers_with_shared_keys,
        restore_under_another_id,
    )
}


def list_writes(name: str) -> list:
    """Run a scenario, and return its `MetadataWrite`s. `Shop.run` has checked each of them."""

    def run():
        SCENARIOS[name](shop := Shop(simulation, patch))
        return sorted(shop.metadata_writes.writes)

    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(0, directory)
        writes = simulation.run(run)
        assert not simulation.problems, simulation.problems
        return writes
