"""The metadata rows that a shuffle writes to all partitions."""

from __future__ import annotations

from onceflow.columns.window_state_codec import GRACE_KEY, SIZE_KEY
from onceflow.operate.rescale.event_time_merge import _merge_metadata_rows, _PartitionSummary


def test_merge_takes_the_lowest_close_time():
    old = [_PartitionSummary({GRACE_KEY: row}) for row in (b"[0,1000]", b"[5,900]")]
    assert _merge_metadata_rows(old) == {GRACE_KEY: b"[5,900]"}
    assert _merge_metadata_rows([*old, _PartitionSummary({})]) == {GRACE_KEY: None}


def test_merge_ignores_the_definition_in_an_empty_partition():
    old = [_PartitionSummary({SIZE_KEY: b"1"}), _PartitionSummary({SIZE_KEY: b"2"}, has_rows=True)]
    assert _merge_metadata_rows(old) == {SIZE_KEY: b"2"}
