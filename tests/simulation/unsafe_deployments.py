"""Deploys changes without their method, and from manifests of earlier releases."""

from __future__ import annotations

import dataclasses
import json
import traceback
from functools import partial

import pytest
from msgspec.structs import replace

from onceflow.engine.commit import blocking_transaction_calls
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.advice.shop import Shop, balances, topic


def grouped(app, name="amount"):
    balance = app.Table("balance", default=int)

    @app.agent(app.group_by(topic(app, "payments"), str, name=name), name="payments")
    async def book(stream):
        async for cents in stream:
            balance[str(cents)] += 1


def plan(shop, *flags, code=0):
    shop.run(" ".join(["check MODULE:APP --no-probe -o json", *flags]), code)
    return json.loads(shop.output)["plan"]


def list_kinds(found):
    return [each["kind"] for each in found["changes"] if each["method"] != "rolling_restart"]


def count_reports(shop):
    return shop.simulation.scheduler.paths["log.unsafe_deployment"]


def only_the_flag_changes_the_exit_code(shop):
    assert plan(shop, "--require-rolling-restart")["method"] == "first_start"
    shop.work()
    assert plan(shop, "--require-rolling-restart")["changes"] == []
    shop.deploy(grouped)
    assert plan(shop)["method"] == "rebuild"
    plan(shop, "--require-rolling-restart", code=1)


def a_strict_worker_reports_a_repartitioned_table_and_goes_on(shop):
    shop.work()
    shop.deploy(grouped, strict=True)
    assert shop.start().process is not None
    assert count_reports(shop) == 1


def an_added_input_is_reported_only_beside_old_workers(shop):
    shop.work()
    shop.deploy(partial(balances, inputs=("payments", "deposits")))
    shop.start()
    shop.expect_exact()
    assert count_reports(shop) == 0
    shop.deploy(balances)
    shop.simulation.is_expected_exit = lambda _: True
    shop.start(shop.add_machine())
    assert count_reports(shop) == 1


def a_manifest_of_an_earlier_release_still_gives_a_plan(shop):
    real = blocking_transaction_calls.build_manifest_record
    shop._patch.setattr(
        blocking_transaction_calls,
        "build_manifest_record",
        lambda e: real(replace(e, program=None)),
    )
    shop.work()
    found = plan(shop)
    assert (found["changes"], "have not stored" in found["unknown"][-1]) == ([], True)
    shop.deploy(grouped)
    assert list_kinds(plan(shop)) == ["topic_added", "partitioning_changed"]
    shop.deploy(partial(balances, inputs=("deposits",)))
    assert list_kinds(plan(shop)) == ["topic_added", "input_removed"]


def a_declared_upgrade_is_told_what_to_rebuild(shop):
    shop.work()
    shop.deploy(grouped, 2, upgrade_from="shop")
    shop.worker = shop.add_machine(2)
    assert plan(shop)["steps"][0]["app_arguments"] == {"rebuild": ["balance"]}
    shop.deploy(grouped, 2, upgrade_from="shop", rebuild=["balance"])
    assert "edit_code" not in [each["action"] for each in plan(shop)["steps"]]


def a_subclass_that_is_imported_later_is_no_change(shop):
    def declare(app):
        bases.append(account := dataclasses.make_dataclass("Account", [("cents", int)]))
        accounts = app.Table("accounts", value_type=account)

        @app.agent(topic(app, "payments"), name="payments")
        async def book(stream):
            async for card, cents in stream.items():
                accounts[card] = account(cents)

    bases = []
    shop.deploy(declare)
    first = shop.start()
    bases.append(dataclasses.make_dataclass("View", [("label", str)], bases=(bases[-1],)))
    second = shop.start(shop.add_machine())
    shop.sleep(10)
    shop.stop(second)
    shop.pay()
    shop.stop(first)
    assert plan(shop)["changes"] == []


def a_drain_ends_with_the_last_record(shop):
    shop.work()
    shop.pay()
    assert "in payments" in shop.run("lag MODULE:APP --require-drained", 1)
    shop.start()
    shop.sleep(10)
    shop.run("lag MODULE:APP --require-drained")


def a_grown_input_gets_only_the_advice_to_rescale(shop):
    shop.work()
    shop.kafka.add_partitions("payments", 4)
    assert plan(shop, code=1) is None
    findings = json.loads(shop.output)["findings"]
    [failure] = [each for each in findings if each["level"] == "failure"]
    assert "onceflow rescale" in failure["message"] + failure["action"]
    assert "partition_counts_differ" not in shop.output


SCENARIOS = {
    each.__name__: each
    for each in (
        only_the_flag_changes_the_exit_code,
        a_strict_worker_reports_a_repartitioned_table_and_goes_on,
        an_added_input_is_reported_only_beside_old_workers,
        a_manifest_of_an_earlier_release_still_gives_a_plan,
        a_declared_upgrade_is_told_what_to_rebuild,
        a_subclass_that_is_imported_later_is_no_change,
        a_drain_ends_with_the_last_record,
        a_grown_input_gets_only_the_advice_to_rescale,
    )
}


def play(name: str) -> str:
    """Run the scenario with this name, and describe its failure; "" if it passes."""
    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(0, directory)
        try:
            simulation.run(lambda: SCENARIOS[name](Shop(simulation, patch)))
        except AssertionError:
            return traceback.format_exc(-4)
        return " ".join(map(str, simulation.problems))
