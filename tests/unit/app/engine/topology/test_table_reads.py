"""A table counts as only read if the source of a callback shows no other use of it."""

from types import SimpleNamespace

import pytest

import onceflow
from onceflow.engine.topology.table_reads import find_tables_only_read, find_tables_unchanged

app = onceflow.App("reads")
plain = app.Table("plain")
windows = app.Table("windows", default=int).tumbling(60, grace=0)
holder, by_name = SimpleNamespace(plain=plain), {"plain": plain}


class LazyProxy:
    evaluations = 0

    @property
    def __class__(self):
        LazyProxy.evaluations += 1
        return dict


proxy = LazyProxy()


def reads(key):
    return key in plain, plain.get(key), plain["k"], windows[key].value(), proxy[key]


def reads_attribute(key):
    return [holder.plain[each] for each in key]


def reads_and_assigns(key):
    plain[key] = plain.get(key) + windows[key].value()


def calls_a_writer(key):
    if key not in plain:
        deletes(key)


def deletes(key):
    plain.pop(key)


def passes_it_on(key):
    print(plain[key], plain)


def writes_through_a_dict(key):
    by_name["plain"][key] = 1


def writes_through_get(key):
    by_name.get("plain")[key] = 1


@pytest.mark.parametrize(
    ("function", "names"),
    [
        (reads, {"plain", "windows"}),
        (reads_attribute, {"plain"}),
        (reads_and_assigns, {"windows"}),
        (calls_a_writer, set()),
        (passes_it_on, set()),
        (writes_through_a_dict, set()),
        (writes_through_get, set()),
        (eval("lambda key: plain.get(key)"), set()),
    ],
)
def test_only_evident_reads_count(function, names):
    LazyProxy.evaluations = 0
    assert find_tables_only_read(function, [plain, windows.table]) == names
    assert LazyProxy.evaluations == 0


def adds_a_member(key):
    plain[key].add(1)


def assigns_a_field(key):
    account = plain.get(key)
    account.cents += 1


def extends_a_list(key):
    items = plain[key]["items"]
    items += [1]


def calls_a_method_of_an_item(key):
    if basket := plain[key]:
        for item in basket.items:
            item.discount(10)


def passes_a_value_on(key):
    account = plain[key]
    holder.deposit(account)


async def enriches(order):
    customer = plain[order["id"]]
    order["name"] = customer["name"].upper()
    order["count"] = len(customer.get("orders"))
    await holder.send(value=[order, customer])


@pytest.mark.parametrize(
    "function",
    [adds_a_member, assigns_a_field, extends_a_list, calls_a_method_of_an_item, passes_a_value_on],
)
def test_a_value_that_was_read_may_be_changed_in_place(function):
    assert find_tables_only_read(function, [plain]) == {"plain"}
    assert find_tables_unchanged(function, [plain]) == set()


def test_a_lookup_changes_nothing():
    assert find_tables_unchanged(enriches, [plain]) == {"plain"}
