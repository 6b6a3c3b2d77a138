"""The services and databases that generated programs use.

The engine inspects the objects that an agent can reach. Like a real client, `Client` therefore has
no reference to the simulation, through which it would reach the tables.
"""

from __future__ import annotations

import asyncio
import time

from aiohttp import ClientResponseError, RequestInfo
from yarl import URL

CALL_S = 0.005
RETRY_AFTER_S = 6

requests: list[tuple[float, str, dict, str | None]] = []
"""The time, service, body and idempotency key of each accepted request."""
failing: dict[str, tuple[str | None, bool]] = {}
"""For each failing service, the user for whom it fails (None for all), and whether with a 429."""
databases = {}
"""Maps the name of a sink to its simulated database."""


class Client:
    """A client of the HTTP service ``name``."""

    def __init__(self, name):
        self.name = name

    async def post(self, value, idempotency_key=None):
        [answer] = await self.post_all([value], [idempotency_key])
        return answer

    async def post_all(self, values, idempotency_keys=None):
        await asyncio.sleep(CALL_S)
        if self.name in failing:
            user, has_retry_after = failing[self.name]
            if user is None or any(each["user"] == user for each in values):
                raise _too_many_requests() if has_retry_after else ConnectionError(self.name)
        for value, key in zip(values, idempotency_keys or [None] * len(values), strict=True):
            requests.append((time.time(), self.name, dict(value), key))
        return [each.get("n", 0) % 7 for each in values]


class Reports:
    """A service of the application that keeps tables for its own use."""

    def __init__(self, *tables):
        self.tables = tables


def database(name, delivery):
    """Return a sink that writes to the database ``name``."""
    return databases[name].sink(delivery, name_sink(name))


def name_sink(database_name):
    return database_name.replace("-", "_")


def _too_many_requests():
    request = RequestInfo(URL("http://service.example.com"), "POST", {})
    return ClientResponseError(request, (), status=429, headers={"Retry-After": str(RETRY_AFTER_S)})
