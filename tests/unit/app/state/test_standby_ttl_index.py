"""Nothing expires in a standby replica, so its TTL index must shrink by other means."""

from __future__ import annotations

from contextlib import closing

import pytest

from harness.state.task_stores import TABLES, open_store
from onceflow.serialization.stored_value import encode_write_time
from onceflow.state.task_store import TableChanges
from onceflow.state.ttl_codec import split_index_key
from onceflow.state.ttl_index import TtlIndexLayout, ttl_index_name


@pytest.mark.parametrize("layout", TtlIndexLayout)
def test_the_index_has_one_entry_for_each_row(tmp_path, layout):
    table = TABLES[0]
    with closing(open_store(tmp_path)) as store:
        store.is_standby = True
        list(store.open_ttl_index(table, layout, now_ms=1_000))
        writes = [(b"a", 10), (b"b", 20), (b"a", 30), (b"a", 30), (b"b", None)]
        for position, (key, time_ms) in enumerate(writes, 1):
            rows = [(key, time_ms and b"1" + encode_write_time(time_ms))]
            store.apply({table: TableChanges(rows, (), position)}, now_ms=1_000)
        *keys, _offset = store.scan_keys(ttl_index_name(table))
    assert [*map(split_index_key, keys)] == [(30, b"a")]
