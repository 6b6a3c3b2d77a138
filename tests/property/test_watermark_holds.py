"""A hold and its inverse must agree, or entries would fire out of order (INV-DUE-1)."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from onceflow.decisions.event_time.watermark_holds import (
    NO_HOLD,
    StageTiming,
    UpstreamStage,
    WatermarkHold,
)

durations, times = st.integers(0, 30), st.integers(0, 200)
timings = st.builds(
    StageTiming,
    grace_ms=durations,
    tolerance_ms=durations,
    step_ms=st.sampled_from([0, 5, 20]),
    before_end_ms=st.integers(1, 4),
    excess_ms=durations,
    excess_until_ms=times,
)


def build_holds(earlier):
    stages = st.lists(st.builds(UpstreamStage, timings, earlier, durations), min_size=1, max_size=2)
    return st.builds(WatermarkHold, stages.map(tuple), durations)


holds = st.recursive(st.just(NO_HOLD), build_holds, max_leaves=3)


@given(holds, times)
def test_the_inverse_is_the_first_input_that_reaches_a_time(hold, at_ms):
    input_ms = hold.to_input_ms(at_ms)
    assert hold.to_table_ms(input_ms - 1) < at_ms <= hold.to_table_ms(input_ms)


@given(holds, times)
def test_a_held_watermark_neither_falls_nor_passes_its_input(hold, at_ms):
    assert hold.to_table_ms(at_ms - 1) <= hold.to_table_ms(at_ms) <= at_ms
