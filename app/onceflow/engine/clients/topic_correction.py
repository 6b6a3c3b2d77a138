"""Decides which settings of the application's own topics must change, and changes them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from onceflow.engine.clients.topic_creation import (
    can_retention_delete_live_keys,
    has_finite_retention,
)
from onceflow.errors import OnceflowError, Unreachable
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.client_factories import AdminClientProvider

log = EventLogger(__name__)

COMPACT_ONLY: Final = {"cleanup.policy": "compact"}


def plan_changelog_correction(
    config: Mapping[str, str], declared: Mapping[str, str], *, is_log_of_operations: bool
) -> dict[str, str]:
    """Return the settings that keep retention from deleting state from a changelog.

    ``config`` is what the topic has. What the program has ``declared`` is left alone.
    """
    if not can_retention_delete_live_keys(config):
        return {}
    default = "delete" if is_log_of_operations or has_finite_retention(declared) else "compact"
    if "delete" not in declared.get("cleanup.policy", default):
        return {**COMPACT_ONLY}
    return {
        name: "-1"
        for name in ("retention.ms", "retention.bytes")
        if declared.get(name, "-1") == "-1" != config.get(name, "-1")
    }


async def try_set_topic_config(
    clients: AdminClientProvider, name: str, config: Mapping[str, str]
) -> OnceflowError | None:
    """Change settings of a topic. Return the error if the brokers respond with one.

    Only a lasting `ConfigError` is certain to be a refusal. Any other error may pass.
    """
    try:
        await clients.factories.set_configs(clients.admin, {name: config})
    except Unreachable:
        raise
    except OnceflowError as error:  # Managed services use many different error codes.
        return error
    log.info(LogEvent.TOPIC_CORRECTED, topic=name, settings=dict(config))
    return None
