"""Deploys changes without their method, and from manifests of earlier releases."""

from __future__ import annotations

import dataclasses
import json
import re
import traceback
from functools import partial

import msgspec
import pytest
from msgspec.structs import replace

from onceflow.engine.commit import blocking_transaction_calls
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase, SimulatedOutboxSink
from simulation.advice.shop import Shop, balances, get_record_key, topic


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


def be_refused(shop, worker=None):
    """Start a worker, which must exit without a trace; return the entries that its error prints."""

    def describe():
        return sorted(shop.kafka.topics()), shop.simulation.scheduler.paths["log.worker_started"]

    before = describe()
    shop.simulation.is_expected_exit = lambda ended: ended.code == 2
    worker = shop.start(worker)
    shop.wait(lambda: worker.process is None)
    error = str(worker.exits[-1].error)
    assert "Deployment plan: " in error, error
    assert describe() == before
    return re.findall(r"'(\w+:[^']+)'", error.partition("\n  ignore_diagnostics=")[2])


def with_count(app):
    balances(app)
    count = app.Table("count", default=int)

    @app.agent(topic(app, "payments"), name="count")
    async def add(stream):
        async for event in stream.events():
            count[event.key] += 1


def the_check_fails_if_a_worker_would_be_refused(shop):
    assert plan(shop, "--require-rolling-restart")["method"] == "first_start"
    shop.work()
    assert plan(shop, "--require-rolling-restart")["changes"] == []
    shop.deploy(partial(balances, inputs=("payments", "deposits")))
    assert plan(shop)["method"] == "stop_and_start"
    plan(shop, "--require-rolling-restart", code=1)
    shop.deploy(grouped)
    assert plan(shop, code=1)["method"] == "rebuild"


def every_start_is_refused_until_the_loss_is_accepted(shop):
    shop.work()
    shop.deploy(partial(balances, table="total"))
    assert be_refused(shop) == be_refused(shop) == ["state_abandoned:balance"]
    shop.deploy(balances)
    shop.work()
    shop.deploy(partial(balances, table="total"), ignore_diagnostics=["state_abandoned:balance"])
    shop.expected.clear()
    shop.work()


def deploy_with_the_default_count(shop, declare):
    """Deploy without ``topic_partitions``, whose default is not the count of the inputs."""
    shop.deploy(declare, topic_partitions=None)


def a_refusal_has_the_plan_of_the_check(shop):
    def declare(app, table="balance", **times):
        balance = app.Table(table, default=int)
        windows = app.Table("windows", default=int).tumbling(60, grace=60)

        @app.agent(app.topic("orders", key_type=str, time="at", **times), name="book")
        async def book(stream):
            async for card, order in stream.items():
                balance[card] += order["cents"]
                windows[card] += order["cents"]

    def list_steps(text):
        steps = re.findall(r"^ +(?:\d+\.|\$) .*", text, re.MULTILINE)
        return [re.sub(r" savepoints/\S+", "", each) for each in steps]

    shop.kafka.create_topic("orders", 2)
    shop.kafka.append("orders", b"card0", b'{"at": "2020-01-01T00:00:00Z", "cents": 1}')
    deploy_with_the_default_count(shop, declare)
    shop.stop(shop.start())
    for change, advice in (
        ({"table": "total"}, "renamed='total=balance'"),
        ({"time_zone": "America/New_York"}, "rebuild=['windows']"),
    ):
        deploy_with_the_default_count(shop, partial(declare, **change))
        be_refused(shop)
        error = str(shop.worker.exits[-1].error)
        shop.run("check MODULE:APP --no-probe", 1)
        assert list_steps(error) == list_steps(shop.output), (error, shop.output)
        assert advice in error, error


def a_new_input_is_judged_by_the_count_that_it_will_get(shop):
    def declare(app):
        balances(app)
        refunded = app.Table("refunded", default=int, partitions=2)

        @app.agent(topic(app, "refunds"), name="refund")
        async def refund(stream):
            async for card, cents in stream.items():
                refunded[card] += cents

    deploy_with_the_default_count(shop, balances)
    shop.start()
    deploy_with_the_default_count(shop, declare)
    assert plan(shop, code=1)["method"] == "stop_and_start"
    assert be_refused(shop, shop.add_machine()) == []


def an_entry_accepts_no_later_change(shop):
    shop.work()
    shop.deploy(grouped)
    entries = be_refused(shop)
    shop.deploy(grouped, ignore_diagnostics=entries)
    assert shop.start().process is not None
    shop.stop()
    shop.deploy(balances, ignore_diagnostics=entries)
    assert len(be_refused(shop)) == 2


def an_added_input_is_refused_only_beside_old_workers(shop):
    first = shop.start()
    shop.deploy(partial(balances, inputs=("payments", "deposits")))
    second = shop.add_machine()
    assert be_refused(shop, second) == []
    shop.expect_exact()
    first.restart_s = None
    first.kill()
    shop.start(second)
    shop.expect_exact()


def an_old_worker_restarts_in_a_rollout_but_a_rollback_is_refused(shop):
    old, new = shop.start(), shop.start(shop.add_machine())
    shop.stop(old)
    shop.stop(new)
    shop.deploy(with_count)
    shop.start(new)
    shop.expect_exact()
    shop.deploy(balances)
    assert shop.start(old).process is not None
    shop.stop(old)
    shop.expect_exact()
    shop.stop(new)
    found = [be_refused(shop, each) for each in (new, old)]
    assert found == [["state_abandoned:count"]] * 2, found


def a_removed_table_does_not_resume_with_stale_entries(shop):
    dropped = ["state_abandoned:count"]
    shop.deploy(with_count)
    shop.work()
    shop.deploy(balances, ignore_diagnostics=dropped)
    shop.work()
    shop.deploy(with_count)
    [entry] = be_refused(shop)
    shop.deploy(with_count, ignore_diagnostics=[entry])
    shop.work()
    shop.deploy(with_count)
    assert plan(shop)["changes"] == []
    shop.deploy(balances, ignore_diagnostics=dropped)
    shop.work()
    shop.deploy(with_count, ignore_diagnostics=[entry])
    found = plan(shop, code=1)
    assert list_kinds(found) == ["table_redeclared"]
    [arguments] = filter(None, [each["app_arguments"] for each in found["steps"]])
    shop.deploy(balances)
    shop.start()
    shop.deploy(with_count, **arguments)
    shop.start(shop.add_machine(2))
    shop.run("upgrade cutover MODULE:APP --execute --wait 30")
    assert [count for _, count in dict(shop.read("shop-v2-count-changelog")).items()] == [4] * 12


def the_claim_of_an_old_worker_hides_no_table(shop):
    old = shop.start()
    shop.deploy(with_count)
    new = shop.start(shop.add_machine())
    shop.expect_exact()
    shop.stop(new)
    shop.sleep(40)
    shop.expect_exact()
    shop.deploy(balances)
    assert be_refused(shop, new) == ["state_abandoned:count"]
    shop.deploy(with_count)
    assert shop.start(shop.add_machine()).process is not None
    assert old.process is not None


def an_old_worker_restarts_while_a_table_is_removed(shop):
    shop.deploy(with_count)
    old, new = shop.start(), shop.start(shop.add_machine())
    shop.expect_exact()
    shop.stop(new)
    shop.deploy(balances, ignore_diagnostics=["state_abandoned:count"])
    shop.start(new)
    shop.stop(old)
    shop.deploy(with_count)
    assert shop.start(old).process is not None
    shop.stop(new)
    assert be_refused(shop, new)


def one_of_two_outbox_sinks_has_rows(shop):
    def declare(app, names):
        sinks = [SimulatedOutboxSink(databases[each], each) for each in names]

        @app.agent(topic(app, "payments"), name="payments", sink=sinks)
        async def book(stream):
            async for cents in stream:
                yield {"cents": cents}

    databases = {e: SimulatedDatabase(shop.simulation.scheduler, e) for e in ("sales", "alerts")}
    shop.deploy(both := partial(declare, names=[*databases]))
    shop.start()
    databases["alerts"].is_available = False
    shop.pay()
    shop.stop()
    databases["alerts"].is_available = True
    shop.deploy(one := partial(declare, names=["sales"]))
    assert plan(shop, code=1)["method"] == "drain_first"
    assert be_refused(shop) == ["records_left_behind:shop-alerts-outbox"]
    shop.deploy(both)
    shop.stop(shop.start())
    shop.deploy(one)
    plan(shop)
    assert shop.start().process is not None


def a_reset_that_keeps_tables_hides_no_change(shop):
    shop.work()
    shop.run("reset MODULE:APP --keep-tables --to kept --execute")
    shop.deploy(grouped)
    assert be_refused(shop)
    shop.run("reset MODULE:APP --execute")
    assert shop.start().process is not None


def a_restore_with_the_new_code_hides_no_change(shop):
    shop.work()
    shop.run(f"savepoint create MODULE:APP {(location := shop.simulation.directory / 'saved')}")
    shop.deploy(grouped)
    shop.run(f"savepoint restore MODULE:APP {location} --execute")
    assert be_refused(shop)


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
    assert list_kinds(plan(shop, code=1)) == ["topic_added", "partitioning_changed"]
    shop.deploy(partial(balances, inputs=("deposits",)))
    assert list_kinds(plan(shop)) == ["topic_added", "input_removed"]


def a_key_that_was_described_under_another_python_is_no_change(shop):
    """Python 3.12 and 3.13 hide a returned constant from the description."""

    def declare(app, key):
        balance = app.Table("balance", default=int)

        @app.agent(topic(app, "payments"), name="payments")
        async def book(stream):
            async for cents in stream.group_by(key, name="size"):
                balance[key(cents)] += 1

    def by_size(cents):
        if cents.real:
            return str(cents)
        return "unknown"

    def store(manifest):
        usage = manifest.program.tables["balance"]
        assert usage.keys == {"payments": "real, unknown"}
        usage = replace(usage, keys={"payments": "real"}, fed_with=None, returned=())
        return real(replace(manifest, program=replace(manifest.program, tables={"balance": usage})))

    real = blocking_transaction_calls.build_manifest_record
    shop._patch.setattr(blocking_transaction_calls, "build_manifest_record", store)
    shop.deploy(partial(declare, key=by_size))
    shop.pay()
    shop.stop(shop.start())
    assert list_kinds(plan(shop)) == []
    shop.deploy(partial(declare, key=lambda cents: str(cents.real + cents.imag) or "unknown"))
    assert list_kinds(plan(shop, code=1)) == ["partitioning_changed"]


def deduplicated(app):
    balance = app.Table("balance", default=int)
    totals = topic(app, "totals")

    @app.agent(topic(app, "payments"), name="payments")
    async def book(stream):
        async for card, cents in stream.deduplicate(identify, within=600).items():
            balance[card] += cents
            await totals.send(key=card, value=balance[card])


def identify(cents):
    return f"{get_record_key(cents)} {cents}"


def stored_ids_are_no_change(shop):
    """A worker that holds ids describes its program again when it takes further partitions."""
    shop.deploy(deduplicated, group_protocol="consumer")
    shop.start()
    second = shop.start(shop.add_machine())
    shop.expect_exact()
    shop.stop(second)
    shop.expect_exact()
    shop.start(second)
    shop.expect_exact()
    assert second.process is not None, second.exits


def the_topics_of_a_deduplication_are_added_and_removed(shop):
    shop.work()
    shop.deploy(deduplicated)
    assert list_kinds(plan(shop)) == ["topic_added"] * 2
    shop.work()
    shop.deploy(balances, ignore_diagnostics=["state_abandoned"])
    assert list_kinds(plan(shop)) == ["internal_topic_removed"] * 2


def a_stored_program_may_lack_the_topics_of_a_deduplication(shop):
    def store(manifest):
        topics = {"payments": manifest.program.topics["payments"]}
        return real(replace(manifest, program=replace(manifest.program, topics=topics)))

    real = blocking_transaction_calls.build_manifest_record
    shop._patch.setattr(blocking_transaction_calls, "build_manifest_record", store)
    shop.deploy(deduplicated)
    shop.start()
    assert plan(shop)["changes"] == []
    shop.deploy(balances, ignore_diagnostics=["state_abandoned"])
    assert list_kinds(plan(shop, code=1)) == ["internal_topic_removed"] * 2


def hourly(app, **time):
    hours = app.Table("hours", default=int).tumbling(3600, grace=60)

    @app.agent(app.topic("payments", key_type=str, value_serializer="json", **time), name="hours")
    async def book(stream):
        async for card, cents in stream.items():
            hours[card] += cents


def another_event_time_is_refused_until_it_is_accepted(shop):
    def declare(app, **time):
        balances(app)
        hourly(app, **time)

    shop.deploy(declare)
    shop.work()
    shop.run(f"savepoint create MODULE:APP {(location := shop.simulation.directory / 'saved')}")
    shop.deploy(retimed := partial(declare, time=abs, time_unit="s"))
    assert list_kinds(plan(shop, code=1)) == ["event_time_changed"]
    [entry] = be_refused(shop)
    restore = f"savepoint restore MODULE:APP {location} --execute"
    assert entry in shop.run(restore, 4)
    shop.deploy(retimed, ignore_diagnostics=[entry])
    shop.run(restore)
    shop.work()


def new_windows_do_not_inherit_a_watermark_in_another_time(shop):
    def declare(app, **time):
        app.Table("minutes", default=int).tumbling(60, grace=1)
        balances(app)
        if time:
            hourly(app, **time)

    shop.deploy(declare)
    shop.work()
    shop.deploy(partial(declare, time=abs, time_unit="s"))
    assert list_kinds(plan(shop, code=1)) == ["event_time_changed"]
    assert be_refused(shop)


def recently(app, *, is_declared):
    """Use ``relative_to_now()`` in the declaration, or else only in the agent."""
    recent = app.Table("recent", default=int).tumbling(60, expires=600)
    recent = recent.relative_to_now() if is_declared else recent

    @app.agent(topic(app, "payments"), name="recent")
    async def book(stream):
        async for card, cents in stream.items():
            recent[card] += cents
            recent.relative_to_now()[card].value()


def added_windows_with_their_own_time_start_empty(shop):
    shop.deploy(lambda app: (balances(app), hourly(app)))
    shop.work()
    shop.deploy(lambda app: (balances(app), hourly(app), recently(app, is_declared=True)))
    assert list_kinds(plan(shop)) == []
    shop.work()


def a_read_relative_to_another_time_is_no_change(shop):
    shop.deploy(lambda app: (balances(app), recently(app, is_declared=False)))
    first = shop.start()
    shop.expect_exact()
    shop.stop(shop.start(shop.add_machine()))
    shop.expect_exact()
    shop.stop(first)
    assert plan(shop)["changes"] == []
    shop.work()


def a_selection_depends_only_on_the_attributes_that_it_uses(shop):
    @dataclasses.dataclass
    class Service:
        host: str
        tenant: str

        @property
        def prefix(self):
            return self.tenant.encode()

        def select(self, key, _headers):
            return key.startswith(self.prefix)

    def deploy(service):
        shop.deploy(lambda app: (balances(app), hourly(app, select=service.select)))

    deploy(Service("pod-1", "card"))
    shop.work()
    deploy(Service("pod-2", "card"))
    assert plan(shop)["changes"] == []
    deploy(Service("pod-2", "card1"))
    assert list_kinds(plan(shop, code=1)) == ["selection_changed"]


def new_windows_on_a_pattern_do_not_inherit_another_time(shop):
    def declare(app, **time):
        app.Table("minutes", default=int).tumbling(60, grace=1)
        hours = app.Table("hours", default=int).tumbling(3600, grace=60) if time else None

        @app.agent(app.topic(pattern="pay.*", key_type=str, **time), name="hours")
        async def book(stream):
            async for card, cents in stream.items():
                if hours is not None:
                    hours[card] += cents

    shop.deploy(declare)
    shop.start()
    shop.pay()
    shop.stop()
    assert plan(shop)["changes"] == []
    shop.deploy(partial(declare, time=abs, time_unit="s"))
    assert list_kinds(plan(shop, code=1)) == ["event_time_changed"]
    assert be_refused(shop)


def a_repartitioned_pattern_keeps_its_selection(shop):
    def declare(app, **select):
        spent = app.Table("spent", default=int, partitions=2)

        @app.agent(app.topic(pattern="tenant-.*", key_type=str, **select), name="spent")
        async def book(stream):
            async for card, cents in stream.items():
                spent[card] += cents

    shop.kafka.create_topic("tenant-a", 3)
    shop.deploy(declare)
    shop.start()
    shop.pay("tenant-a")
    shop.wait(lambda: shop.read("shop-spent-changelog"))
    shop.stop()
    assert plan(shop)["changes"] == []
    shop.deploy(partial(declare, select=lambda key, _: key == b"card0"))
    assert list_kinds(plan(shop, code=1)) == ["selection_changed"]
    assert be_refused(shop)


def a_pattern_hides_no_internal_topic(shop):
    def declare(app, name):
        grouped(app, name)

        @app.agent(app.topic(pattern="shop-.*"), name="audit")
        async def audit(stream):
            async for _ in stream:
                pass

    shop.deploy(partial(declare, name="amount"))
    shop.start()
    shop.pay()
    assert plan(shop)["changes"] == []
    shop.deploy(partial(declare, name="cents"))
    assert list_kinds(plan(shop, code=1)) == ["internal_topic_removed", "topic_added"]
    assert be_refused(shop, shop.add_machine())


def joined(app, right="deposits", names=("payments", "deposits", "refunds"), **options):
    tables = [app.Table(each, default=int) for each in names]
    for name, table in zip(("payments", "deposits", "refunds"), tables, strict=True):
        _add_up(app, name, table)

    @app.agent(tables[0].join(tables[names.index(right)], name="both", **options), name="pairs")
    async def read(stream):
        async for _ in stream:
            pass


def _add_up(app, name, table):
    @app.agent(topic(app, name), name=name)
    async def book(stream):
        async for card, cents in stream.items():
            table[card] += cents


def a_join_keeps_its_partners(shop):
    shop.kafka.create_topic("refunds", 2)
    shop.deploy(joined)
    shop.start()
    shop.pay()
    shop.pay("deposits")
    shop.stop()
    shop.deploy(partial(joined, right="refunds"))
    assert list_kinds(plan(shop, code=1)) == ["join_partner_changed"]
    assert be_refused(shop)
    shop.deploy(partial(joined, right="paid_in", names=("payments", "paid_in", "refunds")))
    assert list_kinds(plan(shop, code=1)) == ["table_renamed"]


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


def a_rename_that_only_a_read_reveals_stops_every_run(shop):
    def declare(app, *fields, is_declared=True):
        account = msgspec.defstruct("Account", [(each, int, 0) for each in (*fields, "fees")])
        default = account if is_declared else lambda: {fields[0]: 0, "fees": 0}
        accounts = app.Table(
            "accounts", default=default, value_type=account if is_declared else None
        )
        totals = topic(app, "totals")

        @app.agent(topic(app, "payments"), name="payments")
        async def book(stream):
            async for card, cents in stream.items():
                values = msgspec.to_builtins(accounts[card])
                values[fields[0]] += cents
                accounts[card] = account(**values) if is_declared else values
                await totals.send(key=card, value=sum(values.values()))

    shop.deploy(lambda app: declare(app, "cents", is_declared=False))
    shop.work()
    shop.deploy(lambda app: declare(app, "total"))
    shop.simulation.is_expected_exit = lambda ended: ended.code == 2
    shop.pay()
    for is_restored in (False, False, True):
        if is_restored:
            shop.sleep(12)
            shop.run(f"savepoint create MODULE:APP {shop.simulation.directory}/saved")
            shop.run(f"savepoint restore MODULE:APP {shop.simulation.directory}/saved --execute")
        worker = shop.start()
        assert worker.process is None, shop.read("totals")[-1]
        assert "the stored values have cents" in str(worker.exits[-1].error)
    shop.deploy(lambda app: declare(app, "total", "cents"))
    shop.start()
    shop.wait(lambda: len(shop.read("totals")) == 24)
    shop.expect_exact()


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
        the_check_fails_if_a_worker_would_be_refused,
        every_start_is_refused_until_the_loss_is_accepted,
        a_refusal_has_the_plan_of_the_check,
        a_new_input_is_judged_by_the_count_that_it_will_get,
        an_entry_accepts_no_later_change,
        an_added_input_is_refused_only_beside_old_workers,
        an_old_worker_restarts_in_a_rollout_but_a_rollback_is_refused,
        a_removed_table_does_not_resume_with_stale_entries,
        the_claim_of_an_old_worker_hides_no_table,
        an_old_worker_restarts_while_a_table_is_removed,
        one_of_two_outbox_sinks_has_rows,
        a_reset_that_keeps_tables_hides_no_change,
        a_restore_with_the_new_code_hides_no_change,
        a_manifest_of_an_earlier_release_still_gives_a_plan,
        a_key_that_was_described_under_another_python_is_no_change,
        stored_ids_are_no_change,
        the_topics_of_a_deduplication_are_added_and_removed,
        a_stored_program_may_lack_the_topics_of_a_deduplication,
        another_event_time_is_refused_until_it_is_accepted,
        new_windows_do_not_inherit_a_watermark_in_another_time,
        added_windows_with_their_own_time_start_empty,
        a_read_relative_to_another_time_is_no_change,
        a_selection_depends_only_on_the_attributes_that_it_uses,
        new_windows_on_a_pattern_do_not_inherit_another_time,
        a_repartitioned_pattern_keeps_its_selection,
        a_pattern_hides_no_internal_topic,
        a_join_keeps_its_partners,
        a_declared_upgrade_is_told_what_to_rebuild,
        a_subclass_that_is_imported_later_is_no_change,
        a_rename_that_only_a_read_reveals_stops_every_run,
        a_drain_ends_with_the_last_record,
        a_grown_input_gets_only_the_advice_to_rescale,
    )
}


def play(name: str, scenarios=SCENARIOS) -> str:
    """Run the scenario with this name, and describe its failure; "" if it passes."""
    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(0, directory)
        try:
            simulation.run(lambda: scenarios[name](Shop(simulation, patch)))
        except AssertionError:
            return traceback.format_exc(-4)
        return " ".join(map(str, simulation.problems))
