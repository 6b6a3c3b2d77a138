"""Which agents get a replayed record in a later version, and which dead letters are obsolete."""

from __future__ import annotations

import orjson
import pytest

import onceflow
from onceflow.decisions.upgrade.cutover import Role, Stage
from onceflow.engine.clients.upgrade_lineage import (
    Failure,
    Lineage,
    ObsoleteLetters,
    failure_notes,
    failures_in,
    obsolete_notes,
    repair_id_in,
    standby_reset_note,
)
from onceflow.engine.clients.upgrade_role import Begun, Succession, begun_note
from onceflow.engine.failures.dead_letters import NOBODY, READERS, addressed, recipients
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.engine.runtime.upgrade_dead_letters import lineage_of
from onceflow.ids import Partition
from onceflow.kafka.records import Run
from onceflow.testing import TopologyDriver

ORDERS = Partition("orders", 0)


def replayed(agent, version):
    headers = addressed("v3", "orders", [(READERS, orjson.dumps(["orders", agent]))], version)
    return Run(ORDERS, [0], [None], [None], [0], [headers], 0, 0)


def failure(offset, queue_id="id"):
    return Failure("v1", queue_id, (0, offset), ORDERS, offset, ("book",))


@pytest.mark.parametrize(
    ("agent", "version", "subscribers", "wanted"),
    [
        ("book", "v1", ["book", "enter", "mail"], {"enter"}),
        ("book", "v3", ["book", "enter", "mail"], {"book"}),
        ("removed", "v1", ["book", "enter", "mail"], {"book"}),
        ("removed", "v1", ["enter", "mail"], NOBODY),
        ("removed", "v3", ["enter", "mail"], set()),
    ],
)
def test_a_replayed_record_goes_only_to_agents_that_have_not_had_it(
    agent, version, subscribers, wanted
):
    lineage = Lineage()
    lineage.identify("v3", ["book", "enter", "mail"], {})
    lineage.learn({"v1": {"book": "enter", "mail": "mail", "removed": "removed"}})
    assert recipients(replayed(agent, version), 0, subscribers, lineage) == wanted


def test_a_repair_is_processed_only_in_shadow_mode_and_until_a_reset():
    succession, repair = Succession(()), repair_id_in("v2", {})
    succession.lineage.identify("v2", [], {})
    succession.lineage.learn({"v1": {}})
    assert "v1" in succession.predecessors
    assert repair not in succession.predecessors
    succession.role = Role(Stage.FOLLOWS, "v1")
    assert repair in succession.predecessors
    succession.lineage.identify("v2", [], dict([standby_reset_note({})]))
    assert repair not in succession.predecessors


async def test_a_lineage_without_records_of_its_own_follows_the_predecessors():
    begun = {
        "v3": Begun("v2", renamed={"c": "b"}),
        "v2": Begun("v1", renamed={"b": "a"}),
        "v1": Begun(),
    }

    async def read(version):
        return dict([begun_note(begun[version])])

    found = await lineage_of(read, "v3", await read("v3"), {})
    assert [*found] == ["v3", "v2", "v1"]
    assert found["v1"].agents["a"] == "c"


def test_only_the_listed_dead_letters_of_one_queue_are_obsolete():
    failures = [failure(offset) for offset in (0, 2, 3, 5, 8, 9)]
    chosen = {failures[1], failures[2], failures[5]}
    notes = dict(obsolete_notes(failures, chosen))
    assert len(notes) == 2
    obsolete = ObsoleteLetters(notes)
    assert {each for each in failures if each in obsolete} == chosen
    assert failure(2, "recreated") not in obsolete


def test_the_dead_letters_of_a_retired_version_are_kept_in_notes_of_limited_size():
    failures = [failure(offset) for offset in range(2_500)]
    notes = dict(failure_notes("v1", failures))
    assert len(notes) == 3
    assert [*failures_in(notes)] == failures


@pytest.mark.parametrize(("on_error", "attempts"), [("retry", 3), ("dead_letter", 1)])
async def test_a_record_that_the_other_version_dead_lettered_is_not_dead_lettered_again(
    tmp_path, on_error, attempts
):
    """The version becomes a standby between the record's last attempt and its dead letter."""
    app, seen = onceflow.App("shop", topic_partitions=1, retries_max=2, retry_backoff_ms=1), []
    out = app.topic("out")

    @app.agent(app.topic("orders", value_type=int), name="book", on_error=on_error)
    async def book(stream):
        async for number in stream:
            seen.append(number)
            await out.send(value=number)
            if len(seen) == attempts:
                runtime_of(app).context.succession.left_out[ORDERS] = {0: {"book"}}
            raise ValueError(len(seen))

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", 1)
        await driver.settle()
        assert (len(seen), driver.outputs("shop-dead-letter")) == (attempts, [])
