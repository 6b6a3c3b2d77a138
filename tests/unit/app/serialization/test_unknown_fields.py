"""Old code keeps the fields that new code has stored, also in the objects that it replaces."""

import dataclasses
import inspect
import re
from copy import deepcopy
from decimal import Decimal
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from faust.exceptions import ValueDecodeError

from harness.driver.intents import CHOSEN_PARTITIONS
from harness.driver.table_driver import TableDriver, make_app
from onceflow.engine.stores.table_partition import create_rollback_point
from onceflow.errors import ConfigError
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from simulation.redeployments import LIBRARIES, define


@pytest.fixture
def roll_back(tmp_path, monkeypatch):
    """Return a function that runs the new, the old and the new code on one changelog."""
    changelogs = {}
    runs = iter(range(3))

    async def run(library, fields, declare, action, options):
        # Each version has its own process, which knows only its own class.
        monkeypatch.setattr("onceflow.serialization.tables.stored_class_names._classes_by_name", {})
        app = make_app(**options)
        cls = define(library, name="", cents=0, **fields)
        table = declare(app, cls)
        driver = TableDriver(app, tmp_path / str(next(runs)))
        driver.changelogs = changelogs
        driver.open(0)
        try:
            with driver.record(timestamp=10):
                result = action(SimpleNamespace(table=table, cls=cls, driver=driver))
                if inspect.isawaitable(result):
                    result = await result
            await driver.commit()
        finally:
            driver.close()
        return result

    async def roll_back(declare, create, change, read, *, library="dataclass", added=(), **options):
        new = dict(added) or {"points": Decimal(0)}
        await run(library, new, declare, lambda it: it.table.__setitem__("k", create(it.cls)), {})
        await run(library, {}, declare, change, options)
        return await run(library, new, declare, lambda it: read(it.table["k"]), {})

    return roll_back


def plain(app, cls):
    return app.Table("t", value_type=cls)


def listed(app, cls):
    return app.Table("t", value_type=list[cls])


def create_one(cls):
    return cls(name="ann", cents=1, points=Decimal(7))


def create_three(cls):
    return [cls(name=name, cents=at, points=Decimal(at)) for at, name in enumerate("abc", 1)]


def read_one(value):
    return value.cents, value.points


def read_points(values):
    return [(each.name, each.points) for each in values]


def add_cent(it):
    it.table["k"] = it.cls(name="ann", cents=it.table["k"].cents + 1)


def add_cent_twice(it):
    cents = it.table["k"].cents
    for more in (5, 1):
        it.table["k"] = it.cls(name="ann", cents=cents + more)


async def add_cent_across_a_commit(it):
    cents = it.table["k"].cents
    await it.driver.commit()
    it.table["k"] = it.cls(name="ann", cents=cents + 1)


@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("change", [add_cent, add_cent_twice, add_cent_across_a_commit])
async def test_a_new_object_inherits_the_fields_of_its_entry(roll_back, library, change):
    assert await roll_back(plain, create_one, change, read_one, library=library) == (2, 7)


@pytest.mark.parametrize(
    ("library", "declare"),
    [
        ("faust", lambda app, _: app.Table("t")),
        ("dataclass", lambda app, cls: app.Table("t", value_type=cls, ttl=10**10)),
    ],
)
async def test_tables_without_a_type_or_with_a_ttl_keep_them(roll_back, library, declare):
    assert await roll_back(declare, create_one, add_cent, read_one, library=library) == (2, 7)


async def test_an_assigned_dict_inherits_them(roll_back):
    def change(it):
        it.table["k"] = dataclasses.asdict(it.table["k"]) | {"cents": 2}

    assert await roll_back(plain, create_one, change, read_one) == (2, 7)


@pytest.mark.parametrize("library", ["dataclass", "faust"])
@pytest.mark.parametrize("kind", ["tumbling", "hopping", "sessions"])
@pytest.mark.parametrize("is_read", [True, False])
async def test_windows_keep_them(roll_back, library, kind, is_read):
    def declare(app, cls):
        table = app.Table("t", value_type=cls, default=cls)
        if kind == "sessions":
            return table.session(60, grace=5, merge=lambda first, _: first)
        return table.hopping(60, 30, grace=5) if kind == "hopping" else table.tumbling(60, grace=5)

    def change(it):
        it.table["k"].apply(lambda old, more: it.cls(name="ann", cents=old.cents + more), 1)

    found = await roll_back(
        declare,
        create_one,
        change if is_read else overwrite,
        lambda each: read_one(each.current()),
        library=library,
    )
    assert found == (2, 7)


@pytest.mark.parametrize("library", ["dataclass", "faust"])
async def test_a_sliding_window_keeps_those_of_its_other_values(roll_back, library):
    def declare(app, cls):
        table = app.Table("t", value_type=cls, default=cls)
        return table.sliding(60, grace=5, merge=lambda *both: max(both, key=lambda e: e.cents))

    def change(it):
        with it.driver.record(timestamp=9):
            it.table["k"] = it.cls(name="bob", cents=0)

    found = await roll_back(
        declare, create_one, change, lambda each: read_one(each.current()), library=library
    )
    assert found == (1, 7)


@pytest.mark.parametrize("library", LIBRARIES)
async def test_nested_objects_inherit_by_their_place(roll_back, library):
    def change(it):
        old = it.table["k"]
        it.table["k"] = {
            "a": it.cls(name="a", cents=old["a"].cents + 1),
            "b": it.cls(name="new"),
            "moved": old["b"],
        }

    found = await roll_back(
        lambda app, cls: app.Table("t", value_type=dict[str, cls]),
        lambda cls: {each.name: each for each in create_three(cls)},
        change,
        lambda value: read_points(value.values()),
        library=library,
    )
    assert found == [("a", 1), ("new", 0), ("b", 2)]


async def test_the_faust_records_in_a_table_without_a_type_inherit_them(roll_back):
    def change(it):
        first, *others = it.table["k"]
        it.table["k"] = [first.derive(cents=9), *others]

    found = await roll_back(
        lambda app, _: app.Table("t"), create_three, change, read_points, library="faust"
    )
    assert found == [("a", 1), ("b", 2), ("c", 3)]


def raise_cents(item):
    return dataclasses.replace(item, cents=item.cents + 10)


def rename(item):
    return dataclasses.replace(item, name="new", cents=9)


def assign(edit):
    return lambda it: it.table.__setitem__("k", edit(*it.table["k"]))


@pytest.mark.parametrize(
    ("edit", "expected"),
    [
        (lambda a, b, c: [a, raise_cents(b), c], "a1 b2 c3"),
        (lambda *items: [*map(raise_cents, items)], "a1 b2 c3"),
        (lambda a, b, c: deepcopy([c, a, b]), "c3 a1 b2"),
        (lambda a, b, c: [rename(a), a, b, c], "new0 a1 b2 c3"),
        (lambda a, b, c: [raise_cents(a), b, c, rename(a)], "a1 b2 c3 new0"),
        (lambda a, _, c: [c, a], "c3 a1"),
    ],
)
async def test_list_items_inherit_from_the_items_that_they_replace(roll_back, edit, expected):
    found = await roll_back(listed, create_three, assign(edit), read_points)
    assert " ".join(f"{name}{points}" for name, points in found) == expected


@pytest.mark.parametrize(
    "edit",
    [lambda a, b, c: [b, c, raise_cents(a)], lambda a, b, c: [*map(raise_cents, (c, b, a))]],
)
async def test_items_that_cannot_be_matched_are_refused(roll_back, edit):
    with pytest.raises(ConfigError, match=r"Account has points.*field_dropped:t"):
        await roll_back(listed, create_three, assign(edit), read_points)


async def test_a_silenced_table_drops_the_fields_of_replaced_objects(roll_back):
    ignored = {"ignore_diagnostics": (*CHOSEN_PARTITIONS, "field_dropped:t")}
    change = assign(lambda a, b, c: [b, c, raise_cents(a)])
    found = await roll_back(listed, create_three, change, read_points, **ignored)
    assert found == [("b", 2), ("c", 3), ("a", 0)]


def change_in_place(it):
    a, b, c = it.table["k"]
    a.cents += 10
    it.table["k"] = [b, c, a]


def replace_one_by_one(it):
    items = it.table["k"]
    for at, item in enumerate(items):
        items[at] = raise_cents(item)
        it.table["k"] = items
    it.table["k"] = [*items[1:], items[0]]


def remove_then_add(it):
    a, b, c = it.table["k"]
    it.table["k"] = [b, c]
    it.table["k"] = [b, c, raise_cents(a)]


@pytest.mark.parametrize(
    ("advice", "follow", "points"),
    [
        ("^to keep the field, .* change the item in place", change_in_place, 1),
        ("^to keep the field, .* one list item per assignment", replace_one_by_one, 1),
        ("adding the new one in separate assignments erases the field", remove_then_add, 0),
    ],
)
async def test_the_advice_of_the_refusal_has_the_stated_effect(roll_back, advice, follow, points):
    assert re.search(advice, DiagnosticKind.FIELD_DROPPED.action)
    found = await roll_back(listed, create_three, follow, read_points)
    assert found == [("b", 2), ("c", 3), ("a", points)]


async def test_a_deleted_entry_starts_anew(roll_back):
    def change(it):
        it.table["k"] = it.cls(cents=it.table.pop("k").cents + 1)

    assert await roll_back(plain, create_one, change, read_one) == (2, 0)


def overwrite(it):
    it.table["k"] = it.cls(cents=2)


def overwrite_twice(it):
    it.table["k"] = it.cls(cents=5)
    overwrite(it)


def overwrite_by_update(it):
    it.table.update(k=it.cls(cents=2))


def overwrite_after_setdefault(it):
    it.table.setdefault("k", it.cls(cents=5))
    overwrite(it)


async def overwrite_after_the_read_of_another_record(it):
    with it.driver.record():
        assert it.table["k"].cents == 1
    await it.driver.commit()
    overwrite(it)


def overwrite_after_an_undone_write(it):
    point = create_rollback_point(it.table.parts[0])
    it.table["k"] = None
    it.table["k"] = it.cls(cents=5)
    point.roll_back()
    overwrite(it)


@pytest.mark.parametrize(
    ("library", "change"),
    [
        *((each, overwrite) for each in LIBRARIES),
        ("faust", overwrite_twice),
        ("pydantic", overwrite_by_update),
        ("dataclass", overwrite_after_setdefault),
        ("dataclass", overwrite_after_the_read_of_another_record),
        ("dataclass", overwrite_after_an_undone_write),
    ],
)
async def test_an_entry_that_is_overwritten_unread_keeps_them(roll_back, library, change):
    assert await roll_back(plain, create_one, change, read_one, library=library) == (2, 7)


@pytest.mark.parametrize(
    ("library", "declare"),
    [
        ("faust", lambda app, _: app.Table("t")),
        ("pydantic", lambda app, cls: app.Table("t", value_type=cls, ttl=10**10)),
        ("dataclass", lambda app, cls: app.GlobalTable("t", value_type=cls)),
    ],
)
async def test_other_tables_keep_them_without_a_read(roll_back, library, declare):
    assert await roll_back(declare, create_one, overwrite, read_one, library=library) == (2, 7)


@pytest.mark.parametrize("library", LIBRARIES)
async def test_a_field_without_a_type_hint_is_kept_without_a_read(roll_back, library):
    found = await roll_back(
        plain,
        lambda cls: cls(tier="gold"),
        overwrite,
        lambda value: (value.cents, value.tier),
        library=library,
        added={"tier": "basic"},
    )
    assert found == (2, "gold")


async def test_list_items_are_matched_without_a_read(roll_back):
    def change(it):
        it.table["k"] = [it.cls(name="c", cents=3), it.cls(name="b", cents=9)]

    assert await roll_back(listed, create_three, change, read_points) == [("c", 3), ("b", 2)]


async def test_an_unreadable_entry_can_be_overwritten(roll_back):
    def change(it):
        it.table.parts[0].write_row("k", b'{"__faust":{"ns":"gone.Account"}}')
        with pytest.raises(ValueDecodeError):
            it.table["k"]
        overwrite(it)

    found = await roll_back(
        lambda app, _: app.Table("t"), create_one, change, read_one, library="faust"
    )
    assert found == (2, 0)


@pytest.mark.parametrize("ttl", [{}, {"ttl": 10**10}])
async def test_an_ordinary_entry_is_decoded_for_writes_at_most_once(tmp_path, monkeypatch, ttl):
    app, cls = make_app(), define(cents=0)
    table = app.Table("t", value_type=cls, **ttl)
    driver = TableDriver(app, tmp_path).open(0)
    with driver.record(timestamp=10):
        table.update(read=cls(), unread=cls())
    await driver.commit()
    table.parts[0].evict_cache()
    codec = table.parts[0].codec.values
    check = Mock(wraps=codec.has_fields_to_inherit)
    monkeypatch.setattr(codec, "has_fields_to_inherit", check)
    for cents in range(3):
        with driver.record(timestamp=10):
            table["read"] = cls(table["read"].cents + 1)
            table["unread"] = cls(cents)
        await driver.commit()
    driver.close()
    assert check.call_count == 1
