"""Lets an application write elsewhere: ``onceflow worker MODULE:APP --into _v2``.

Its id, the topics that it sends to, and the tables and folders of its sinks get this end. So all
that it shares with the application of the plain names is the input, whose topics keep their names.
Which ones these are follows from the code, so it is looked at in a process of its own before.
"""

from __future__ import annotations

import os
from typing import Final

INTO: Final = "ONCEFLOW_INTO"
"""Variable with the end of all names."""

INPUTS: Final = "ONCEFLOW_INTO_INPUTS"
"""Variable with the topics that keep their names, between commas."""


def is_elsewhere() -> bool:
    """Return whether this process writes elsewhere."""
    return bool(os.environ.get(INTO))


def named(name: str) -> str:
    """Return the name that an application, a table or a folder has here."""
    return name + os.environ.get(INTO, "")


def app_beside(app_id: str) -> str:
    """Return the application beside which one writes elsewhere; "" if it does not."""
    return app_id.removesuffix(os.environ[INTO]) if is_elsewhere() else ""


def topic_named(name: str, app_id: str) -> str:
    """Return the name that a topic of an application has here."""
    is_input = name in os.environ.get(INPUTS, "").split(",")
    return name if is_input or name.startswith(f"{app_id}-") else named(name)
