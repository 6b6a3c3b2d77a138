"""The savepoint benchmark notices wrong entries."""

from __future__ import annotations

import pytest

from bench.restore import row
from bench.savepoint import count_wrong_entries


@pytest.mark.parametrize(
    ("updates", "wrong"),
    [
        pytest.param([b'"9"', b'"8"'], 0, id="rolled-back"),
        pytest.param([b'"8"', b'"9"'], 1, id="too-new"),
        pytest.param([b'"7"'], 1, id="too-old"),
        pytest.param([b'"8"', None], 1, id="deleted"),
        pytest.param([], 1, id="missing"),
    ],
)
def test_every_entry_needs_its_value_at_the_cut(updates, wrong):
    changelog = [([row(0)["key"]], [row(0)["value"]]), ([row(1)["key"]] * len(updates), updates)]
    assert count_wrong_entries(changelog, 2, {1: 1}) == wrong
