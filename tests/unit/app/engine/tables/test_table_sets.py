"""Set tables: set semantics, Faust's changelog of operations, epochs."""

from __future__ import annotations

import pytest

from harness.driver.table_driver import TableDriver, make_app
from onceflow.errors import ClosedWindowError, ConfigError, DeserializationError, OutsideRecord
from onceflow.state.set_table_codec import build_set_key_prefix, set_operations_to_rows
from onceflow.state.task_store import TableChanges


@pytest.fixture
def app():
    return make_app()


async def test_members_are_added_and_discarded_within_the_epoch(app, tmp_path):
    tags = app.SetTable("tags")
    driver = TableDriver(app, tmp_path).open()
    with driver.record():
        tags["a"].add("x")
        tags["a"].update(["y", "z"])
        tags["a"].discard("y")
        tags["b"].add(1)
        assert tags["a"] == {"x", "z"}
        assert "x" in tags["a"]
        assert "y" not in tags["a"]
        assert len(tags["a"]) == 2
        assert sorted(tags.keys()) == ["a", "b"]
        assert "c" not in tags
        assert tags["c"] == set()
        assert f"{tags['b']}" == "{1}"
    produced = await driver.commit()
    assert sorted(produced[("tags", 0)]) == [
        (b'[1,"a"]', b'"x"'),
        (b'[1,"a"]', b'"z"'),
        (b'[1,"b"]', b"1"),
        (b'[2,"a"]', b'"y"'),
    ]
    assert tags["a"] == {"x", "z"}


async def test_an_abort_undoes_operations(app, tmp_path):
    tags = app.SetTable("tags")
    driver = TableDriver(app, tmp_path).open()
    with driver.record():
        tags["a"].add("x")
    await driver.commit()
    with driver.record():
        tags["a"].add("y")
        tags["a"].discard("x")
    driver.abort()
    with driver.record():
        assert tags["a"] == {"x"}


class Watched(list):
    """Counts what is read of a list."""

    read = 0

    def __iter__(self):
        for each in super().__iter__():
            self.read += 1
            yield each

    def __getitem__(self, at):
        found = super().__getitem__(at)
        self.read += len(found) if isinstance(at, slice) else 1
        return found


async def test_a_set_is_read_without_the_changes_of_others(app, tmp_path):
    tags = app.SetTable("tags")
    driver = TableDriver(app, tmp_path).open()
    part = tags.parts[0]
    part.dirty = Watched()
    with driver.record():
        for number in range(300):
            assert number not in tags
            tags[number].add("x")
            assert tags[number] == {"x"}
    assert part.dirty.read <= 600


async def test_the_set_algebra_is_that_of_sets(app, tmp_path):
    tags = app.SetTable("tags")
    driver = TableDriver(app, tmp_path).open()
    model = {"a", "b", "c"}
    with driver.record():
        stored = tags["k"]
        stored.update(model)
        stored.intersection_update({"a", "b", "x"})
        model.intersection_update({"a", "b", "x"})
        assert stored == model
        stored.symmetric_difference_update({"b", "z"})
        model.symmetric_difference_update({"b", "z"})
        assert stored == model
        stored |= {"q"}
        stored -= {"a"}
        assert stored == {"z", "q"}
        assert stored | {"r"} == {"z", "q", "r"}
        assert stored.union({"r"}) == {"z", "q", "r"}
        assert stored.issubset({"z", "q", "r"})
        assert stored.pop() in {"z", "q"}
        stored.clear()
        assert not stored


async def test_sets_are_restored_from_the_log_of_operations(app, tmp_path):
    tags = app.SetTable("tags")
    driver = TableDriver(app, tmp_path / "one").open()
    with driver.record():
        tags["a"].update(["x", "y"])
    await driver.commit()
    with driver.record():
        tags["a"].discard("x")
    await driver.commit()
    driver.close()
    driver.directory = tmp_path / "two"
    driver.changelogs[("tags", 0)].append((b'[15,"a"]', b'[["u","v"],["y"]]'))
    driver.open()
    with driver.record():
        assert tags["a"] == {"u", "v"}


async def test_sets_in_windows_expire_with_operations_in_the_changelog(app, tmp_path):
    seen = app.SetTable("seen").tumbling(10, expires=10)
    driver = TableDriver(app, tmp_path).open()
    with driver.record(timestamp=5):
        seen["a"].add("x")
        assert seen["a"].current() == {"x"}
    await driver.commit()
    with driver.record(timestamp=55):
        seen["a"].add("y")
        assert seen["a"].current() == {"y"}
    produced = await driver.commit()
    assert produced[("seen", 0)] == [
        (b'[1,["a",[50.0,59.9]]]', b'"y"'),
        (b'[2,["a",[0.0,9.9]]]', b'"x"'),
    ]
    with driver.record(timestamp=5), pytest.raises(ClosedWindowError):
        seen["a"].current()


async def test_writing_a_set_outside_of_a_record_is_rejected(app, tmp_path):
    tags = app.SetTable("tags")
    TableDriver(app, tmp_path).open()
    with pytest.raises(OutsideRecord):
        tags["a"].add("x")


async def test_a_set_without_members_is_the_default_of_get(app, tmp_path):
    tags = app.SetTable("tags")
    driver = TableDriver(app, tmp_path).open()
    with driver.record():
        assert tags.get("a", "none") == "none"
        tags["a"].add("x")
        assert tags.get("a") == {"x"}


async def test_setting_and_deleting_whole_sets_is_rejected(app, tmp_path):
    tags = app.SetTable("tags")
    driver = TableDriver(app, tmp_path).open()
    with driver.record(), pytest.raises(NotImplementedError, match="add"):
        tags["a"] = {"x"}
    with driver.record(), pytest.raises(NotImplementedError, match="add"):
        del tags["a"]


def test_a_changelog_of_operations_is_never_compacted_or_truncated(app):
    topic = app.SetTable("tags").changelog_topic
    assert not topic.compacting
    assert topic.config["retention.ms"] == "-1"


def test_serializers_that_are_not_json_are_rejected(app):
    with pytest.raises(ConfigError, match="JSON"):
        app.SetTable("tags", value_type=bytes)


def test_a_record_that_is_no_operation_is_an_error():
    with pytest.raises(DeserializationError, match="not a set operation"):
        set_operations_to_rows([b'"plain"'], [b"1"], windowed=False)
    with pytest.raises(DeserializationError, match="not a set operation"):
        set_operations_to_rows([b'[1,"k"]'], [None], windowed=False)


async def test_a_global_set_is_the_union_over_partitions(app, tmp_path):
    tags = app.SetGlobalTable("tags")
    driver = TableDriver(app, tmp_path).open()
    with driver.record(0):
        tags["a"].add("x")
    with driver.record(1):
        tags["a"].add("y")
        assert tags["a"] == {"x", "y"}
    await driver.commit()
    assert tags["a"] == {"x", "y"}
    assert "x" in tags["a"]


async def test_the_set_manager_is_an_agent_of_its_topic(app):
    tags = app.SetTable("tags", start_manager=True)
    assert tags.manager.enabled
    assert tags.manager_topic_name == "tags-setmanager"


@pytest.mark.parametrize("kind", ["SetTable", "SetGlobalTable"])
async def test_a_key_index_of_a_set_table_is_refused(app, kind):
    with pytest.raises(ConfigError, match="Set table tags: key_index=True is not supported"):
        getattr(app, kind)("tags").tumbling(10, expires=60, key_index=True)


async def test_members_and_keys_of_bytes_are_restored_from_logs_of_both_forms(app, tmp_path):
    """Earlier versions wrote bytes bare, as in [1,ann], which is no JSON."""
    seen, windowed = app.SetTable("seen"), app.SetTable("windowed").tumbling(10)
    driver = TableDriver(app, tmp_path / "first")
    driver.changelogs[("seen", 0)] = [(b"[1,ann]", b"old"), (b"[1,ann]", b"gone")]
    driver.changelogs[("windowed", 0)] = [(b"[1,[ann,[0.0,9.9]]]", b"old")]
    driver.open()
    with driver.record():
        assert seen[b"ann"] == {b"old", b"gone"}
        seen[b"ann"].discard(b"gone")
        seen[b"ann"].update([b"new", 10**20, (1, 2)])
        windowed[b"ann"].add(b"new")
    produced = await driver.commit()
    assert (b"[1,\"b'ann'\"]", b"\"b'new'\"") in produced[("seen", 0)]
    driver.close()
    driver.directory = tmp_path / "second"
    driver.open()
    with driver.record():
        assert seen[b"ann"] == {b"old", b"new", 10**20, (1, 2)}
        assert list(seen) == [b"ann"]
        assert windowed.table[(b"ann", (0.0, 9.9))] == {b"old", b"new"}


async def test_rows_of_bytes_that_an_earlier_version_stored_are_found(app, tmp_path):
    seen = app.SetTable("seen")
    driver = TableDriver(app, tmp_path).open()
    row = build_set_key_prefix(b"ann") + b"old"
    driver.stores[0].apply({"seen": TableChanges([(row, b"")], (), 1)}, now_ms=1_000)
    with driver.record():
        assert seen[b"ann"] == {b"old"}
        assert b"old" in seen[b"ann"]
        seen[b"ann"].add(b"old")
        seen[b"ann"].add(b"new")
        assert seen[b"ann"] == {b"old", b"new"}
        seen[b"ann"].discard(b"old")
        assert seen[b"ann"] == {b"new"}
    produced = await driver.commit()
    assert (b"[2,\"b'ann'\"]", b"\"b'old'\"") in produced[("seen", 0)]
