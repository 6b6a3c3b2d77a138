"""Keeps the names of an application's repartition topics, whatever flags it is started with.

The topics of `Stream.group_by` are named when agents start, by the role that Kafka has. Those of
`App.group_by` are named at import, and joins and their changelogs are named after them. They have
one of two forms: the *long* form, which repeats the application id, if the application was first
started with ``after=`` or ``--into``, and otherwise the *short* form.

The topics that exist decide. If the import has chosen the other form, the command line starts its
process again with `FORM_VARIABLE`. An application that is started in another way refuses to run.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Collection, Sequence
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final

from onceflow.engine.runtime.topology_description import stream_topics
from onceflow.errors import ConfigError, Unreachable
from onceflow.kafka.admin import Admin
from onceflow.kafka.blocking_requests import describe_topics
from onceflow.kafka.errors import require_listener
from onceflow.limits import ADMIN_ATTEMPT_S
from onceflow.name_suffix import is_elsewhere

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context
    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.runtime.wiring import Parts

FORM_VARIABLE: Final = "ONCEFLOW_GROUP_BY_NAMES"
"""Has the value "long" or "short", and overrides the form that the settings imply."""


def _is_long(context: Context) -> bool:
    if form := os.environ.get(FORM_VARIABLE):
        return form == "long"
    return is_elsewhere() or bool(context.settings.after)


def group_by_prefixes(context: Context) -> tuple[str, str]:
    """Return the prefix of the topics of `App.group_by`, and that of the other form."""
    short = str(context.app.conf.id)
    return (f"{short}-{short}", short) if _is_long(context) else (short, f"{short}-{short}")


def _needed_form(context: Context, existing: Collection[str]) -> str:
    """Return the form of the existing topics if the import has chosen the other one; else ""."""
    names = context.other_names
    others = {*names.values()} - context.repartition_topics
    if any(each in existing for each in names) or not others.intersection(existing):
        return ""
    return "short" if _is_long(context) else "long"


async def check_names(context: Context, clients: Clients) -> None:
    """Raise a ConfigError if a worker would create repartition topics next to the existing ones."""
    names, existing = context.other_names, dict[str, object]()
    if names:
        with suppress(ConfigError):  # ACLs that hide the other names prove that they are not used.
            existing |= await clients.admin.topics([*names, *names.values()])
    if form := _needed_form(context, existing):
        flag, topics = "with" if form == "long" else "without", ", ".join(sorted(existing))
        raise ConfigError(
            f"{context.app.conf.id} has the repartition topics {topics}, which "
            f"got their names when it ran {flag} after= (--after). With the current settings it "
            "would use other topics, and leave their records unread. No records were processed. "
            f"Set the environment variable {FORM_VARIABLE}={form}. See app/docs/blue-green.md."
        )


def adopt_names(parts: Parts, command: Sequence[str] = ()) -> None:
    """Make a process of the command line use the repartition topics that Kafka has. Blocks.

    If the application has to be imported again, the process is replaced by ``command``, or by its
    own command line. If Kafka does not answer, the names stay as they are: a command reports that
    itself, and a worker calls `check_names`.
    """
    own, names = f"{parts.app.conf.id}-", parts.context.other_names
    agents = () if parts.context.has_twin else parts.app.agents.values()
    of_streams = [own + name for agent in agents for name in stream_topics(parts, agent)]
    wanted, existing = sorted({*names, *names.values(), *of_streams}), set[str]()
    if not wanted or is_elsewhere():
        return
    config = parts.clients.config
    with suppress(ConfigError, Unreachable), closing(Admin(config)) as admin:
        require_listener(config.bootstrap_servers)
        existing |= admin.client.ask(
            "describe topics", lambda c, s: describe_topics(c, wanted, s), ADMIN_ATTEMPT_S
        ).keys()
    parts.context.has_predecessor = bool(existing.intersection(of_streams))
    if (form := _needed_form(parts.context, existing)) and FORM_VARIABLE not in os.environ:
        sys.stdout.flush()
        environ = {**os.environ, FORM_VARIABLE: form}
        os.execve(sys.executable, [*(command or sys.orig_argv)], environ)  # noqa: S606 - our own


def may_lack_flag(context: Context) -> bool:
    """Return whether `adopt_names` is worth a connection that nothing else needs."""
    return context.app.conf.version > 1 and not context.settings.predecessor
