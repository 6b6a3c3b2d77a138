"""Only an agent that may have run with a behaviour keeps it."""

import pytest

from onceflow.decisions.commit.offset_metadata_codec import OffsetBackupRecord
from onceflow.decisions.compatibility import KeptBehavior
from onceflow.decisions.upgrade.table_manifest import Manifest
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.agent_behaviors import (
    DeclaredAgent,
    EarlierDeployment,
    build_choice_records,
    is_kept_by_agent,
)
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.engine.metadata.values import StoredRelease
from onceflow.ids import Partition

IGNORED = KeptBehavior.KEY_ORDER_IGNORED


def store(agents, choices=(), version=3, release="0.3.0", renamed=()):
    """Return a deployment of ``shop`` that has read ``orders`` and ``shop-by-card``."""
    position = OffsetBackupRecord("id", 0, "of1:abc:1:0:r:0", is_last=False)
    records = [
        kinds.RELEASE.encode(None, StoredRelease(release, is_assumption=False)),
        *[kinds.POSITION.encode(Partition(e, 0), position) for e in ("orders", "shop-by-card")],
        *build_choice_records({(IGNORED, name): each for name, each in dict(choices).items()}),
    ]
    if agents is not None:
        manifest = Manifest(agents=tuple(agents.split()), format_version=version)
        records.append(kinds.MANIFEST.encode(None, manifest))
    return EarlierDeployment("shop", NO_METADATA.with_records(records), dict(renamed))


CASES = {
    "known": (store("m.a m.b"), "orders", True),
    "added": (store("m.a"), "orders", False),
    "in another module": (store("m.a __main__.b"), "refunds", True),
    "named like an agent that stays": (store("m.a other.b"), "orders", False),
    "perhaps renamed": (store("m.a m.c"), "orders", True),
    "perhaps renamed, on a generated topic": (store("m.a m.c"), "shop-v2-by-card", True),
    "replacement on another input": (store("m.a m.c"), "refunds", False),
    "declared as renamed": (store("m.a m.c", renamed={"m.b": "m.c"}), "refunds", True),
    "added while another is renamed": (store("m.c", renamed={"m.a": "m.c"}), "orders", False),
    "added beside a generated agent": (store("m.a shop-join"), "orders", False),
    "had a pending topic": (store("m.a m.b m.b-pending"), "orders", False),
    "renamed with a pending topic": (store("m.a m.c m.c-pending"), "orders", False),
    "no manifest": (store(None), "refunds", True),
    "the setting goes back": (store("m.a m.b m.b-pending", release="0.4.0"), "orders", True),
    "known without the arguments": (store("m.a m.b", version=4), "orders", False),
    "replaces an agent without them": (store("m.a m.c", version=4), "orders", False),
    "replaces one that keeps it": (store("m.a m.c", {"m.c": True}, 4), "orders", True),
    "after a rollback": (store("m.a m.b", {"m.b": False}), "orders", False),
    "added during a rollback": (store("m.a m.b", {"m.a": False}), "orders", True),
    "removed and added again": (store("m.a", {"m.b": True}, 4), "orders", True),
}


@pytest.mark.parametrize(("deployment", "source", "is_kept"), CASES.values(), ids=CASES)
def test_an_agent_keeps_a_behavior_unless_it_is_proven_new(deployment, source, is_kept):
    agent = DeclaredAgent("shop-v2", "m.b", [source], ["m.a", "m.b", "other.b", "shop-v2-join"])
    assert is_kept_by_agent(IGNORED, agent, [deployment]) is is_kept


def test_a_restore_considers_the_savepoint_and_what_ran_after_it():
    agent = DeclaredAgent("shop", "m.b", ["orders"], ["m.a", "m.b"])
    assert is_kept_by_agent(IGNORED, agent, [store("m.a"), store("m.a m.b")])
    assert not is_kept_by_agent(IGNORED, agent, [store("m.a"), store("m.a m.b", {"m.b": False})])
