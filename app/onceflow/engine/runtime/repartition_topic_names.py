"""Keeps the names of repartition topics stable, whatever flags a worker starts with.

The names of `App.group_by` topics have one of two forms, depending on the application's
first start:

- The *long* form starts with ``<app id>-<app id>``. It is used if the application was
  first started with ``after=`` or ``--into``.
- The *short* form starts with ``<app id>``, and is used otherwise.

Joins and their changelogs are named after these topics.

`App.group_by` has to choose a form when the application is imported, before anything is
read from Kafka. It goes by the current flags, so it chooses wrongly if the flags have
changed since the first start. This module detects the mistake by checking which topics
exist in Kafka. The CLI then restarts its process, with the correct form in the
environment variable `FORM_VARIABLE`. An application that was not started by the CLI
raises an error instead.

`Stream.group_by` does not have this problem. It names its topics when the agents start.
By then, the worker has read from Kafka whether this application version has a predecessor.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Collection, Sequence
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final

from onceflow.engine.runtime.topology_description import get_group_by_topics
from onceflow.errors import ConfigError, Unreachable
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.blocking_admin_requests import describe_topics
from onceflow.kafka.errors import check_local_broker_listens
from onceflow.limits import ADMIN_ATTEMPT_S
from onceflow.output_name_suffix import has_name_suffix

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.worker_context import WorkerContext
    from onceflow.engine.runtime.component_wiring import EngineComponents

FORM_VARIABLE: Final = "ONCEFLOW_GROUP_BY_NAMES"
"""The environment variable that selects the naming scheme of `App.group_by` topics.

With "long", the topic names contain the application id twice. With "short", they contain it once.
"""


def _uses_long_names(context: WorkerContext) -> bool:
    if form := os.environ.get(FORM_VARIABLE):
        return form == "long"
    return has_name_suffix() or bool(context.settings.after)


def get_group_by_topic_prefixes(context: WorkerContext) -> tuple[str, str]:
    """Return both possible name prefixes of the repartition topics of `App.group_by`.

    The short prefix is ``<app id>``, and the long one is ``<app id>-<app id>``. The prefix
    that this process uses comes first.
    """
    short = str(context.app.conf.id)
    return (f"{short}-{short}", short) if _uses_long_names(context) else (short, f"{short}-{short}")


def _find_required_name_form(context: WorkerContext, existing: Collection[str]) -> str:
    """Return the naming scheme that this worker must switch to, or "" to keep its names.

    Repartition topics have either long or short names. ``existing`` lists the topics that
    exist in Kafka. The worker must switch if none of its repartition topics exists under the
    current scheme, but at least one exists under the other scheme.

    Returns:
        "long" (names contain the app id twice), "short" (names contain it once), or "" if the
        current names are right.
    """
    names = context.other_names
    others = {*names.values()} - context.repartition_topics
    if any(each in existing for each in names) or not others.intersection(existing):
        return ""
    return "short" if _uses_long_names(context) else "long"


async def check_repartition_names(context: WorkerContext, clients: KafkaClients) -> None:
    """Raise `ConfigError` if this worker would use the wrong names for repartition topics.

    The names of `App.group_by` topics have a long and a short form; see the module docstring.
    If the topics exist in Kafka only in the form that this worker does not use, the worker
    would leave their records unread.
    """
    names, existing = context.other_names, dict[str, object]()
    if names:
        with suppress(ConfigError):  # ACLs that hide the other names prove that they are not used.
            existing |= await clients.admin.describe_topics([*names, *names.values()])
    if form := _find_required_name_form(context, existing):
        flag, topics = "with" if form == "long" else "without", ", ".join(sorted(existing))
        raise ConfigError(
            f"{context.app.conf.id} has the repartition topics {topics}, which "
            f"got their names when it ran {flag} after= (--after). With the current settings it "
            "would use other topics, and leave their records unread. No records were processed. "
            f"Set the environment variable {FORM_VARIABLE}={form}. See app/docs/blue-green.md."
        )


def adopt_repartition_names(components: EngineComponents, command: Sequence[str] = ()) -> None:
    """Restart this CLI process if its repartition topic names differ from those in Kafka.

    The names are chosen when the application is imported, so only a new process can change
    them. The new process runs ``command``, by default the current command line.

    This function blocks while it queries Kafka. If Kafka does not respond, the names stay
    unchanged.
    """
    own, names = f"{components.app.conf.id}-", components.context.other_names
    agents = () if components.context.has_other_version else components.app.agents.values()
    of_streams = [own + name for agent in agents for name in get_group_by_topics(components, agent)]
    wanted, existing = sorted({*names, *names.values(), *of_streams}), set[str]()
    if not wanted or has_name_suffix():
        return
    config = components.clients.config
    # A CLI command reports a connection error itself, and a worker later calls
    # `check_repartition_names`.
    with suppress(ConfigError, Unreachable), closing(KafkaAdmin(config)) as admin:
        check_local_broker_listens(config.bootstrap_servers)
        existing |= admin.client.run_request(
            "describe topics", lambda c, s: describe_topics(c, wanted, s), ADMIN_ATTEMPT_S
        ).keys()
    components.context.has_predecessor = bool(existing.intersection(of_streams))
    if (
        form := _find_required_name_form(components.context, existing)
    ) and FORM_VARIABLE not in os.environ:
        sys.stdout.flush()
        environ = {**os.environ, FORM_VARIABLE: form}
        # The names are chosen when the application is imported, so other names need a new process.
        os.execve(sys.executable, [*(command or sys.orig_argv)], environ)  # noqa: S606 - our own


def may_need_other_repartition_names(context: WorkerContext) -> bool:
    """Return whether this process may have chosen the wrong names for repartition topics.

    If so, the caller should look up the existing names in Kafka.

    The names depend on whether the application was first started as an upgrade, with
    ``App(after=...)``. A later start may omit that option. So the result is True if the
    app's ``version`` is above 1, and no previous version is configured.
    """
    return context.app.conf.version > 1 and not context.settings.predecessor
