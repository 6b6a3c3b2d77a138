"""Small plots of the status page."""

from __future__ import annotations

import re

import pytest

from onceflow.http.chart_layout import HEIGHT, WIDTH, layout_trend_plot
from onceflow.http.status_page import format_rate


def test_a_plot_lies_within_its_box_with_now_at_the_right():
    drawn = layout_trend_plot([(600.0, 0.0), (300.0, 150.0), (0.0, 75.0)])
    assert drawn is not None
    points = [tuple(map(float, pair)) for pair in re.findall(r"([\d.]+) ([\d.]+)", drawn.line)]
    assert points == [(0, HEIGHT), (WIDTH / 2, HEIGHT / 4), (WIDTH, HEIGHT * 5 / 8)]
    assert (drawn.top, drawn.last, drawn.highest) == (200, 75.0, 150.0)
    assert drawn.area.endswith(f"L600.0 {HEIGHT}z")


@pytest.mark.parametrize(
    ("value", "top"), [(0, 1), (0.4, 1), (1, 1), (3, 5), (10, 10), (11, 20), (999, 1000)]
)
def test_the_upper_edge_is_a_round_number(value, top):
    drawn = layout_trend_plot([(5.0, value)])
    assert drawn is not None
    assert drawn.top == top


def test_without_values_nothing_is_drawn():
    assert layout_trend_plot([]) is None


def test_rates_are_formatted_readably():
    assert [format_rate(each) for each in (0.0, 0.4, 9.96, 12.4, 61_234.5)] == [
        "0",
        "0.4",
        "10.0",
        "12",
        "61,234",
    ]
