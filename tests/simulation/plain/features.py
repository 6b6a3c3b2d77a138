"""What newcomers write. Each function adds one feature to a `Program`, rightly or with a mistake.

Features are applied in the order of this file. A program has at most one of each group.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from textwrap import dedent
from typing import NamedTuple

from simulation.plain.program import PARTITIONERS_DIFFER


class Feature(NamedTuple):
    add: Callable
    group: str
    is_step: bool
    weight: float


FEATURES: dict[str, Feature] = {}


def feature(group=None, *, is_step=False, weight=1.0):
    """Register a feature. Every program has one that ``is_step``, which gives it results."""

    def register(add):
        FEATURES[add.__name__] = Feature(add, group or add.__name__, is_step, weight)
        return add

    return register


step = feature(is_step=True)


@step
def forward(program, random):
    program.add_step("forward", "PAUSE", 'order["kind"]')


@step
def counter(program, random):
    program.add_table("spent", "default=int")
    text = """
        before = spent[customer]
        PAUSE
        spent[customer] = before + order["cents"]
    """
    program.add_step("counter", text, "before")


@step
def latest_value(program, random):
    program.add_table("last_orders")
    text = """
        PAUSE
        previous = last_orders.get(customer)
        if order["kind"] == "checkout":
            last_orders.pop(customer, None)
        else:
            last_orders[customer] = order["id"]
    """
    program.add_step("latest_value", text, "previous")


@step
def tuple_key(program, random):
    program.add_table("bought", "default=int")
    forms = 'customer, order["item"]', 'order["item"], customer', "f\"{customer}:{order['item']}\""
    key = random.choice(forms)
    program.add_step("tuple_key", f"bought[{key}] += 1", f"bought[{key}]")


@step
def changed_in_place(program, random):
    options, text = random.choice(
        [
            ("default=list", 'carts[customer].append(order["id"])'),
            ("default=list", 'cart = carts[customer]\nPAUSE\ncart.append(order["id"])'),
            ("", 'carts.setdefault(customer, []).append(order["id"])'),
            ("default=dict", 'carts[customer].setdefault(order["item"], []).append(order["id"])'),
            ("default=dict", 'carts[customer][order["item"]] = order["id"]'),
        ]
    )
    program.add_table("carts", options)
    program.add_step("changed_in_place", text, random.choice(["carts[customer]", "None"]))


@step
def long_value(program, random):
    """The value is long from the start, and the code only adds to it."""
    default, text = random.choice(
        [
            ("[0] * 300", 'logs[customer] += [order["id"]]'),
            ("[{}] * 20", "log = logs[customer]\nPAUSE\nlog.append(order)\nlogs[customer] = log"),
            ("[0] * 300", 'logs[customer].append(order["id"])\nPAUSE'),
            (
                "dict.fromkeys(map(str, range(70)))",
                'logs[customer][order["item"]] = order["id"]',
            ),
        ]
    )
    program.add_table("logs", f"default=lambda: {default}")
    program.add_step("long_value", text, random.choice(["len(logs[customer])", "None"]))


@step
def changed_by_function(program, random):
    program.declare("""
        def remember(history, order):
            history.append(order["id"])
            del history[:-3]
    """)
    program.add_table("histories", "default=list")
    text = "history = histories[customer]\nremember(history, order)"
    if random.random() < 0.5:
        text += "\nhistories[customer] = history"
    program.add_step("changed_by_function", text, "history")


@step
def changed_after_assignment(program, random):
    program.add_table("wish_lists")
    text = """
        wishes = wish_lists.get(customer)
        if wishes is None:
            wishes = []
            wish_lists[customer] = wishes
        wishes.append(order["id"])
    """
    program.add_step("changed_after_assignment", text, "wishes")


@step
def conditional_assignment(program, random):
    program.add_table("wallets", 'default=lambda: {"cents": 100}')
    program.conditionally_assigned.append("wallets")
    program.declare("""
        def save_if_covered(customer, wallet):
            if wallet["cents"] < 0:
                return
            wallets[customer] = wallet
    """)
    text = """
        wallet = wallets[customer]
        wallet["cents"] += order["cents"] if order["kind"] == "return" else -order["cents"]
        PAUSE
    """
    assignment = random.choice(
        [
            'if wallet["cents"] >= 0:\n    wallets[customer] = wallet',
            'if wallet["cents"] < 0:\n    pass\nelse:\n    wallets[customer] = wallet',
            "save_if_covered(customer, wallet)",
        ]
    )
    program.add_step("conditional_assignment", dedent(text) + assignment, 'wallet["cents"]')


@step
def transfer(program, random):
    """Move money between a customer's own accounts, or to a payee. Both can be the same."""
    program.add_table("accounts", 'default=lambda: {"cents": 1000}')
    source, target = '(customer, "tea")', '(customer, order["item"])'
    if random.random() < 0.4:
        source, target = "customer", 'order["payee"]'
        program.add_key_mistake("write of another key", "accounts")
        program.writes_other_keys = True
    text = f"""
        source, target = accounts[{source}], accounts[{target}]
        source["cents"] -= order["cents"]
        target["cents"] += order["cents"]
        accounts[{source}], accounts[{target}] = source, target
    """
    program.add_step("transfer", text, f'accounts[{source}]["cents"]')


@step
def enum_value(program, random):
    program.declare('class Status(enum.Enum):\n    OPEN = "open"\n    PAID = "paid"')
    is_declared = random.random() < 0.6
    program.add_table("statuses", "value_type=Status" * is_declared)
    if not is_declared:
        program.add_mistake("class without value_type", "statuses")
    text = """
        was_open = statuses.get(customer) == Status.OPEN
        statuses[customer] = Status.PAID if order["kind"] == "checkout" else Status.OPEN
    """
    program.add_step("enum_value", text, "was_open")


@step
def dataclass_value(program, random):
    program.declare("@dataclasses.dataclass\nclass Profile:\n    visits: int = 0")
    program.add_table("profiles", "default=Profile, value_type=Profile")
    text = "profile = profiles[customer]\nPAUSE\nprofile.visits += 1"
    if random.random() < 0.5:
        text += "\nprofiles[customer] = profile"
    program.add_step("dataclass_value", text, "profile.visits")


@feature(is_step=True, weight=0.5)
def shared_entry(program, random):
    kind = random.choice(["Table", "GlobalTable"])
    program.add_table("stock", "default=lambda: 100", kind=kind)
    program.add_key_mistake(f"{kind} written by another key", "stock")
    text = 'left = stock[order["item"]]\nPAUSE\nstock[order["item"]] = left - 1'
    program.add_step("shared_entry", text, "left")


@feature(is_step=True, weight=0.5)
def scan(program, random):
    program.add_table("visitors")
    program.add_key_mistake("scan", "visitors")
    total = random.choice(["len(visitors)", "sum(visitors.values())", "sorted(visitors.keys())"])
    text = f"""
        visitors[customer] = order["cents"]
        total = {total} if order["kind"] == "checkout" else None
    """
    program.add_step("scan", text, "total")


@step
def prefix_scan(program, random):
    """List a customer's items. Scanning by item instead would need all partitions."""
    key, prefix = random.choice(
        [
            ('(customer, order["item"])', "(customer,)"),
            ("f\"{customer}:{order['item']}\"", 'f"{customer}:"'),
        ]
    )
    if random.random() < 0.25:
        key, prefix = '(order["item"], customer)', '(order["item"],)'
        program.add_key_mistake("scan of another prefix", "shelves")
    program.add_table("shelves", "default=int", kind=random.choice(["Table", "GlobalTable"]))
    text = f"""
        if order["kind"] == "return":
            shelves.pop({key}, None)
        else:
            shelves[{key}] += order["cents"]
        shelf = [cents for _, cents in shelves.items(prefix={prefix})]
    """
    program.add_step("prefix_scan", text, "shelf")


@feature(is_step=True, weight=0.5)
def key_of_one_partition(program, random):
    """An order's id occurs in only one partition, but the program has to say so."""
    is_stated = random.random() < 0.6
    program.add_table("open_orders", "per_partition=True" * is_stated)
    if not is_stated:
        program.add_key_mistake("key without per_partition", "open_orders")
    text = 'is_known = order["id"] in open_orders\nopen_orders[order["id"]] = order["cents"]'
    program.add_step("key_of_one_partition", text, "is_known")


@feature(is_step=True, weight=0.5)
def global_counter(program, random):
    program.add_table("order_counts", "default=int", kind="GlobalTable")
    program.add_step("global_counter", "order_counts[customer] += 1", "order_counts[customer]")


@feature(is_step=True, weight=0.5)
def global_table_of_other_keys(program, random):
    program.add_table("guests", kind="GlobalTable")
    program.add_key_mistake("written GlobalTable read beyond the key", "guests")
    read = random.choice(["len(guests)", "sum(guests.values())", 'guests.get(order["payee"])'])
    text = f"""
        others = {read}
        if order["kind"] != "checkout":
            guests[customer] = order["cents"]
    """
    program.add_step("global_table_of_other_keys", text, "others")


@step
def followed_table(program, random):
    program.add_input("discount-changes", "customer", is_reference=True)
    program.side_inputs.append("discount-changes")
    program.add_table("discounts", suffix='.follow(topic("discount-changes"))')
    program.add_step("followed_table", "PAUSE", "discounts.get(name)")


@step
def versioned_table(program, random):
    program.add_input("rate-changes", "customer", is_reference=True)
    program.side_inputs.append("rate-changes")
    program.add_table("rates", "history=3600", '.follow(topic("rate-changes"))')
    program.add_step("versioned_table", "", "rates[name].value()")
    program.uses_event_time = True


@step
def global_lookup(program, random):
    program.add_input("tax-changes", "item", is_reference=True)
    program.declare('taxes = app.GlobalTable("taxes").follow(topic("tax-changes"))')
    program.add_step("global_lookup", "", 'taxes.get(order["item"])')


@feature(is_step=True, weight=0.5)
def lookup_of_another_key(program, random):
    program.add_input("price-changes", "item", is_reference=True)
    program.add_table("prices", suffix='.follow(topic("price-changes"))')
    program.add_key_mistake("lookup of another key", "prices")
    program.add_step("lookup_of_another_key", "", 'prices.get(order["item"])')


@step
def timer(program, random):
    program.add_table("unpaid", "default=int")
    program.declare("""
        async def remind(customer, order_id):
            cents = unpaid.pop(customer, None)
            await results.send(key=str(customer), value=["timer", order_id, "due", cents])
    """)
    program.add_table("reminders", "on_due=remind", kind="Timers")
    text = """
        unpaid[customer] += order["cents"]
        if order["kind"] == "checkout":
            reminders.cancel(customer)
        else:
            reminders.set(customer, at=event.timestamp + 0.305, value=order["id"])
    """
    program.add_step("timer", text, "unpaid[customer]")
    program.uses_event_time = True


@feature(is_step=True, weight=0.5)
def timer_of_another_key(program, random):
    program.declare("""
        async def restock(item, order_id):
            await results.send(key=item, value=["timer_of_another_key", order_id, "due"])
    """)
    program.add_table("restocking", "on_due=restock", kind="Timers")
    program.add_key_mistake("timer of another key", "restocking")
    text = 'restocking.set(order["item"], at=event.timestamp + 0.205, value=order["id"])'
    program.add_step("timer_of_another_key", text, "None")
    program.uses_event_time = True


@step
def ttl(program, random):
    program.declare("""
        async def forget(customer, order_id):
            await results.send(key=str(customer), value=["ttl", order_id, "expired"])
    """)
    program.add_table("recent", "ttl=0.305" + ", on_expire=forget" * (random.random() < 0.5))
    text = 'earlier = recent.get(customer)\nPAUSE\nrecent[customer] = order["id"]'
    program.add_step("ttl", text, "earlier")
    program.uses_event_time = True


def _add_windows(program, name, table, default, windows):
    program.declare(f"""
        async def report_{table}(key, value):
            customer, (start, _) = key
            await results.send(key=str(customer), value=["{name}", round(start % 1000, 3), value])
    """)
    program.add_table(table, f"default={default}, on_window_close=report_{table}", windows)
    program.uses_event_time = True


@step
def session(program, random):
    windows = ".session(0.405, grace=0.1, merge=operator.add)"
    _add_windows(program, "session", "visits", "list", windows)
    text = """
        visits[customer] += [order["id"]]
        if order["kind"] == "checkout":
            visits[customer].close()
    """
    program.add_step("session", text, "None")


@step
def window(program, random):
    windows = random.choice([".tumbling(1, grace=0.2)", ".hopping(2, 1, grace=0.2)"])
    _add_windows(program, "window", "revenue", "int", windows)
    program.add_step("window", 'revenue[customer] += order["cents"]', "revenue[customer].value()")


@feature(is_step=True, weight=0.5)
def window_entry_as_value(program, random):
    program.add_table("clicks", "default=int", ".tumbling(1, grace=0.2)")
    text = "is_first = not clicks[customer]\nclicks[customer] += 1"
    program.add_step("window_entry_as_value", text, "is_first")
    program.uses_event_time = True


@feature(is_step=True, weight=0.5)
def window_changed_in_place(program, random):
    _add_windows(program, "window_changed_in_place", "baskets", "list", ".tumbling(1, grace=0.2)")
    text = 'baskets[customer].value().append(order["id"])'
    program.add_step("window_changed_in_place", text, "None")


@feature(is_step=True, weight=0.5)
def window_assigned(program, random):
    windows = random.choice([".tumbling(1, grace=0.2)", ".hopping(2, 1, grace=0.2)"])
    _add_windows(program, "window_assigned", "calls", "int", windows)
    if "hopping" in windows:
        program.add_mistake("overlapping windows assigned", "calls")
    program.add_step("window_assigned", "calls[customer] = calls[customer].value() + 1", "None")


@feature(is_step=True, weight=0.5)
def previous_window(program, random):
    grace = random.choice([0.2, 1])
    program.add_table("paces", "default=int", f".tumbling(1, grace={grace})")
    if grace < 1:
        program.add_mistake("read of a closed window", "paces")
    program.add_step("previous_window", "paces[customer] += 1", "paces[customer].delta(1)")
    program.uses_event_time = True


@feature(is_step=True, weight=0.5)
def window_into_table(program, random):
    """A window's callback writes a table that the agent reads."""
    program.add_table("closed_totals", "default=int")
    program.declare("""
        async def add_up(key, cents):
            closed_totals[key[0]] += cents
    """)
    program.add_table("seconds", "default=int, on_window_close=add_up", ".tumbling(1, grace=0.2)")
    text = 'seconds[customer] += order["cents"]'
    program.add_step("window_into_table", text, "closed_totals[customer]")
    program.uses_event_time = True


@feature(is_step=True, weight=0.5)
def set_table(program, random):
    program.add_table("tried", kind="SetTable")
    text = """
        is_new = order["item"] not in tried[customer]
        PAUSE
        if order["kind"] == "return":
            tried[customer].discard(order["item"])
        else:
            tried[customer].add(order["item"])
    """
    program.add_step("set_table", text, "is_new")


@feature(is_step=True, weight=0.5)
def sliding_window(program, random):
    program.add_table("lately", "default=int", ".sliding(1, merge=operator.add, grace=0.1)")
    text = 'lately[customer] += order["cents"]'
    program.add_step("sliding_window", text, "lately[customer].value()")
    program.uses_event_time = True


@feature(is_step=True, weight=1.5)
def upsert(program, random):
    key = random.choice(["customer", "customer", "customer", "id", "item"])
    delivery = random.choice(["outbox", "two_phase"])
    program.declare(f'latest_rows = database.upsert("latest_rows", "{key}", "{delivery}")')
    program.sinks.append("latest_rows")
    if key == "customer":
        program.state.append("latest_rows")
    elif key == "item":
        program.add_key_mistake("upsert from two partitions", "latest_rows")
    text = 'PAUSE\nyield {"id": order["id"], "customer": customer, "item": order["item"]}'
    program.add_step("upsert", text, "None")


@feature(weight=2)
def failing_record(program, random):
    """The code raises for one record, before or after it has done everything else."""
    program.has_failing_record = True
    program.steps.insert(random.choice([0, len(program.steps)]), 'int(order["quantity"])')


@feature(weight=0.5)
def window_for_a_list(program, random):
    program.add_input("scans", "customer", weight=2)
    _add_windows(program, "window_for_a_list", "scanned", "int", ".tumbling(1, grace=0.2)")
    program.state.remove("scanned")
    program.add_mistake("window written for a list", "scanned")
    program.declare("""
        @app.agent(topic("scans"))
        async def count_scans(stream):
            async for scans in stream.take(3, within=0.1):
                for scan in scans:
                    scanned[scan["customer"]] += 1
    """)


@feature(weight=0.5)
def equal_key_forms(program, random):
    program.add_input("quotes", "id")
    program.add_mistake("equal keys in several forms", "levels")
    program.declare("""
        levels = app.Table("levels", default=int)


        def level_of(quote):
            return Decimal("1.5" + "0" * (quote["id"] % 8))


        @app.agent(app.topic("quotes", key_serializer="json", value_serializer="json"))
        async def count_levels(stream):
            async for quote in stream.group_by(level_of, name="level"):
                levels[level_of(quote)] += 1
                count = levels[level_of(quote)]
                await results.send(key="1.5", value=["equal_key_forms", quote["id"], count])
    """)


@feature(weight=0.5)
def agents_from_a_loop(program, random):
    program.add_input("eu", "customer")
    program.add_input("us", "customer")
    program.add_mistake("agents with one name", "forward_region")
    program.declare("""
        for region in ("eu", "us"):

            @app.agent(topic(region))
            async def forward_region(stream):
                async for key, order in stream.items():
                    await results.send(key=key, value=["agents_from_a_loop", order["id"]])
    """)


@feature(weight=0.5)
def original_topic(program, random):
    program.add_input("acme", "id")
    program.add_input("zeta", "id")
    program.declare("""
        @app.agent(app.group_by(topic("acme", "zeta"), "item", name="tenant-item"))
        async def meter(stream):
            async for event in stream.events():
                seen = ["original_topic", event.value["id"], event.message.topic]
                await results.send(key=event.value["item"], value=seen)
    """)


@feature(weight=0.5)
def topic_with_two_readers(program, random):
    """A topic feeds a table, and an agent that shares another table with a later stage."""
    program.add_input("plan-changes", "item", is_reference=True)
    program.add_input("usage", "item")
    program.declare("""
        plan_changes = topic("plan-changes")
        rated = topic("rated")
        plans = app.Table("plans", history=3600).follow(plan_changes)
        quotas = app.Table("quotas", default=int)


        @app.agent(topic("usage"))
        async def rate(stream):
            async for item, use in stream.items():
                await rated.send(key=item, value=[use["id"], plans[item].value() or 1])


        @app.agent(plan_changes)
        async def refill(stream):
            async for item, plan in stream.items():
                quotas[item] = 100 * plan


        @app.agent(rated)
        async def draw(stream):
            async for item, (use, cents) in stream.items():
                quotas[item] -= cents
                await results.send(key=item, value=["topic_with_two_readers", use, quotas[item]])
    """)


@feature(weight=0.5)
def bytes_key(program, random):
    program.add_input("title-changes", "item", is_reference=True)
    program.add_input("views", "item")
    program.add_mistake("topic without key_type", "titles")
    program.declare("""
        titles = app.Table("titles").follow(topic("title-changes"))


        @app.agent(app.topic("views", value_serializer="json"))
        async def label(stream):
            async for item, view in stream.items():
                seen = ["bytes_key", view["id"], titles.get(item)]
                await results.send(key=view["item"], value=seen)
    """)


@feature()
def two_stages(program, random):
    """Both stages have state, by different keys, so the first one's order shows in the second."""
    program.add_input("sales", "customer", weight=2)
    program.declare("""
        numbered = topic("numbered")
        sale_counts = app.Table("sale_counts", default=int)
        last_buyers = app.Table("last_buyers")


        @app.agent(topic("sales"))
        async def number(stream):
            async for buyer, sale in stream.items():
                sale_counts[buyer] += 1
                await numbered.send(key=sale["item"], value=[sale["id"], sale_counts[buyer]])


        @app.agent(numbered)
        async def chain(stream):
            async for item, (sale, count) in stream.items():
                await results.send(key=item, value=["two_stages", sale, last_buyers.get(item)])
                last_buyers[item] = [sale, count]
    """)


@feature(weight=0.7)
def join(program, random):
    program.add_input("shipments", "item")
    program.add_input("receipts", "item")
    receipts = 'topic("receipts")'
    if random.random() < 0.4:
        program.inputs["receipts"].has_json_keys = True
        program.add_mistake("join of two key formats", "receipts")
        receipts = 'app.topic("receipts", key_serializer="json", value_serializer="json")'
    program.declare(f"""
        @app.agent(app.join(topic("shipments"), {receipts}, within=(0, 0.505), grace=1))
        async def match(stream):
            async for item, (shipment, receipt) in stream.items():
                await results.send(key=item, value=["join", receipt["id"], shipment["id"]])
    """)


@feature("route")
def missing_group_by(program, random):
    program.inputs["orders"].keyed_by = "id"
    program.add_key_mistake("missing group_by", *program.state)


@feature("route", weight=4)
def group_by(program, random):
    program.inputs["orders"].keyed_by = "id"
    program.route = random.choice(["stream.group_by", "app.group_by"])


@feature("route", weight=2)
def send(program, random):
    program.inputs["orders"].keyed_by = "id"
    program.route = "send"


@feature("route")
def record_without_key(program, random):
    program.has_keyless_record = True


@feature()
def numeric_keys(program, random):
    program.has_numeric_keys = True


@feature()
def undecoded_keys(program, random):
    """The record's key is ``b"17"``, and the table's ``"17"`` or ``17``."""
    program.orders = 'app.topic("orders", value_serializer="json")'


@feature("loop", weight=3)
def concurrency(program, random):
    """As in Faust, such an agent cannot call ``stream.group_by()``."""
    program.loop = "concurrency"
    program.route = program.route.replace("stream.", "app.")
    program.awaits = True


@feature("loop", weight=2)
def take(program, random):
    """Lists have no single event time, so a program that needs one reads single records."""
    if not program.uses_event_time:
        program.loop = "take"
    program.awaits = random.random() < 0.5


@feature("loop")
def noack(program, random):
    if not program.uses_event_time:
        program.loop = "noack"
    program.awaits = random.random() < 0.5


@feature("second agent", weight=3)
def two_agents(program, random):
    program.add_input("returns", "customer", weight=2)
    program.side_inputs.append("returns")
    program.second_agent = "returns"
    program.awaits |= random.random() < 0.5


@feature("second agent", weight=2)
def two_readers(program, random):
    program.second_agent = "orders"
    program.awaits |= random.random() < 0.5


@feature(weight=2)
def faust_app(program, random):
    """A program that needs the options of `onceflow.App` keeps that class."""
    if program.loop != "concurrency":
        program.route = program.route.replace("app.", "stream.")
    has_extensions = re.search(r"history=|app\.(group_by|join)", program.write_source())
    if not (program.uses_event_time or has_extensions):
        program.library = "faust"


@feature()
def strict(program, random):
    """As in the manual's programs."""
    if program.library == "onceflow":
        program.options = ", strict=True, web_enabled=False"


@feature("placement")
def other_partitioner(program, random):
    """Some or all producers use librdkafka's default partitioner. onceflow uses Java's."""
    is_everywhere = random.random() < 0.5
    for name in ["orders", *program.side_inputs * is_everywhere]:
        program.inputs[name].partitioner = "crc32"
    if program.side_inputs and is_everywhere != (program.route == "direct"):
        program.add_key_mistake(PARTITIONERS_DIFFER, *program.state)


@feature("placement", weight=0.5)
def other_partition_count(program, random):
    if not program.side_inputs:
        followed_table(program, random)
    program.inputs[program.side_inputs[0]].partitions += 1
    program.add_mistake("partition counts differ", *program.state)
