"""Which stored entries an audit takes for the replayed ones."""

from __future__ import annotations

import datetime as dt
from zoneinfo import ZoneInfo

import pytest

import onceflow
from onceflow.engine.records.json_notes import BY_TYPE, with_state, write_value
from onceflow.engine.tables.shapes import shape_of
from onceflow.operate.past_rows import _is_same

PLAIN = b'{"cents":5}'
NOON = dt.datetime(2026, 1, 1, 12, tzinfo=ZoneInfo("Europe/Berlin"))


def noted(**state):
    return with_state(PLAIN, state, BY_TYPE)


@pytest.mark.parametrize(
    ("stored", "made", "is_same"),
    [
        (PLAIN, noted(cents=5), True),
        (write_value(dt.datetime.fromisoformat(NOON.isoformat()))[0], write_value(NOON)[0], True),
        (b'{"cents":4}', noted(cents=5), False),
        (noted(cents=5, hidden=1), noted(cents=5, hidden=2), False),
        (None, noted(cents=5), False),
    ],
    ids=["class", "zone", "other-value", "other-state", "missing"],
)
def test_an_audit_accepts_an_entry_that_lacks_only_its_state_note(stored, made, is_same):
    shape = shape_of(onceflow.App("shop").Table("totals"))
    assert _is_same(shape, stored, made) is is_same
