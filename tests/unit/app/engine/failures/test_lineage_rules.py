"""Which agents get a replayed record in a later version, and which dead letters are obsolete."""

from __future__ import annotations

import orjson
import pytest
from msgspec import structs

import onceflow
from onceflow.decisions.upgrade.cutover import UpgradeRole, UpgradeStage
from onceflow.engine.context.upgrade_role_enforcement import UpgradeState
from onceflow.engine.failures.dead_letters import (
    NOBODY,
    READERS,
    add_readers_header,
    resolve_recipients,
)
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.cross_version_dead_letters import (
    ObsoleteDeadLetters,
    VersionLineage,
    build_dead_letter_records,
    build_obsolete_dead_letter_records,
    build_standby_reset_record,
    get_shadow_replay_id,
    iter_retired_dead_letters,
)
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.engine.metadata.values import AppVersionInfo, DeadLetterLocation, Fingerprint
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.upgrade.dead_letter_reader import read_version_history
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun
from onceflow.testing import TopologyDriver

ORDERS = Partition("orders", 0)


def replayed(agent, version):
    headers = add_readers_header(
        "v3", "orders", [(READERS, orjson.dumps(["orders", agent]))], version
    )
    return RecordRun(ORDERS, [0], [None], [None], [0], [headers], 0, 0)


def failure(offset, queue_id="id"):
    return DeadLetterLocation("v1", queue_id, (0, offset), ORDERS, offset, ("book",))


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
    lineage = VersionLineage()
    lineage.set_identity("v3", ["book", "enter", "mail"], {})
    lineage.add_former_versions({"v1": {"book": "enter", "mail": "mail", "removed": "removed"}})
    assert resolve_recipients(replayed(agent, version), 0, subscribers, lineage) == wanted


def test_a_repair_is_processed_only_in_shadow_mode_and_until_a_reset():
    succession, repair = UpgradeState(()), get_shadow_replay_id("v2", NO_METADATA)
    succession.lineage.set_identity("v2", [], NO_METADATA)
    succession.lineage.add_former_versions({"v1": {}})
    assert "v1" in succession.predecessor_app_ids
    assert repair not in succession.predecessor_app_ids
    succession.latest_role = UpgradeRole(UpgradeStage.SHADOW, "v1")
    succession.adopt_latest_role()
    assert repair in succession.predecessor_app_ids
    succession.lineage.set_identity(
        "v2", [], NO_METADATA.with_records([build_standby_reset_record(NO_METADATA)])
    )
    assert repair not in succession.predecessor_app_ids


async def test_a_lineage_without_records_of_its_own_follows_the_predecessors():
    begun = {
        "v3": AppVersionInfo("v2", renamed={"c": "b"}),
        "v2": AppVersionInfo("v1", renamed={"b": "a"}),
        "v1": AppVersionInfo(),
    }

    async def read(version):
        return NO_METADATA.with_records([kinds.VERSION_INFO.encode(None, begun[version])])

    found = await read_version_history(read, "v3", await read("v3"), {})
    assert [*found] == ["v3", "v2", "v1"]
    assert found["v1"].agents["a"] == "c"


def test_only_the_listed_dead_letters_of_one_queue_are_obsolete():
    failures = [failure(offset) for offset in (0, 2, 3, 5, 8, 9)]
    chosen = {failures[1], failures[2], failures[5]}
    notes = NO_METADATA.with_records(build_obsolete_dead_letter_records(failures, chosen))
    assert len(notes) == 2
    obsolete = ObsoleteDeadLetters(notes)
    assert {each for each in failures if each in obsolete} == chosen
    assert failure(2, "recreated") not in obsolete


def test_dead_letters_of_a_retired_version_are_listed_in_size_limited_metadata_records():
    failures = [failure(offset) for offset in range(2_500)]
    notes = NO_METADATA.with_records(build_dead_letter_records("v1", failures))
    assert len(notes) == 3
    assert [*iter_retired_dead_letters(notes)] == failures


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
                get_runtime(app).context.upgrade.left_out[ORDERS] = {0: {("book", None)}}
            raise ValueError(len(seen))

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", 1)
        await driver.settle()
        assert (len(seen), driver.outputs("shop-dead-letter")) == (attempts, [])


def test_a_retired_dead_letter_keeps_its_fingerprint():
    plain = DeadLetterLocation("v1", "queue", (0, 0), ORDERS, 0, ("book",))
    failures = [plain, structs.replace(plain, original=Fingerprint(5, "ab"))]
    records = [*build_dead_letter_records("v1", failures)]
    assert b"false,0]," in records[0][1]
    assert b"false,0,[5," in records[0][1]
    assert [*iter_retired_dead_letters(NO_METADATA.with_records(records))] == failures
