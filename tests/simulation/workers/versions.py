"""The names that the versions of a generated application have in Kafka."""

from __future__ import annotations

import re

from onceflow.engine.clients.topic_creation import ROWS_SUFFIX
from onceflow.simulation.kafka import Cluster
from simulation.workers.model import APP_ID

_OWN_PREFIX = re.compile(rf"^{APP_ID}(?:-v(\d))?[-.]")
_VERSIONED = re.compile(rf"{APP_ID}(-v\d)?-|_v\d")


def app_id(version: int) -> str:
    return APP_ID if version == 1 else f"{APP_ID}-v{version}"


def owner_of(name: str) -> int | None:
    """Return the version that a topic or a transactional id belongs to; None if all share it."""
    if found := _OWN_PREFIX.match(name):
        return int(found[1] or 1)
    return 1 if name.endswith("-repartition") else None


def common_name(name: str) -> str:
    """Return the name of a topic or a table without the parts that depend on the version."""
    return _VERSIONED.sub("", name)


def internal_topics(kafka: Cluster, version: int) -> list[str]:
    """Return the topics through which a version sends records to its own agents."""
    names = (name for name in kafka.topics() if owner_of(name) in (version, None))
    suffixes = "-repartition", "-pairs", "-results", ROWS_SUFFIX
    return [name for name in names if name.endswith(suffixes)]
