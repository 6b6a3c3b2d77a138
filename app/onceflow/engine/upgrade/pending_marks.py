"""Recognizes the tables in which agents in key order mark their finished records."""

from __future__ import annotations

from collections.abc import Iterable

from onceflow.engine.clients.topic_creation import PENDING_SUFFIX


def map_pending_topics(topics: Iterable[str]) -> dict[str, str]:
    """Map each pending topic among ``topics`` to the changelog of its marks."""
    pending = sorted(each for each in topics if each.endswith(PENDING_SUFFIX))
    return {each: f"{each.removesuffix(PENDING_SUFFIX)}-finished-changelog" for each in pending}
