"""A version that replaces another one accepts the entries that the other version accepted."""

import re

from onceflow.simulation.runner import run_in_subprocesses

LENGTHS = [1_500_000, 1_500_002]
EXPECTED = {
    # A new dead-letter topic has room for headers.
    **dict.fromkeys(
        ("renamed_table", "rebuilt_table"), str((LENGTHS, [4_016_484, 4_000_100, 4_000_100]))
    ),
    "rollback": str((LENGTHS, [4_000_100] * 3)),
    "into": str((LENGTHS, [4_000_100] * 4)),
}


def test_raised_limits_are_inherited_or_the_standby_names_the_entry():
    scenarios = [*EXPECTED, "lower_producer_limit"]
    found = dict(run_in_subprocesses("simulation.size_limits:play", scenarios))
    refusal = str(found.pop("lower_producer_limit"))
    assert found == EXPECTED
    assert re.match(r'ConfigError.*shop-v2-texts-changelog.*"all".*limit is 1000000', refusal)
