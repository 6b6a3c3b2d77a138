"""The topic in which workers exchange their `StandbyHint` records, outside of transactions."""

from __future__ import annotations

from typing import Final

STANDBY_TOPIC_CONFIG: Final = {"retention.ms": "3600000"}
"""Only the last seconds of the topic are ever read."""


def standby_topic_name(app_id: str) -> str:
    return f"{app_id}-onceflow-standbys"
