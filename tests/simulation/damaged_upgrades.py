"""A state store is damaged during a cutover, for `test_infrastructure_errors`."""

from __future__ import annotations

from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.store_damage import StoreDamage
from simulation.changelog_losses import Shop


def play(damaged_version: int) -> dict:
    """Damage a version's store just before the cutover, which makes it reopen its tables."""

    def cut_over(shop):
        workers = {1: shop.boot()}
        shop.pay("ann", 100)
        workers[2] = shop.boot(version=2)
        StoreDamage(simulation, workers[damaged_version]).arm()
        return {
            "cutover": shop.switch(),
            "balance": shop.pay("ann", 1),
            "damaged": shop.events["store_damaged"],
            "exits": [each.code for worker in workers.values() for each in worker.exits],
        }

    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        return simulation.run(lambda: cut_over(Shop(simulation)))
