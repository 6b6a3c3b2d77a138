"""`len()` and prefix scans give what a dict gives, at the same cost in tables of any size."""

import shutil
from contextlib import contextmanager, nullcontext
from random import Random

import pytest

import onceflow
from harness.driver.table_driver import TableDriver, make_app
from onceflow.engine.serde.value_codec import ValueCodec
from onceflow.engine.stores.global_table_replica import GlobalTableReplica, get_replica_manager
from onceflow.engine.stores.table_partition import create_rollback_point
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun
from onceflow.state.store_reader import StoreReader
from onceflow.state.task_store import StoreIdentity, TaskStore
from onceflow.testing import TopologyDriver

NOON = 1_766_232_000
KEYS = [f"{name}:{number}" for name in ("ann", "b", "b'b", '"ann') for number in range(4)]
PREFIXES = "ann:", "b", "b'", '"', "ann:1", "c", ""


def select(entries, prefix):
    return {key: value for key, value in entries.items() if key.startswith(prefix)}


def change(random, table, model):
    key = random.choice(KEYS)
    if random.random() < 0.6:
        table[key] = model[key] = random.choice([1, "one", [1]])
    else:
        assert table.pop(key, None) == model.pop(key, None)


def compare(random, table, model):
    """Compare only now and then, so that a first count can come at any moment."""
    if random.random() < 0.3:
        assert len(table) == len(model)
        assert sorted(table) == sorted(model)
        prefix = random.choice(PREFIXES)
        expected = sorted(select(model, prefix).items(), key=lambda e: e[0].replace('"', '\\"'))
        assert table.items(prefix=prefix) == expected


@pytest.mark.parametrize("seed", range(4))
def test_counts_and_scans_survive_commits_aborts_rollbacks_and_restores(tmp_path, seed):
    random = Random(seed)
    app = make_app()
    table = app.Table("t")
    driver = TableDriver(app, tmp_path / "stores").open(0)
    model, committed = {}, {}
    for step in range(160):
        with driver.record():
            point = create_rollback_point(table.parts[0]) if random.random() < 0.3 else None
            changed = {**model} if point else model
            for _ in range(3):
                change(random, table, changed)
                compare(random, table, changed)
            if point:
                point.release()
                point.roll_back()
            compare(random, table, model)
        compare(random, table, committed)
        if random.random() < 0.15:
            driver.commit_now()
            committed = {**model}
        elif random.random() < 0.1 or step == 80:
            driver.abort()
            model = {**committed}
            if step == 80:
                driver.close()
                shutil.rmtree(tmp_path / "stores")
                driver.open(0)
    driver.close()


def open_replica(table, driver):
    identity = StoreIdentity("app", "cluster", {"0": "id", "1": "id"})
    directory = driver.directory / "global"
    store = TaskStore.open(
        directory, identity, ["0", "1"], driver.budget, now_ms=1_000, trusted_for_ms=10**9
    )
    replica = GlobalTableReplica(table.replica_spec, store)
    get_replica_manager(table.app).by_table[table.name] = replica
    return replica


@pytest.mark.parametrize("seed", range(3))
def test_a_global_table_counts_and_lists_a_key_of_several_partitions_once(tmp_path, seed):
    random = Random(seed)
    app = make_app()
    table = app.GlobalTable("t", per_partition=True)
    driver = TableDriver(app, tmp_path).open(0)
    replica = open_replica(table, driver)
    own, committed, others = {}, {}, {}
    for offset in range(200):
        key, value = random.choice(KEYS), random.choice([None, 7])
        others = {k: v for k, v in (others | {key: value}).items() if v}
        keys, values = [table.shared_codec.store_key(key)], [value and b"7"]
        run = RecordRun(Partition("log", 1), [offset], keys, values, [0], None, 0, 0)
        assert [*replica.load_changelog_records(run, 1_000)]
        with driver.record():
            change(random, table, own)
            compare(random, table, others | own)
        if random.random() < 0.2:
            driver.commit_now()
            committed = {**own}
        elif random.random() < 0.1:
            driver.abort()
            own = {**committed}
    driver.close()
    replica.store.close()


def create_app(partitions=1):
    return onceflow.App("shop", topic_partitions=partitions, retries_max=0, web_enabled=False)


async def run(app, directory, records, step, commits=()):
    """Return what ``step`` returns for each ``(key, value, seconds)``."""
    seen = {}

    @app.agent(app.topic("in", key_type=str, value_serializer="json"))
    async def handle(stream):
        async for event in stream.events():
            seen[event.key, event.timestamp] = step(event.key, event.value)

    async with TopologyDriver(app, directory) as driver:
        for index, (key, value, at_s) in enumerate(records):
            await driver.feed("in", value, key=key, timestamp=NOON + at_s)
            if index in commits:
                await driver.settle()
        await driver.settle()
    return [seen[key, NOON + at_s] for key, _, at_s in records]


@pytest.mark.parametrize("on_expire", [None, lambda key, value: None])
async def test_the_length_leaves_out_expired_entries(tmp_path, on_expire):
    random = Random(1)
    app = create_app()
    table = app.Table("t", ttl=200, on_expire=on_expire)
    records = [(f"k{random.randrange(20)}", random.random() < 0.8, 17 * at) for at in range(90)]

    def step(key, is_write):
        if not table.parts[0].dirty:
            table.parts[0].evict_cache()  # Entries that are not cached expire in another way.
        table.update({key: 1}) if is_write else table.pop(key, None)
        return len(table), len(table.keys(prefix="k"))

    written, expected = {}, []
    for key, is_write, at_s in records:
        written[key] = at_s if is_write else -1000
        expected.append((sum(each + 200 > at_s for each in written.values()),) * 2)
    assert await run(app, tmp_path, records, step, range(3, 90, 7)) == expected


@contextmanager
def count_work(monkeypatch):
    """Count the rows that are read from stores, and the values that are decoded."""
    work = {"rows": 0, "values": 0}

    def count_rows(scan):
        def counted(*arguments, **options):
            for each in scan(*arguments, **options):
                work["rows"] += 1
                yield each

        return counted

    def decode(codec, row, decode_value=ValueCodec.decode_value):
        work["values"] += 1
        return decode_value(codec, row)

    monkeypatch.setattr(StoreReader, "_scan", count_rows(StoreReader._scan))
    monkeypatch.setattr(StoreReader, "_scan_keys", count_rows(StoreReader._scan_keys))
    monkeypatch.setattr(ValueCodec, "decode_value", decode)
    yield work


@pytest.mark.parametrize("size", [20, 200])
@pytest.mark.parametrize("kind", ["Table", "GlobalTable"])
def test_the_work_does_not_grow_with_the_table(tmp_path, monkeypatch, size, kind):
    with count_work(monkeypatch) as work:
        app = make_app()
        table = getattr(app, kind)("t", per_partition=True)
        driver = TableDriver(app, tmp_path).open(0)
        for _ in range(2):  # All entries are both stored and changed.
            driver.commit_now()
            with driver.record():
                table.update({f"{n // 2}:{n}": (n, {n}) for n in range(size)})
        with driver.record():
            assert len(table) == len([*table]) == len(table.keys()) == size
            assert work["values"] == 0
            table["new"] = 1
            work["rows"] = 0
            assert len(table) == size + 1
            assert next(iter(table)) == "0:0"
            assert table.keys(prefix="3:") == ["3:6", "3:7"]
            assert work == {"rows": 3, "values": 0}
        driver.close()


RECORDS = [(name, item, at) for at, (name, item) in enumerate(zip("ababa", "xxyzw", strict=True))]
OWN_PREFIXES = {
    "text": (lambda key, item: f"{key}:{item}", lambda key: f"{key}:"),
    "longer text": (lambda key, item: f"{key}/in/{item}", lambda key: f"{key}/i"),
    "bytes": (lambda key, item: f"{key}|{item}".encode(), lambda key: f"{key}|".encode()),
    "tuple": (lambda key, item: (key, item), lambda key: (key,)),
    "second member": (lambda key, item: (1, key, item), lambda key: (1, key)),
}
WRITES = {
    "Table": lambda table, key: table.update({key: 1}),
    "GlobalTable": lambda table, key: table.update({key: 1}),
    "SetTable": lambda table, key: table[key].update([1, 2]),
    "Timers": lambda table, key: table.set(key, at=NOON + 999),
}


@pytest.mark.parametrize(
    ("kind", "form"),
    [
        *[("Table", each) for each in OWN_PREFIXES],
        ("GlobalTable", "text"),
        ("SetTable", "bytes"),
        ("SetTable", "tuple"),
        ("Timers", "text"),
    ],
)
async def test_a_prefix_with_the_record_key_finds_all_its_entries(tmp_path, kind, form):
    build_key, build_prefix = OWN_PREFIXES[form]
    app = create_app(2)
    table = getattr(app, kind)("t", **({"on_due": print} if kind == "Timers" else {}))

    def step(key, item):
        before = table.keys(prefix=build_prefix(key))
        WRITES[kind](table, build_key(key, item))
        return len(before), table.keys(prefix=build_prefix(key))

    seen = await run(app, tmp_path, RECORDS, step, commits=[1])
    assert seen[-1] == (2, [build_key("a", item) for item in "wxy"])
    assert seen[-2] == (1, [build_key("b", item) for item in "xz"])


OTHER_PREFIXES = {
    "no delimiter": (lambda key, item: f"{key}:{item}", lambda key: key),
    "empty": (lambda key, item: f"{key}:{item}", lambda key: ""),
    "another key": (lambda key, item: f"{key}:{item}", lambda key: "z:"),
    "record key last": (lambda key, item: f"{item}:{key}", lambda key: f"{key}:"),
    "other delimiter": (lambda key, item: f"{key}:{item}", lambda key: f"{key}/"),
    "other member": (lambda key, item: (item, key), lambda key: ("x",)),
    "record key as last member": (lambda key, item: (item, 1, key), lambda key: (key,)),
}


@pytest.mark.parametrize(
    ("kind", "form"), [*[("Table", each) for each in OTHER_PREFIXES], ("GlobalTable", "empty")]
)
async def test_a_prefix_that_may_match_in_other_partitions_is_refused(tmp_path, kind, form):
    build_key, build_prefix = OTHER_PREFIXES[form]
    app = create_app(2)
    table = getattr(app, kind)("t")

    def step(key, item):
        table[build_key(key, item)] = 1
        return table.keys(prefix=build_prefix(key))

    with pytest.raises(ConfigError, match=r"(?s)with the prefix.*prefix=\(key,\)") as raised:
        await run(app, tmp_path, RECORDS, step)
    assert "table_rows_elsewhere" in str(raised.value)


async def test_a_scan_refuses_later_keys_that_it_would_miss(tmp_path):
    app = create_app(2)
    table = app.Table("t")

    def step(key, item):
        table.keys(prefix=f"{key}:")
        table[f"{item}:{key}"] = 1

    with pytest.raises(ConfigError, match="at another position"):
        await run(app, tmp_path, RECORDS, step)


@pytest.mark.parametrize(
    ("kind", "options", "is_refused"),
    [("Table", {}, True), ("GlobalTable", {}, False), ("Table", {"history": 60}, False)],
)
async def test_a_followed_table_is_scanned_only_if_it_is_whole(tmp_path, kind, options, is_refused):
    app = create_app(1 if options else 2)
    source = app.topic("prices", key_type=str, value_serializer="json")
    table = getattr(app, kind)("t", **options).follow(source)
    seen = []

    @app.agent(app.topic("in", key_type=str, value_serializer="json"))
    async def handle(stream):
        async for event in stream.events():
            prefix = f"{event.key}:"
            seen.append(table.items(prefix=prefix))

    with pytest.raises(ConfigError, match="table_rows_elsewhere") if is_refused else nullcontext():
        async with TopologyDriver(app, tmp_path) as driver:
            for key in ("a:3", "a:1", "b:1", "a:2", "a:4"):
                await driver.feed("prices", 5, key=key, timestamp=NOON)
            await driver.settle()
            await driver.feed("in", 0, key="a", timestamp=NOON + 1)
            await driver.finish()
    assert seen == ([] if is_refused else [[(f"a:{n}", 5) for n in range(1, 5)]])


async def test_an_agent_in_key_order_scans_by_prefix(tmp_path):
    app = create_app(2)
    table = app.Table("t")

    @app.agent(app.topic("in", key_type=str, value_type=int), concurrency=2, in_order="key")
    async def handle(stream):
        async for key, number in stream.items():
            table[f"{key}:{number}"] = len(table.keys(prefix=f"{key}:"))

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("in", [("a", 0), ("a", 1), ("b", 2), ("a", 3)])
        await driver.settle()
        assert driver.table("t") == {"a:0": 0, "a:1": 1, "b:2": 0, "a:3": 2}


def test_a_prefix_that_cannot_be_searched_is_an_error():
    app = make_app()
    with pytest.raises(TypeError, match="Pass a string"):
        app.Table("numbers").keys(prefix=1)
    with pytest.raises(TypeError, match="ordered by time"):
        app.Table("windows").tumbling(60).table.keys(prefix="a")


@pytest.mark.parametrize(
    ("kind", "key", "prefix"),
    [
        ("Table", ("ann", float("inf")), ("ann",)),
        ("Table", "ann:\ud83d", "ann:"),
        ("Table", "\ud83d:ann", "\ud83d:"),
        ("Table", b'["ann",Infinity]', b'["ann"'),
        ("Timers", "b'ann:x", "b'ann:"),
        ("Timers", "b'ann:x", "b"),
    ],
    ids=ascii,
)
async def test_a_scan_finds_keys_with_unusual_encodings(tmp_path, kind, key, prefix):
    app = create_app()
    table = getattr(app, kind)("t", **({"on_due": print} if kind == "Timers" else {}))

    def step(_key, is_write):
        if is_write:
            WRITES[kind](table, key)
        return table.keys(prefix=prefix)

    seen = await run(app, tmp_path, [("a", True, 0), ("a", False, 1)], step, commits=[0])
    assert seen == [[key], [key]]
