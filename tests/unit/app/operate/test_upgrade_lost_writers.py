"""A standby's plan may be older than the writes that its manifest shows."""

import pytest

from onceflow.decisions.dataflow import Access, Edge, EdgeOrigin
from onceflow.decisions.upgrade.table_manifest import Manifest, ShadowPlan, StoredEdge
from onceflow.operate.upgrade.status import _list_lost_writers


@pytest.mark.parametrize(
    ("access", "origin", "agent", "is_lost"),
    [
        (Access.WRITES, EdgeOrigin.HINT, "add", False),
        (Access.USES, EdgeOrigin.HINT, "add", True),
        (Access.WRITES, EdgeOrigin.INHERITED, "add", True),
        (Access.WRITES, EdgeOrigin.HINT, "another", True),
    ],
)
def test_a_writer_is_lost_unless_it_exists_and_has_written(access, origin, agent, is_lost):
    plan = ShadowPlan(lost_writers={"totals": ["agent:add"]})
    edge = StoredEdge(Edge("agent:add", access, "totals"), origin, 0, None)
    manifest = Manifest({}, agents=(agent,), edges=(edge,))
    assert dict(_list_lost_writers(plan, manifest)) == (plan.lost_writers if is_lost else {})
