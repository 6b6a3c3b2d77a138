"""Changes of event time, of selections, of ids and of functions, and the methods that they need."""

from __future__ import annotations

import subprocess
import sys
from operator import itemgetter

import faust
import msgspec
import pytest

import onceflow
from onceflow.decisions.deployment.input_changes import with_other_inputs
from onceflow.decisions.deployment.plan import choose_method
from onceflow.decisions.deployment.rules import Method
from onceflow.decisions.deployment.state_changes import compare_state, list_table_versions
from onceflow.decisions.deployment.topology_changes import compare_options
from onceflow.decisions.upgrade.standby_planning import (
    UpgradeVersionPair,
    match_tables_across_versions,
)
from onceflow.decisions.upgrade.table_manifest import Manifest
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.engine.runtime.deployment_review import DeploymentReview
from onceflow.engine.topology.function_description import compute_fingerprint
from onceflow.errors import ConfigError
from onceflow.operate.target_app import prepare_runtime


class Ride(faust.Record):
    at: float
    paid_at: float


def has_type(kind):
    return lambda _key, headers: headers.get("type") == kind


def has_key(key, _headers):
    return key is not None


async def ignore(_key, _value):
    pass


STATES = {
    "plain": lambda app: app.Table("t", default=int),
    "tumbling": lambda app: app.Table("t", default=int).tumbling(60, grace=1),
    "expiring": lambda app: app.Table("t", default=int).tumbling(60, expires=600),
    "endless": lambda app: app.Table("t", default=int).hopping(60, 10),
    "session": lambda app: app.Table("t", default=int).session(60, merge=max),
    "sliding": lambda app: app.Table("t", default=int).sliding(60, merge=max),
    "ttl": lambda app: app.Table("t", default=int, ttl=60),
    "timers": lambda app: app.Timers("t", on_due=ignore),
    "aggregate": lambda app: app.windowed_aggregate("t", 60),
    "wall ttl": lambda app: app.Table("t", default=int, ttl=60, ttl_clock="wall"),
    "wall timers": lambda app: app.Timers("t", on_due=ignore, clock="wall"),
    "by field": lambda app: STATES["endless"](app).relative_to_field(Ride.at),
    "by other field": lambda app: STATES["endless"](app).relative_to_field(Ride.paid_at),
    "by function": lambda app: STATES["endless"](app).relative_to(lambda e: e.value.at),
    "by stream": lambda app: STATES["endless"](app).relative_to_stream(),
    "by clock": lambda app: STATES["endless"](app).relative_to_now(),
    "indexed": lambda app: app.Table("t", default=int).hopping(60, 10, key_index=True),
}
TIMED = [*STATES][1:9]


def forward(app, source):
    target = app.topic("cleaned", key_type=str)

    @app.agent(source, name="clean")
    async def clean(stream):
        async for each in stream:
            await target.send(value=each)

    return target


ROUTES = {
    "direct": lambda _app, source: source,
    "group_by": lambda app, source: app.group_by(source, "city", name="city"),
    "deduplicate": lambda app, source: app.deduplicate(source, "id", name="ids", within=60),
    "join": lambda app, source: app.join(source, "fares", within=(0, 60), name="j"),
    "send": forward,
}


def describe(state="tumbling", route="direct", *, name="count", ignored=(), order=None, **topic):
    app = onceflow.App("shop", topic_partitions=2, ignore_diagnostics=ignored)
    names = () if "pattern" in topic else ("rides",)
    source = ROUTES[route](app, app.topic(*names, key_type=str, **topic))
    if state in ("followed", "versioned"):
        app.Table("t", history=60 if state == "versioned" else None).follow(source)
    else:
        table = STATES[state](app)

        @app.agent(source, name=name, order=order)
        async def count(stream):
            async for each in stream:
                table[each] += 1

    return store(app)


def store(app):
    described = DeploymentReview(prepare_runtime(app), NO_METADATA).new
    return msgspec.json.decode(msgspec.json.encode(described), type=Manifest)


def compare(old, new):
    tables = ({e.name: e for e in list_table_versions(each)} for each in (old, new))
    return [*compare_state(*tables), *compare_options(old.program, new.program)]


def list_refused(old, new):
    changes = [each for each in compare(old, new) if not each.rule.method.is_rolling]
    return sorted({f"{each.kind} {each.subject}" for each in changes})


AT, TIME_OF_T = {"time": "at"}, "event_time_changed t"
OTHER_TIMES = [
    {},
    {"time": "paid_at"},
    {"time": lambda ride: ride["paid_at"]},
    {"time": lambda ride: ride["at"] + 1},
    AT | {"time_unit": "s"},
    AT | {"time_zone": "Asia/Shanghai"},
]


@pytest.mark.parametrize("other", OTHER_TIMES)
def test_another_source_unit_or_zone_needs_a_rebuild(other):
    assert list_refused(describe(**AT), describe(**other)) == [TIME_OF_T]
    assert list_refused(describe(**other), describe(**AT)) == [TIME_OF_T]


@pytest.mark.parametrize("state", [*TIMED, "versioned"])
def test_all_state_that_uses_event_time_needs_it(state):
    assert list_refused(describe(state, **AT), describe(state)) == [TIME_OF_T]


@pytest.mark.parametrize("state", ["plain", "followed", "wall ttl", "wall timers", "by clock"])
def test_other_state_needs_no_rebuild_but_the_plan_shows_the_change(state):
    changes = compare(describe(state, **AT), describe(state))
    assert [each.kind for each in changes] == ["option_changed"]


@pytest.mark.parametrize(
    ("route", "others"),
    [("group_by", []), ("send", []), ("join", ["j"]), ("deduplicate", ["ids-deduplicate"])],
)
def test_event_time_is_traced_back_to_the_input(route, others):
    found = list_refused(describe(route=route, **AT), describe(route=route))
    assert found == [f"event_time_changed {name}" for name in (*others, "t")]


@pytest.mark.parametrize(("order", "expected"), [(None, [TIME_OF_T]), ("arrival", [])])
def test_a_plain_table_uses_event_time_if_its_records_are_sorted(order, expected):
    old, new = (describe("plain", "group_by", order=order, **each) for each in (AT, {}))
    assert list_refused(old, new) == expected


def test_a_pattern_has_one_event_time():
    assert list_refused(describe(pattern="rides-.*", **AT), describe(pattern="rides-.*")) == [
        TIME_OF_T
    ]


@pytest.mark.parametrize(
    "same",
    [
        {"time": Ride.at},
        {"time": itemgetter("at")},
        {"time": lambda ride: ride["at"]},
        {"time": lambda ride: ride.at},
        AT | {"time_zone": "UTC"},
        AT | {"time_zone": "Etc/UTC"},
    ],
)
def test_another_spelling_is_no_change(same):
    assert compare(describe(**AT), describe(**same)) == []


def test_another_name_of_a_zone_is_not_refused():
    old, new = (describe(**AT, time_zone=each) for each in ("Europe/Berlin", "Europe/Paris"))
    assert list_refused(old, new) == []


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ({"state": "by field"}, {"state": "by other field"}, [TIME_OF_T]),
        ({"state": "by field"}, {"state": "endless"}, [TIME_OF_T]),
        ({"state": "by clock"}, {"state": "endless"}, [TIME_OF_T]),
        ({"state": "by field"}, {"state": "by function"}, []),
        ({"state": "by stream"}, {"state": "endless"}, []),
        ({"state": "by field"}, {"state": "endless", **AT}, []),
        ({"state": "by field"}, {"state": "by field", "time": "paid_at"}, []),
        ({"state": "endless"}, {"state": "indexed"}, ["key_index_added t"]),
        ({"state": "indexed"}, {"state": "endless"}, []),
    ],
)
def test_windows_are_compared_by_the_time_that_they_use(old, new, expected):
    assert list_refused(describe(**old), describe(**new)) == expected


@pytest.mark.parametrize("route", ["direct", "group_by", "deduplicate"])
@pytest.mark.parametrize("other", [None, has_type(b"refund")])
def test_another_selection_needs_a_rebuild(route, other):
    old = describe("plain", route, select=has_type(b"order"))
    assert list_refused(old, describe("plain", route, select=other, name="renamed")) == [
        "selection_changed t"
    ]
    assert compare(old, describe("plain", route, select=has_type(b"order"))) == []


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ({"select": has_type(b"order")}, {"select": has_key}),
        ({"time": lambda ride: ride["at"] + 1}, {"time": lambda ride: 1 + ride["at"]}),
        ({"select": has_type(b"order"), **AT}, {"select": has_key, **AT}),
    ],
)
def test_an_edited_function_is_only_shown(old, new):
    assert [each.kind for each in compare(describe(**old), describe(**new))] == ["function_changed"]


def declare_types(times, *, lookup=None):
    app = onceflow.App("shop", topic_partitions=2)
    table = STATES["ttl"](app)
    for kind, time in times.items():

        @app.agent(app.topic("events", select=has_type(kind), time=time), name=kind.decode())
        async def count(stream):
            async for each in stream:
                table[each] += 1

    @app.agent(app.topic("questions", select=lookup), name="ask")
    async def ask(stream):
        async for each in stream:
            yield table[each]

    return store(app)


def test_each_event_type_has_its_own_time():
    old = declare_types({b"order": "at", b"refund": "paid_at"})
    more = declare_types({b"order": "at", b"refund": "paid_at", b"fee": "due"}, lookup=has_key)
    assert list_refused(old, more) == list_refused(more, old) == []
    assert list_refused(old, declare_types({b"order": "paid_at", b"refund": "paid_at"})) == [
        TIME_OF_T
    ]


def deduplicate_in_stream(key, scope="key"):
    app = onceflow.App("shop", topic_partitions=2)

    async def by_argument(stream):
        async for _ in stream.deduplicate(key, within=60, scope=scope):
            pass

    async def by_lambda(stream):
        async for _ in stream.deduplicate(lambda each: each["id"], within=60, scope="key"):
            pass

    app.agent(app.topic("rides"), name="book")(by_lambda if key == "lambda" else by_argument)
    return store(app)


@pytest.mark.parametrize(
    ("other", "is_refused"),
    [(["lambda"], False), (["number"], True), ([None], True), (["id", "topic"], True)],
)
def test_another_id_needs_a_rebuild(other, is_refused):
    found = list_refused(deduplicate_in_stream("id"), deduplicate_in_stream(*other))
    assert found == ["record_id_changed book-deduplicate"] * is_refused


def test_the_printed_entry_accepts_the_change():
    changes = compare(describe(**AT), describe())
    assert choose_method(changes, []) is Method.REBUILD
    assert choose_method(changes, [changes[0].selector]) is Method.ROLLING_RESTART


def test_what_an_earlier_release_did_not_store_is_adopted():
    stored = msgspec.to_builtins(describe(**AT, select=has_key))
    del stored["program"]["options"], stored["program"]["tables"]["t"]["fed_with"]
    assert compare(msgspec.convert(stored, Manifest), describe()) == []


def test_an_upgrade_carries_the_table_only_if_the_change_is_accepted():
    def match(rebuild=(), **options):
        new = msgspec.structs.replace(describe(**options), carries_state=True, rebuild=rebuild)
        pair = UpgradeVersionPair(new, describe(**AT), {}, is_rollback=False)
        return match_tables_across_versions(with_other_inputs(pair))["t"].treatment

    with pytest.raises(ConfigError, match=r"'unsafe_deployment:t@.*rebuild=\['t'\]") as caught:
        match()
    assert "partitions=" not in str(caught.value)
    assert match(rebuild=("t",)) == "rebuilt"
    assert match(ignored=[str(caught.value).split("'")[1]]) == match(**AT) == "carried"


SOURCE = """
def fee(cents):
    return cents // 100

def book(order):
    return fee(order["cents"]) if order["kind"] in {"card", "cash", "wire"} else 0
"""
REFORMATTED = '''
# Fees.

def book(order: dict) -> int:
    """Book an order."""
    return (
        fee(order['cents'])  # In cents.
        if order['kind'] in {'card', 'cash', 'wire'} else 0
    )
def fee(cents): return cents//100
'''
FINGERPRINT = "fca95b12"
"""It must stay the same in every version of Python and of onceflow."""


def fingerprint(path, source):
    path.write_text(source)
    scope = {"__name__": path.stem}
    exec(compile(source, path, "exec"), scope)
    return compute_fingerprint(scope["book"])


def test_a_fingerprint_depends_only_on_the_code(tmp_path):
    assert fingerprint(tmp_path / "a.py", SOURCE) == FINGERPRINT
    assert fingerprint(tmp_path / "b.py", REFORMATTED) == FINGERPRINT
    assert fingerprint(tmp_path / "c.py", SOURCE.replace("100", "99")) != FINGERPRINT
    assert fingerprint(tmp_path / "d.py", SOURCE.replace("else 0", "else 1")) != FINGERPRINT


def test_another_process_gets_the_same_fingerprint(tmp_path):
    last = f"from {compute_fingerprint.__module__} import *\nprint(compute_fingerprint(book))"
    (path := tmp_path / "e.py").write_text(SOURCE + last)
    assert subprocess.check_output([sys.executable, "-OO", path], text=True).strip() == FINGERPRINT


def test_lambdas_on_one_line_are_told_apart():
    one, other, same = (lambda a: a + 1), (lambda a: a + 2), (lambda a: a + 1)
    assert compute_fingerprint(one) == compute_fingerprint(same) != compute_fingerprint(other)
