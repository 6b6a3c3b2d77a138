"""All applications follow one set of rules, so only readers of stored data name a release."""

from __future__ import annotations

import re

import pytest

import onceflow
from codebase.sources import expect_none, production
from harness.releases.versions import COMMITS

MAY_NAME_RELEASES = {
    "engine.metadata.stored_facts": "it derives the facts from what each release stored",
    "settings": "the setting compatibility rejects the releases whose rules are gone",
    "engine.adapter.worker": "it finds the coordinator directory that all versions shared",
    "engine.clients.upgrade_role_writer": "a transaction may be open under another id",
    "engine.context.upgrade_role_enforcement": "it reads version records without a lineage",
    "engine.metadata.key_ranges": "it finds the offsets whose idempotency keys were shared",
    "engine.metadata.records": "it defines the format that all metadata records share",
    "engine.metadata.store": "it reads backups of the offset backup topic's own offsets",
    "engine.metadata.values": "it reads records without the time of a replay",
    "engine.runtime.deployment_review": "it reads manifests without a program",
    "engine.upgrade.dead_letter_reader": "it reads version records without a lineage",
    "engine.upgrade.key_switch": "it waits for the workers whose idempotency keys are shared",
    "kafka.committed_offsets": "it reads offset metadata that is no commit marker",
    "observe.log_events": "it documents the wait for the workers whose keys are shared",
    "operate.dlq.dead_letters": "it reads receipts without a partition, and headers without a mode",
    "operate.replay.state_comparison": "it reads entries without state hints",
    "operate.savepoint.manifest": "it reads savepoints without the last rescale",
    "operate.upgrade.dead_letter_impact": "it reads dead letters without a mode",
    "operate.upgrade.finish": "it finds the topics of a version without a manifest",
    "operate.upgrade.legacy_state_edits": "it finds edits that no metadata record mentions",
    "serialization.tables.unhinted_entries": "it reads entries without state hints",
    "sinks.iceberg.lost_snapshots": "it reads snapshots without offsets in their summary",
}
"""The modules of ``onceflow`` that may name a release, each with its reason."""

NUMBERS = "|".join(map(re.escape, {*COMMITS, onceflow.__version__}))
RELEASE = re.compile(
    rf"(?<![\d.])({NUMBERS})(?!\.?\d)|\b(onceflow|releases?) \d+\.\d"
    r"|\b(earlier|older|old|former|previous) (onceflow )?releases?\b",
    re.IGNORECASE,
)


def find_release_names(text: str) -> list[str]:
    """Return the mentions of releases, also those that a line break divides."""
    return [each[0] for each in RELEASE.finditer(re.sub(r'[\s#"]+', " ", text))]


def test_only_readers_of_stored_data_name_a_release():
    found = {
        module.name.removeprefix("onceflow."): names
        for module in production()
        if (names := find_release_names(module.text))
    }
    unlisted = [f"{name}: {found[name]}" for name in found.keys() - MAY_NAME_RELEASES.keys()]
    stale = [f"{name}: names no release" for name in MAY_NAME_RELEASES.keys() - found.keys()]
    expect_none(unlisted + stale)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('if release == "0.1.3":', ["0.1.3"]),
        ("As in 0.3.0.", ["0.3.0"]),
        ("Those of onceflow 0.1.", ["onceflow 0.1"]),
        ("# Earlier\n    # releases did not.", ["Earlier releases"]),
        ('host = "10.0.1.3"; wait_s = 0.5  # It releases the lock of Faust 0.15.3.', []),
    ],
)
def test_mentions_of_releases_are_recognised(text, expected):
    assert find_release_names(text) == expected
