"""Entries expire on time and once, whatever an operator does (INV-TTL-1, INV-TTL-2)."""

from __future__ import annotations

import re

import pytest

from onceflow.simulation.runner import run_in_subprocesses

EXPECTED = {
    "carried": "switched, a, switched, a b, True, a b c",
    "rebuilt": "switched, a, switched, a b, True, a b c",
    "added": "True switched, , , a b c, d e",
    "shortened": "True switched, a, a b c, a b c, d e",
    "removed": "True switched, , , , a b c d e",
    "carried_wall_clock": "True switched a",
    "rebuilt_wall_clock": r"ConfigError.*wall-clock TTL and on_expire \(carts\).*",
    "rebuilt_with_a_shorter_ttl": r'.*on_expire.*1 would fire in neither version, such as "k120".*',
    "rebuilt_with_a_longer_ttl": r'.*on_expire.*1 would fire in both versions, such as "k80".*',
    "comparison_during_a_backlog": r"3 stored, 0 of \d: \(\[\], \[\], \[\]\)",
    "state_commands": r"\{'b': 2, 'c': 3, 'd': 4\} carts has no entry with the key 'a'.* "
    r"\{'b': 7, 'c': 3, 'e': 5\} \{'e': 5, 'f': 6\}",
    "scan_of_a_repartitioned_table": r"\{'2': 2\}",
    "edit_before_on_expire": r".*has expired, but on_expire has not been called.*",
    "bounded_run": r"""40 \[b'"40"'\]""",
}

REGULAR = ("carried", "added", "rebuilt_with_a_shorter_ttl", "state_commands", "bounded_run")


@pytest.mark.parametrize(
    "scenarios",
    [REGULAR, pytest.param(sorted(EXPECTED.keys() - {*REGULAR}), marks=pytest.mark.long)],
    ids=["regular", "others"],
)
def test_operations_respect_the_ttl(scenarios):
    unexpected = {
        name: result
        for name, result in run_in_subprocesses("simulation.ttl_operations:play", scenarios)
        if not re.fullmatch(EXPECTED[name], str(result), re.DOTALL)
    }
    assert not unexpected, "\n".join(map(str, unexpected.items()))
