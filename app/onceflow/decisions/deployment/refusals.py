"""Selects the changes that do harm if a worker starts with them now."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from onceflow.decisions.deployment.plan import get_method
from onceflow.decisions.deployment.rules import LEFTOVERS, Change, ChangeKind, Method

_UNDONE_CHANGES: Final = frozenset(
    {
        ChangeKind.TABLE_REMOVED,
        ChangeKind.TABLE_REDECLARED,
        ChangeKind.OUTBOX_SINK_REMOVED,
        ChangeKind.TWO_PHASE_SINK_REMOVED,
        *LEFTOVERS,
        ChangeKind.RECORDS_ABANDONED,
    }
)
"""What old code seems to do during a rolling restart that adds a sink, or adds or drops a table."""


def list_harmful_changes(
    changes: Sequence[Change], ignored: Sequence[str], *, has_peers: bool, is_restart: bool = False
) -> list[Change]:
    """Return the changes whose method was not followed, and whose effect is not accepted.

    Args:
        changes: The changes, without those of tables that neither have nor can get entries.
        ignored: The setting ``ignore_diagnostics``.
        has_peers: Whether workers of the stored program still run.
        is_restart: Whether this worker has the same tables and sinks as at its last start. It
            then removes nothing: the running workers keep what they have added.
    """
    if is_restart and has_peers:
        changes = [each for each in changes if each.kind not in _UNDONE_CHANGES]
    return [each for each in changes if _is_harmful(each, ignored, has_peers=has_peers)]


def _is_harmful(change: Change, ignored: Sequence[str], *, has_peers: bool) -> bool:
    method = get_method(change, ignored)
    if change.rule.needs_acceptance or change.kind in LEFTOVERS:
        return not change.is_accepted(ignored)
    return method is Method.REBUILD or (has_peers and not method.is_rolling)
