"""Asks Amazon ECS for the memory limit of the task that this process belongs to.

ECS applies a task's limit to a parent of the container's control group. With cgroup version 2, and
on Fargate, a container may not see that parent.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Final, NamedTuple

ENDPOINT_VARIABLES: Final = ("ECS_CONTAINER_METADATA_URI_V4", "ECS_CONTAINER_METADATA_URI")
"""ECS sets these to the task metadata endpoint, in the versions 4 and 3."""

_TIMEOUT_S: Final = 1.0
"""For connecting and for each read, which delay a start. The endpoint is on the same host."""


class TaskMemory(NamedTuple):
    """The limit of a task, or the reason why it is unknown. Outside ECS, both are None."""

    limit_bytes: int | None = None
    problem: str | None = None


def fetch_task_memory(environ: Mapping[str, str]) -> TaskMemory:
    """Return the task's memory limit. This blocks, and does not raise."""
    endpoint = next(filter(None, map(environ.get, ENDPOINT_VARIABLES)), None)
    if endpoint is None:
        return TaskMemory()
    from http.client import HTTPException  # noqa: PLC0415 - quick starts
    from urllib.request import HTTPError, ProxyHandler, build_opener  # noqa: PLC0415 - quick starts

    url = f"{endpoint.rstrip('/')}/task"
    try:
        # A proxy from the environment could not reach the endpoint.
        with build_opener(ProxyHandler({})).open(url, timeout=_TIMEOUT_S) as response:
            task = json.load(response)
    # Test plugins that forbid sockets raise a RuntimeError.
    except (OSError, HTTPException, ValueError, RuntimeError) as error:
        if isinstance(error, HTTPError):
            error.close()
        return TaskMemory(problem=f"the request for the task's metadata failed: {error}")
    match task:
        case {"Limits": {"Memory": int(limit_mib)}} if limit_mib > 0:
            return TaskMemory(limit_mib << 20)
        case _:
            return TaskMemory(problem="the task's metadata has no memory limit")
