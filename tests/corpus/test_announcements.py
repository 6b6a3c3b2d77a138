"""The changelog announces every difference from the last release that a comparison accepts."""

from __future__ import annotations

import re

from corpus.catalogue import LAST
from corpus.generated.intended import CHANGES
from corpus.intended import INTENDED
from harness.releases.versions import CHANGELOG

STEPS = re.compile(
    r"^### (?:Wrong results fixed|Action required)$(.*?)(?=^#|\Z)", re.MULTILINE | re.DOTALL
)


def find_unannounced(quotations, changelog):
    """Return the quotations that are in no upgrade step or corrected result after `LAST`."""
    steps = "".join(STEPS.findall(changelog.partition(f"\n## {LAST}\n")[0]))
    return [each for each in quotations if each not in steps]


def test_every_rule_quotes_its_upgrade_step():
    quotations = [*CHANGES, *(each.reason for each in INTENDED if LAST in each.releases)]
    assert find_unannounced(quotations, CHANGELOG.read_text("utf-8")) == []


def test_only_the_steps_of_the_next_release_announce_a_difference():
    changelog = (
        "## Next\n### Wrong results fixed\n- Sums\n### Action required\n- Keys\n### Added\n- Joins"
        f"\n## {LAST}\n### Action required\n- Timers\n"
    )
    assert find_unannounced(["Sums", "Keys", "Joins", "Timers"], changelog) == ["Joins", "Timers"]
