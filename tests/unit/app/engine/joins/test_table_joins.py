"""Table-table joins: the result of each entry, the order of results, and unsupported joins."""

from __future__ import annotations

import json
from operator import itemgetter

import faust
import pytest

import onceflow
from onceflow.engine.delivery import prepared_txn_resolution
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError
from onceflow.kafka.partitioner import partition_for
from onceflow.testing import TopologyDriver, WorkerFailed


class Order(faust.Record):
    customer_id: str
    cents: int


class Customer(faust.Record):
    name: str


def make_app(partitions=2, by="customer_id", how="left", **settings):
    """Return an app that writes down the results of a join."""
    app = onceflow.App("shop", topic_partitions=partitions, **settings)
    orders = app.topic("orders", key_type=str, value_type=Order, allow_empty=True)
    customers = app.topic("customers", key_type=str, value_type=Customer, allow_empty=True)
    left = app.Table("orders", value_type=Order).follow(orders)
    right = app.Table("customers", value_type=Customer).follow(customers)
    write_down(app, left.join(right, by=by, how=how))
    return app


def write_down(app, pairs):
    """Add an agent that sends what it gets to the topic ``found``."""
    found = app.topic("found", key_type=str, value_serializer="json")

    @app.agent(pairs, name=str(pairs))
    async def see(stream):
        async for event in stream.events():
            await found.send(key=repr(event.key), value=event.value, timestamp=event.timestamp)


def found(driver):
    """Return all results, by key in the order in which they came."""
    results = {}
    for each in driver.outputs("found"):
        pair = each.value and [
            {name: of for name, of in row.items() if name != "__faust"} if row else row
            for row in json.loads(each.value)
        ]
        results.setdefault(each.key.decode().strip("'"), []).append(pair)
    return results


async def test_an_entry_is_joined_with_the_entry_that_it_references(tmp_path):
    async with TopologyDriver(make_app(), tmp_path) as driver:
        ann, bob = {"name": "Ann"}, {"name": "Bob"}
        await driver.feed("customers", Customer("Ann"), key="a")
        await driver.feed("orders", Order("a", 1), key="1")
        await driver.feed("orders", Order("b", 2), key="2")
        await driver.settle()
        first = {"customer_id": "a", "cents": 1}
        second = {"customer_id": "b", "cents": 2}
        assert found(driver) == {"1": [[first, ann]], "2": [[second, None]]}
        await driver.feed("customers", Customer("Ann"), key="a")
        await driver.feed("customers", Customer("Bob"), key="b")
        await driver.feed("orders", Order("a", 1), key="1")
        await driver.settle()
        assert found(driver) == {"1": [[first, ann]], "2": [[second, None], [second, bob]]}
        await driver.feed("orders", Order("b", 1), key="1")
        await driver.feed("orders", None, key="2")
        await driver.settle()
        moved = {"customer_id": "b", "cents": 1}
        assert found(driver) == {
            "1": [[first, ann], [moved, bob]],
            "2": [[second, None], [second, bob], None],
        }
        counts = get_runtime(driver._app).context.metrics.render_prometheus().decode()
        assert 'onceflow_pairs_joined_total{store="orders-customers"} 3.0' in counts
        assert 'onceflow_joined_alone_total{store="orders-customers"} 1.0' in counts
        await driver.feed("orders", None, key="1")
        for key in "ab":
            await driver.feed("customers", None, key=key)
        await driver.settle()
        assert driver.table("orders-customers-askers") == {}
        assert set(driver.table("orders-customers")) == {b"\x00begun", b"\x00terms"}


async def test_an_inner_join_retracts_a_pair_once_when_either_side_goes(tmp_path):
    async with TopologyDriver(make_app(how="inner"), tmp_path) as driver:
        await driver.feed("customers", Customer("Ann"), key="a")
        for number, customer in enumerate(["a", "a", None, "nobody"]):
            await driver.feed("orders", Order(customer, 0), key=str(number))
        await driver.settle()
        assert {key: len(pairs) for key, pairs in found(driver).items()} == {"0": 1, "1": 1}
        await driver.feed("orders", Order("nobody", 0), key="0")
        await driver.feed("customers", None, key="a")
        await driver.settle()
        await driver.feed("orders", None, key="0")
        await driver.feed("orders", Order(None, 0), key="1")
        await driver.settle()
        assert [pairs[1:] for pairs in found(driver).values()] == [[None], [None]]


async def test_a_change_to_a_referenced_entry_updates_all_its_matches_across_a_kill(
    tmp_path, monkeypatch
):
    monkeypatch.setattr("onceflow.engine.joins.foreign_key_join.RESPONSE_BYTES_MAX", 1_000)
    monkeypatch.setattr(
        prepared_txn_resolution, "fence_transactional_id", lambda *_: None
    )  # the dead send nothing
    names = [str(number) for number in range(100)]
    driver = TopologyDriver(make_app(partitions=1), tmp_path)
    async with driver:
        for name in names:
            await driver.feed("orders", Order("a", 1), key=name)
        await driver.feed("customers", Customer("Ann"), key="a")
        await driver.settle()
        await driver.feed("customers", Customer("Anna"), key="a")
        await driver._wait_for_processing()
        await driver._commit_current_epoch()
        await driver._wait_for_processing()
        await driver._commit_current_epoch()
        counts = get_runtime(driver._app).context.metrics.render_prometheus().decode()
        assert 'onceflow_rows_untold{store="orders-customers",task="1_0"} 1.0' in counts
        driver._on_worker_exit(RuntimeError("killed"), 9)
        told = [name for name, pairs in found(driver).items() if pairs[-1][1]["name"] == "Anna"]
        assert len(told) < 50
    following = TopologyDriver(make_app(partitions=1), tmp_path)
    following._log = driver._log
    async with following:
        results = found(following)
        assert results.keys() == {*names}
        assert {pairs[-1][1]["name"] for pairs in results.values()} == {"Anna"}


async def test_tables_that_agents_write_are_joined_by_keys_of_any_type(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    changes = app.topic("changes", value_serializer="json")
    tables = [app.Table(name) for name in ("one", "other")]
    keys = ["a", 7, 1.5, (1, "a"), b"17", b"x y"]

    @app.agent(changes)
    async def change(stream):
        async for side, key, value in stream:
            tables[side][keys[key]] = value

    write_down(app, tables[0].join(tables[1], how="outer"))
    async with TopologyDriver(app, tmp_path) as driver:
        for key in range(len(keys)):
            await driver.feed("changes", [key % 2, key, {"n": 1}])
        await driver.settle()
        for key in range(len(keys)):
            await driver.feed("changes", [0, key, {"n": 2}])
        await driver.settle()
        assert found(driver) == {
            repr(key).strip("'"): [[{"n": 1}, None], [{"n": 2}, None]]
            if not number % 2
            else [[None, {"n": 1}], [{"n": 2}, {"n": 1}]]
            for number, key in enumerate(keys)
        }


async def test_results_have_the_time_of_records_after_a_group_by(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    changes = app.topic("changes", key_type=str, value_serializer="json")
    one, other = app.Table("one"), app.Table("other")

    @app.agent(changes)
    async def change(stream):
        async for value in stream.group_by(itemgetter("key"), name="key"):
            one[value["key"]] = value

    write_down(app, one.join(other, how="left"))
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed(changes, {"key": "a"}, key="1", timestamp=1000)
        await driver.settle()
        assert [each.timestamp for each in driver.outputs("found")] == [1000]


async def test_results_keep_their_event_time_after_a_restart(tmp_path, monkeypatch):
    monkeypatch.setattr(prepared_txn_resolution, "fence_transactional_id", lambda *_: None)
    order, customer = (  # in different partitions
        next(key for key in "abcdef" if partition_for(key.encode(), 2) == number)
        for number in (0, 1)
    )
    driver = TopologyDriver(make_app(), tmp_path)
    async with driver:
        await driver.feed("orders", Order(customer, 1), key=order, timestamp=1000)
        await driver.settle()
    following = TopologyDriver(make_app(), tmp_path)
    following._log = driver._log
    async with following:
        await following.feed("customers", Customer("Ann"), key=customer, timestamp=1001)
        await following.settle()
        assert [each.timestamp for each in following.outputs("found")] == [1000, 1001]


async def test_only_the_entry_without_a_usable_key_is_dead_lettered(tmp_path):
    app = make_app(by=lambda order: order.customer_id[0], on_error="dead_letter", retries_max=0)
    async with TopologyDriver(app, tmp_path) as driver:
        for name, customer in (("1", "ab"), ("2", ""), ("3", [7]), ("4", "ab")):
            await driver.feed("orders", Order(customer, 1), key=name)
        await driver.settle()
        assert found(driver).keys() == {"1", "4"}
        letters = [each.key for each in driver.outputs("shop-dead-letter")]
        assert sorted(letters) == [b"2", b"3"]


async def test_a_table_may_be_joined_several_times_and_with_itself(tmp_path):
    app = onceflow.App("staff", topic_partitions=2)
    people = app.topic("people", key_type=str, value_serializer="json")
    staff = app.Table("staff").follow(people)
    towns = app.Table("towns").follow(app.topic("towns", key_type=str, value_serializer="json"))
    write_down(app, staff.join(staff, by="boss", name="bosses"))
    write_down(app, staff.join(towns, by=itemgetter("town")))
    async with TopologyDriver(app, tmp_path) as driver:
        ann, bob = {"boss": None, "town": "x"}, {"boss": "ann", "town": "y"}
        await driver.feed("people", ann, key="ann")
        await driver.feed("people", bob, key="bob")
        await driver.feed("towns", {"size": 1}, key="y")
        await driver.settle()
        assert list(found(driver)) == ["bob"]
        assert sorted(found(driver)["bob"], key=str) == [[bob, ann], [bob, {"size": 1}]]


@pytest.mark.parametrize(("by", "counts"), [(None, (3, 3)), (None, (3, 5)), ("of", (3, 5))])
async def test_tables_without_a_partition_count_take_that_of_their_topics(by, counts, tmp_path):
    app = onceflow.App("shop")
    tables = [
        app.Table(f"{name}-table").follow(
            app.topic(name, key_type=str, value_serializer="json", partitions=count)
        )
        for name, count in zip("ab", counts, strict=True)
    ]
    write_down(app, tables[0].join(tables[1], by=by))
    if by is None and counts == (3, 5):
        with pytest.raises(WorkerFailed, match="a-table has 3 partitions and b-table has 5"):
            await TopologyDriver(app, tmp_path).__aenter__()
        return
    async with TopologyDriver(app, tmp_path) as driver:
        for name in "ab":
            for key in "uvwxyz":
                await driver.feed(name, {"of": key}, key=key)
        await driver.settle()
        row = {"of": "u"}
        assert found(driver)["u"] == [[row, row]]
        assert len(found(driver)) == 6


def test_unsupported_joins_are_rejected_with_a_remedy():
    app = onceflow.App("shop", topic_partitions=2)
    orders = app.Table("orders", value_type=Order, partitions=2)
    others = app.Table("others", partitions=3)
    refused = {
        "takes a table": lambda: orders.join(app.topic("payments")),
        "To join two tables": lambda: orders & others,
        "orders.join\\(customers": lambda: orders.left_join(Order.cents),
        "not a plain table": lambda: orders.join(app.GlobalTable("everywhere")),
        "orders has 2 partitions and others has 3": lambda: orders.join(others),
        "no field 'customer'": lambda: orders.join(others, by="customer"),
        "neither a field nor a function": lambda: orders.join(others, by=3),
        "'outer' is not supported with by=": lambda: orders.join(others, by="cents", how="outer"),
        "'full' is not supported. .* inner, left, right, outer": lambda: orders.join(
            orders, how="full"
        ),
    }
    for words, declare in refused.items():
        with pytest.raises(ConfigError, match=words):
            declare()
    orders.join(others, by=Order.customer_id, name="j")
    for name in ("j", "orders"):
        with pytest.raises(ConfigError, match=f"A table or join named {name} already"):
            orders.join(others, by="cents", name=name)


async def test_a_foreign_key_needs_a_table_that_follows_a_topic(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    orders = app.Table("orders").follow(app.topic("orders", key_type=str))
    write_down(app, orders.join(app.Table("customers"), by="customer_id"))
    with pytest.raises(WorkerFailed, match="customers does not follow a topic"):
        async with TopologyDriver(app, tmp_path):
            pass


async def test_a_foreign_key_is_matched_by_the_key_type_of_the_right_table(tmp_path):
    app = onceflow.App("shop", topic_partitions=8, on_error="dead_letter", retries_max=0)
    orders = app.Table("orders").follow(app.topic("orders", key_type=str, value_serializer="json"))
    for name, keys in (("numbers", int), ("texts", str)):
        topic = app.topic(name, key_type=keys, key_serializer="json", value_serializer="json")
        write_down(app, orders.join(app.Table(name).follow(topic), by=name))
    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(9):
            await driver.feed("numbers", number, key=number)
            await driver.feed("texts", number, key=str(number))
            for key in (number, str(number), float(number)):
                await driver.feed("orders", {"numbers": key}, key=f"{key!r} in numbers")
            await driver.feed("orders", {"texts": str(number)}, key=f"{number} in texts")
        await driver.feed("orders", {"texts": 7}, key="no text")
        await driver.settle()
        assert len({each.key for each in driver.outputs("found")}) == 4 * 9
        assert [each.key for each in driver.outputs("shop-dead-letter")] == [b"no text"]


@pytest.mark.parametrize("is_there_before", [False, True])
@pytest.mark.usefixtures("accepted_changes")
async def test_right_entries_outside_their_keys_partition_are_rejected(tmp_path, is_there_before):
    async def feed(driver):
        for number in range(8):
            await driver.feed("customers", Customer("Ann"), key=str(number), partition=number % 2)
        await driver.settle()

    log = None
    if is_there_before:
        lenient = make_app(by=None, ignore_diagnostics=["record_key_elsewhere"])
        async with TopologyDriver(lenient, tmp_path) as driver:
            await feed(driver)
            log = driver._log
    app = onceflow.App("shop", topic_partitions=2)
    orders, customers = (
        app.Table(name).follow(app.topic(name, key_type=str, value_type=model, allow_empty=True))
        for name, model in (("orders", Order), ("customers", Customer))
    )
    write_down(app, orders.join(customers, by="customer_id", name="named"))
    following = TopologyDriver(app, tmp_path)
    following._log = log or following._log
    with pytest.raises(WorkerFailed, match="assigns it to a different partition"):
        async with following:
            await feed(following)


async def test_a_failed_write_changes_no_match(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    names, rows = (app.topic(name, key_type=str, value_serializer="json") for name in "ab")
    left, right = app.Table("left"), app.Table("right").follow(rows)

    @app.agent(names)
    async def change(stream):
        async for key, name in stream.items():
            left[key] = {"name": name}
            with pytest.raises(TypeError):
                left[key] = {"name": "other", "of": object()}

    write_down(app, left.join(right, by="name"))
    async with TopologyDriver(app, tmp_path) as driver:
        for key in ("one", "other"):
            await driver.feed(rows, key, key=key)
        await driver.feed(names, "one", key="1")
        await driver.settle()
        assert [json.loads(each.value) for each in driver.outputs("found")] == [
            [{"name": "one"}, "one"]
        ]


@pytest.mark.usefixtures("accepted_changes")
async def test_a_join_with_a_changed_definition_needs_another_name(tmp_path, monkeypatch):
    monkeypatch.setattr(prepared_txn_resolution, "fence_transactional_id", lambda *_: None)
    driver = TopologyDriver(make_app(how="inner"), tmp_path)
    async with driver:
        await driver.feed("orders", Order("a", 1), key="1")
        await driver.settle()
    for terms in ({"how": "left"}, {"how": "inner", "by": "cents"}):
        following = TopologyDriver(make_app(**terms), tmp_path)
        following._log = driver._log
        with pytest.raises(
            WorkerFailed, match="created with how=inner, by customer_id, but now has"
        ):
            async with following:
                pass
    following = TopologyDriver(make_app(how="inner", by=Order.customer_id), tmp_path)
    following._log = driver._log
    async with following:
        await following.settle()


@pytest.mark.parametrize(("one", "other"), [(str, int), (bytes, str)])
async def test_tables_whose_keys_are_never_equal_are_not_joined(tmp_path, one, other):
    app = onceflow.App("shop", topic_partitions=1)
    left = app.Table("left").follow(app.topic("left", key_type=one))
    right = app.Table("right", key_type=other).follow(app.topic("right"))
    write_down(app, left.join(right))
    with pytest.raises(WorkerFailed, match="so they would never match"):
        async with TopologyDriver(app, tmp_path):
            pass


async def test_windows_after_a_join_miss_nothing_and_close(tmp_path):
    app = onceflow.App("shop", topic_partitions=2)
    closed = []

    async def report(key, count):
        closed.append((key, count))

    orders = app.topic("orders", key_type=str, value_serializer="json")
    customers = app.topic("customers", key_type=str, value_serializer="json")
    left, right = app.Table("orders").follow(orders), app.Table("customers").follow(customers)
    counts = app.Table(
        "counts", default=int, on_window_close=report, late="late", per_partition=True
    )
    counts = counts.tumbling(10, grace=0)

    @app.agent(left.join(right, by="customer"))
    async def count(stream):
        async for order, _ in stream:
            counts[order["customer"]] += 1

    async with TopologyDriver(app, tmp_path) as driver:
        for second in range(100):
            key = str(second % 7)
            await driver.feed("customers", second, key=key, timestamp=1000 + second)
            await driver.feed("orders", {"customer": key}, key=str(second), timestamp=1000 + second)
            if not second % 9:
                await driver.settle()
        await driver.advance(100)
        assert driver.outputs("late") == []
        assert driver.table("counts") == {}
        assert {key for key, _ in closed} >= {(str(n), (1090.0, 1099.9)) for n in range(7)}


@pytest.mark.parametrize("by", ["customer_id", None])
async def test_a_new_join_starts_with_the_existing_entries(tmp_path, monkeypatch, by):
    monkeypatch.setattr("onceflow.engine.joins.table_join.BACKFILL_ROWS_MAX", 7)
    monkeypatch.setattr(
        prepared_txn_resolution, "fence_transactional_id", lambda *_: None
    )  # the dead send nothing
    former = onceflow.App("shop", topic_partitions=2)
    for name, model in (("orders", Order), ("customers", Customer)):
        topic = former.topic(name, key_type=str, value_type=model, allow_empty=True)
        former.Table(name, value_type=model).follow(topic)
    driver = TopologyDriver(former, tmp_path)
    async with driver:
        for number in range(50):
            await driver.feed("customers", Customer(f"c{number}"), key=str(number))
            await driver.feed("orders", Order(str(number % 60), number), key=str(number + 10))
        await driver.settle()
    for is_killed in (True, True, False):
        following = TopologyDriver(make_app(by=by), tmp_path)
        following._log = driver._log
        async with following:
            await following.feed("orders", None, key="30")
            await following.feed("orders", Order("3", 1), key="31")
            await following.feed("customers", Customer("new"), key="45")
            if is_killed:
                following._on_worker_exit(RuntimeError("killed"), 9)
            else:
                await following.settle()
    names = {str(number): {"name": f"c{number}"} for number in range(50)}
    names["45"] = {"name": "new"}
    orders = {str(n + 10): {"customer_id": str(n % 60), "cents": n} for n in range(50)}
    orders["31"] = {"customer_id": "3", "cents": 1}
    del orders["30"]
    last = {key: pairs[-1] for key, pairs in found(following).items() if pairs[-1]}
    assert last == {
        key: [order, names.get(order["customer_id"] if by else key)]
        for key, order in orders.items()
    }


@pytest.mark.usefixtures("accepted_changes")
async def test_a_stored_entry_on_which_the_by_function_fails_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(prepared_txn_resolution, "fence_transactional_id", lambda *_: None)
    driver = TopologyDriver(make_app(partitions=1, by=None, retries_max=0), tmp_path)
    async with driver:
        await driver.feed("orders", Order("", 1), key="1")
        await driver.settle()
    app = onceflow.App("shop", topic_partitions=1, retries_max=0)
    tables = [
        app.Table(name).follow(app.topic(name, key_type=str)) for name in ("orders", "customers")
    ]
    tables[0].join(tables[1], by=lambda order: order.customer_id[0], name="named")
    following = TopologyDriver(app, tmp_path)
    following._log = driver._log
    with pytest.raises(WorkerFailed, match=r"by= failed for .* in table orders before the join"):
        async with following:
            pass


async def test_results_can_be_kept_in_a_table_and_joined_again(tmp_path):
    app = onceflow.App("shop", topic_partitions=2)
    prices, stocks, towns = (
        app.Table(name).follow(app.topic(name, key_type=str, value_serializer="json"))
        for name in ("prices", "stocks", "towns")
    )
    items = app.Table("items").follow(prices.join(stocks))
    write_down(app, items.join(towns, by=lambda pair: pair[1]["town"]))
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("towns", {"size": 1}, key="x")
        await driver.feed("stocks", {"town": "x"}, key="a")
        await driver.feed("prices", {"cents": 5}, key="a")
        await driver.settle()
        rows = [json.loads(each.value) for each in driver.outputs("found")]
        assert rows == [[[{"cents": 5}, {"town": "x"}], {"size": 1}]]
        await driver.feed("stocks", None, key="a")
        await driver.settle()
        assert driver.outputs("found")[-1].value is None


async def test_a_join_result_cannot_be_the_right_side_of_a_foreign_key_join(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    one, other = (app.Table(name).follow(app.topic(name, key_type=str)) for name in ("a", "b"))
    one.join(app.Table("both").follow(one.join(other)), by="b")
    with pytest.raises(WorkerFailed, match="both follows another table-table join"):
        async with TopologyDriver(app, tmp_path):
            pass
