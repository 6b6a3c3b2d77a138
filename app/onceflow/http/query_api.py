"""Questions about rows of tables, as requests to the status server have them, and their client.

A worker passes a question on in the same form in which a client asks it, with the name of the
owner, the partitions that are meant, and what tells the owner not to pass it on again.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, Self
from urllib.parse import quote, urlencode

import aiohttp
import orjson
from yarl import URL

from onceflow.decisions.query_routing import Read
from onceflow.errors import ConfigError, Unanswered
from onceflow.http.access_control import ROWS_PATH
from onceflow.limits import (
    HTTP_STATE_CONNECTIONS_MAX,
    STATE_ANSWER_S,
    STATE_ROWS_MAX,
    STATE_WAIT_S_MAX,
)
from onceflow.safe_text import read_moment_ms

_BUSY = 503


class Position(NamedTuple):
    """A record of an input topic, as ``after=`` names it."""

    topic: str
    number: int
    offset: int

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read ``topic:partition:offset``."""
        topic, number, offset = text.split(":")
        return cls(topic, int(number), int(offset))

    def __str__(self) -> str:
        return f"{self.topic}:{self.number}:{self.offset}"


class Question(NamedTuple):
    """A question about rows of a table.

    Attributes:
        table: its name.
        key: the key as text; None asks for a page of rows.
        prefix: how the keys of a page begin.
        read: what the answer promises.
        at_ms: the moment for which a value is asked for, in a table with a history.
        from_ms, to_ms: the time that windows have to touch; None is without a bound.
        after: records that have to be committed first.
        wait_s: how long the answer may take.
        limit: rows of an answer.
        next: where the last answer ended.
        partitions: those that are meant; all if there are none.
        owner: the incarnation to which the question was passed on; "" if a client asks.
        is_encoded: whether the key is its bytes in hexadecimal digits, and values are wanted so.
        equal_to: a key with its type, as a row in hexadecimal digits; rows of keys that are equal
            to it match as well.
    """

    table: str
    key: str | None = None
    prefix: str = ""
    read: Read = Read.WEAK
    at_ms: int | None = None
    from_ms: int | None = None
    to_ms: int | None = None
    after: tuple[Position, ...] = ()
    wait_s: float = 2.0
    limit: int = 100
    next: str = ""
    partitions: tuple[int, ...] = ()
    owner: str = ""
    is_encoded: bool = False
    equal_to: str = ""

    @property
    def is_usual(self) -> bool:
        """Whether it asks an owner for the present value of a key."""
        is_narrowed = (
            self.at_ms is not None
            or self.from_ms is not None
            or self.to_ms is not None
            or bool(self.next or self.partitions or self.owner or self.equal_to)
        )
        return self.key is not None and self.read is not Read.EVENTUAL and not is_narrowed

    @classmethod
    def parse(cls, table: str, key: str | None, query: Mapping[str, str]) -> Question:
        """Read a request; lists are separated by commas."""
        unknown = sorted(query.keys() - _READERS.keys())
        if unknown:
            known = ", ".join(sorted(_READERS.keys() - {"owner", "encoded", "equal_to"}))
            raise Unanswered(400, f"Unknown query parameter. Supported parameters: {known}.")
        given: dict[str, Any] = {}
        for name, text in query.items():
            try:
                given |= _READERS[name](text)
            except ValueError:
                raise Unanswered(400, f"Invalid value for query parameter {name}=.") from None
        return cls(table, key, **given)

    def path(self) -> str:
        """Return the path and query that `parse` reads."""
        told = {
            "prefix": self.prefix,
            "read": self.read.value,
            "at": self.at_ms,
            "from": self.from_ms,
            "to": self.to_ms,
            "after": ",".join(map(str, self.after)),
            "wait": self.wait_s,
            "limit": self.limit,
            "next": self.next,
            "partition": ",".join(map(str, self.partitions)),
            "owner": self.owner,
            "encoded": "1" if self.is_encoded else "",
            "equal_to": self.equal_to,
        }
        key = "" if self.key is None else "/" + quote(self.key, safe="", errors="surrogateescape")
        query = urlencode({name: value for name, value in told.items() if value not in (None, "")})
        return f"{ROWS_PATH}{quote(self.table, safe='')}{key}?{query}"


def _window(text: str) -> dict[str, Any]:
    moment_ms = read_moment_ms(text)
    return {"from_ms": moment_ms, "to_ms": moment_ms}


def _wait(text: str) -> dict[str, Any]:
    wait_s = float(text)
    if not 0 <= wait_s <= STATE_WAIT_S_MAX:
        raise ValueError(text)
    return {"wait_s": wait_s}


def _limit(text: str) -> dict[str, Any]:
    limit = int(text)
    if not 1 <= limit <= STATE_ROWS_MAX:
        raise ValueError(text)
    return {"limit": limit}


_READERS: dict[str, Callable[[str], dict[str, Any]]] = {
    "prefix": lambda text: {"prefix": text},
    "read": lambda text: {"read": Read(text)},
    "at": lambda text: {"at_ms": read_moment_ms(text)},
    "window": _window,
    "from": lambda text: {"from_ms": read_moment_ms(text)},
    "to": lambda text: {"to_ms": read_moment_ms(text)},
    # Without records in its inputs, a partition has no position to hand back.
    "after": lambda text: {"after": tuple(map(Position.parse, filter(None, text.split(","))))},
    "wait": _wait,
    "limit": _limit,
    "next": lambda text: {"next": text},
    "partition": lambda text: {"partitions": tuple(map(int, text.split(",")))},
    "owner": lambda text: {"owner": text},
    "equal_to": lambda text: {"equal_to": bytes.fromhex(text).hex()},
    "encoded": lambda text: {"is_encoded": bool(text)},
}
"""What may stand in the query of a question."""


class Workers:
    """Asks workers questions over HTTP; used and closed on one event loop."""

    def __init__(self, token: str, authorities: str | None) -> None:
        """Keep the token, and the PEM file with whose certificates the workers' are signed."""
        self._headers = {"Authorization": f"Bearer {token}"}
        try:
            self._context = ssl.create_default_context(cafile=authorities)
        except OSError as error:
            raise ConfigError(
                f"The certificates in {authorities} (http_tls_ca) cannot be used ({error}). "
                "Nothing was started. Specify a PEM file with the certificate authority (CA) that "
                "signed the workers' certificates."
            ) from error
        self._session: aiohttp.ClientSession | None = None

    async def ask(self, address: str, question: Question) -> dict[str, Any]:
        """Ask the worker at an address, such as ``https://host:9464``."""
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(
                    ssl=self._context, limit_per_host=HTTP_STATE_CONNECTIONS_MAX // 4
                ),
                headers=self._headers,
                auto_decompress=False,
            )
        bound = aiohttp.ClientTimeout(total=question.wait_s + STATE_ANSWER_S)
        url = URL(address + question.path(), encoded=True)
        try:
            async with self._session.get(url, timeout=bound, allow_redirects=False) as response:
                document = orjson.loads(await response.read())
        except (aiohttp.ClientError, TimeoutError, OSError, ValueError) as error:
            # The text of the error may have the URL, and that the key.
            kind = type(error).__name__
            raise Unanswered(
                _BUSY, f"The worker at {address} is not responding ({kind})."
            ) from None
        if response.status not in (200, 404) or "error" in document:
            raise Unanswered(response.status, str(document.get("error", "")))
        return document

    async def close(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            await session.close()
            await asyncio.sleep(0)
