"""Asks Amazon ECS for the memory limit of the task that this process belongs to.

ECS applies a task's limit to a parent of the container's control group. With cgroup version 2, and
on Fargate, a container may not see that parent.
"""

from __future__ import annotations

import json
import socket
import time  # noqa: TID251 - part of the real environment
from collections.abc import Mapping
from ipaddress import ip_address
from typing import Final, NamedTuple
from urllib.parse import urlsplit

ENDPOINT_VARIABLES: Final = ("ECS_CONTAINER_METADATA_URI_V4", "ECS_CONTAINER_METADATA_URI")
"""ECS sets these to the task metadata endpoint, in the versions 4 and 3."""

_TIMEOUT_S: Final = 1.0
"""For the whole request, which delays the start of a process. The endpoint is on the same host."""

_CHUNK_BYTES: Final = 1 << 16


class TaskMemory(NamedTuple):
    """The limit of a task, or the reason why it is unknown. Outside ECS, both are None."""

    limit_bytes: int | None = None
    problem: str | None = None


def fetch_task_memory(environ: Mapping[str, str]) -> TaskMemory:
    """Return the task's memory limit. This blocks for at most a second, and does not raise."""
    endpoint = next(filter(None, map(environ.get, ENDPOINT_VARIABLES)), None)
    if endpoint is None:
        return TaskMemory()
    try:
        task = json.loads(_get(f"{endpoint.rstrip('/')}/task"))
    # Test plugins that forbid sockets raise a RuntimeError.
    except (OSError, ValueError, RuntimeError) as error:
        return TaskMemory(problem=f"the request for the task's metadata failed: {error}")
    match task:
        case {"Limits": {"Memory": int(limit_mib)}} if limit_mib > 0:
            return TaskMemory(limit_mib << 20)
        case _:
            return TaskMemory(problem="the task's metadata has no memory limit")


def _get(url: str) -> bytes:
    """Return the body of a response.

    The timeout of `urllib` applies to each read, and not to the lookup of a name. So this accepts
    only an IP address, as ECS provides it, and uses HTTP/1.0, whose body ends with the connection.
    """
    deadline_s = time.monotonic() + _TIMEOUT_S
    parts, response = urlsplit(url), bytearray()
    address = str(ip_address(parts.hostname or "")), parts.port or 80
    with socket.create_connection(address, _TIMEOUT_S) as connection:
        connection.sendall(f"GET {parts.path} HTTP/1.0\r\nHost: {parts.netloc}\r\n\r\n".encode())
        while (left_s := deadline_s - time.monotonic()) > 0:
            connection.settimeout(left_s)
            if not (chunk := connection.recv(_CHUNK_BYTES)):
                break
            response += chunk
        else:
            raise TimeoutError("timed out")
    head, _, body = bytes(response).partition(b"\r\n\r\n")
    if (status := head.split()[1:2]) != [b"200"]:
        raise ValueError(f"the response has the status {b''.join(status)[:3].decode()!r}")
    return body
