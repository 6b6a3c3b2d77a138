"""A table counts as only read if the source of a callback shows no other use of it."""

from types import SimpleNamespace

import pytest

import onceflow
from onceflow.engine.topology.table_reads import find_tables_only_read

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
