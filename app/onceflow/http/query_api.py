"""The HTTP format of interactive queries, and the client that sends them to workers.

A worker that does not own the queried partitions forwards the query to their owner. A forwarded
query has the same format as a client's query. It also lists the partitions to read and the owner's
instance id (its *incarnation*). A query that has this id is never forwarded again.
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

from onceflow.columns.timestamp_parsing import parse_requested_time
from onceflow.decisions.query_routing import ReadConsistency
from onceflow.errors import ConfigError, Unanswered
from onceflow.http.access_control import QUERY_PATH
from onceflow.limits import (
    HTTP_STATE_CONNECTIONS_MAX,
    STATE_RESPONSE_MARGIN_S,
    STATE_ROWS_MAX,
    STATE_WAIT_S_MAX,
)
from onceflow.public_names import get_public_name

_BUSY = 503

_MS_DIGITS = 13
"""A number of this length has no other reading than milliseconds since 1970."""


class InputPosition(NamedTuple):
    """Identifies an input record by its topic, partition number and offset.

    An interactive query can list such records in its ``after=`` parameter. The response is then
    delayed until the processing of these records is committed.
    """

    topic: str
    number: int
    offset: int

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse ``topic:partition:offset``."""
        topic, number, offset = text.split(":")
        return cls(topic, int(number), int(offset))

    @classmethod
    def parse_list(cls, text: str) -> tuple[Self, ...]:
        """Parse comma-separated positions. That of a partition without records is empty."""
        return tuple(map(cls.parse, filter(None, text.split(","))))

    def __str__(self) -> str:
        return f"{self.topic}:{self.number}:{self.offset}"


class StateQuery(NamedTuple):
    """An interactive query for entries of a table.

    Attributes:
        table: The table's name.
        key: The key to look up, as a string. None requests a page of entries.
        prefix: Restricts a page to the keys that start with this prefix.
        read: The consistency level.
        at_ms: The timestamp at which to read a versioned table.
        from_ms, to_ms: Restrict the result to windows that overlap this time range. None means
            unbounded.
        after: The input records whose processing must be committed before the query is answered.
        wait_s: The timeout.
        limit: The maximum number of entries in the response.
        next: The pagination token from the previous response.
        partitions: The partitions to read. An empty tuple means all partitions.
        owner: The id of the worker instance to which the query was forwarded. It is "" in a
            client's query.
        is_encoded: Whether the query's key and the response's values are serialized bytes, written
            in hexadecimal.
        equal_to: A key and its type, serialized and written in hexadecimal. Entries whose keys are
            equal to this key also match.
        uncommitted: The encoded entries that replace the stored ones, by partition and store key.
            They are never sent to another worker.
        calling_agent: The agent whose ``ahead=`` function makes the query, or "".
    """

    table: str
    key: str | None = None
    prefix: str = ""
    read: ReadConsistency = ReadConsistency.WEAK
    at_ms: int | None = None
    from_ms: int | None = None
    to_ms: int | None = None
    after: tuple[InputPosition, ...] = ()
    wait_s: float = 2.0
    limit: int = 100
    next: str = ""
    partitions: tuple[int, ...] = ()
    owner: str = ""
    is_encoded: bool = False
    equal_to: str = ""
    uncommitted: dict[int, dict[bytes, bytes | None]] | None = None
    calling_agent: str = ""

    @property
    def is_simple_lookup(self) -> bool:
        """Whether this is a plain lookup of one key's current value.

        It is False for a query that has filters, was forwarded, or asks for eventual consistency.
        """
        is_narrowed = (
            self.at_ms is not None
            or self.from_ms is not None
            or self.to_ms is not None
            or bool(self.next or self.partitions or self.owner or self.equal_to)
        )
        return (
            self.key is not None and self.read is not ReadConsistency.EVENTUAL and not is_narrowed
        )

    @classmethod
    def parse(cls, table: str, key: str | None, query: Mapping[str, str]) -> StateQuery:
        """Parse the parameters of an HTTP request; lists are comma-separated."""
        unknown = sorted(query.keys() - _PARAMS)
        if unknown:
            known = ", ".join(sorted(_PARAMS - {"owner", "encoded", "equal_to"}))
            raise Unanswered(400, f"Unknown query parameter. Supported parameters: {known}.")
        fields: dict[str, Any] = {}
        for name, text in query.items():
            if name in _TIME_PARAMS:
                time_ms = _parse_time_param(name, text, is_forwarded="owner" in query)
                fields |= dict.fromkeys(_TIME_PARAMS[name], time_ms)
                continue
            try:
                fields |= _PARAM_PARSERS[name](text)
            except ValueError:
                hint = f" Use {_PARAM_FORMATS[name]}." if name in _PARAM_FORMATS else ""
                raise Unanswered(400, f"Invalid value for query parameter {name}=.{hint}") from None
        return cls(table, key, **fields)

    def to_url_path(self) -> str:
        """Return the URL path and query string of the HTTP request for this query."""
        params = {
            "prefix": self.prefix,
            "read": self.read.value,
            "at": self._format_time(self.at_ms),
            "from": self._format_time(self.from_ms),
            "to": self._format_time(self.to_ms),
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
        query = urlencode(
            {name: value for name, value in params.items() if value not in (None, "")}
        )
        return f"{QUERY_PATH}{quote(self.table, safe='')}{key}?{query}"

    def _format_time(self, time_ms: int | None) -> int | str | None:
        """Add the unit to a time for which the receiver could infer another one."""
        is_clear = time_ms is None or self.owner or (len(str(time_ms)) == _MS_DIGITS)
        return time_ms if is_clear else f"{time_ms}ms"


def _parse_time_param(name: str, text: str, *, is_forwarded: bool) -> int:
    """Parse a time. In a forwarded query, a worker has already converted it to milliseconds."""
    try:
        return int(text) if is_forwarded else parse_requested_time(text)
    except ValueError as error:
        raise Unanswered(
            400,
            f"Invalid value for query parameter {name}=: {error!s:.200}. Use a Unix time, or a "
            "time with a zone, such as 2026-01-31T15:00:00Z (write + as %2B).",
        ) from None


def _parse_wait_param(text: str) -> dict[str, Any]:
    wait_s = float(text)
    if not 0 <= wait_s <= STATE_WAIT_S_MAX:
        raise ValueError(text)
    return {"wait_s": wait_s}


def _parse_limit_param(text: str) -> dict[str, Any]:
    limit = int(text)
    if not 1 <= limit <= STATE_ROWS_MAX:
        raise ValueError(text)
    return {"limit": limit}


_PARAM_PARSERS: dict[str, Callable[[str], dict[str, Any]]] = {
    "prefix": lambda text: {"prefix": text},
    "read": lambda text: {"read": ReadConsistency(text)},
    "after": lambda text: {"after": InputPosition.parse_list(text)},
    "wait": _parse_wait_param,
    "limit": _parse_limit_param,
    "next": lambda text: {"next": text},
    "partition": lambda text: {"partitions": tuple(map(int, text.split(",")))},
    "owner": lambda text: {"owner": text},
    "equal_to": lambda text: {"equal_to": bytes.fromhex(text).hex()},
    "encoded": lambda text: {"is_encoded": bool(text)},
}
"""Maps each URL parameter to a function that converts it to `StateQuery` fields."""

_TIME_PARAMS = {
    "at": ["at_ms"],
    "window": ["from_ms", "to_ms"],
    "from": ["from_ms"],
    "to": ["to_ms"],
}
"""Maps each URL parameter that is a time to the `StateQuery` fields that it sets."""

_PARAMS = _PARAM_PARSERS.keys() | _TIME_PARAMS.keys()

_PARAM_FORMATS = {
    "read": f"one of {', '.join(each.value for each in ReadConsistency)}",
    "after": "TOPIC:PARTITION:OFFSET, or several with commas",
    "wait": f"seconds from 0 to {STATE_WAIT_S_MAX:g}",
    "limit": f"a number from 1 to {STATE_ROWS_MAX}",
    "partition": "a partition number, or several with commas",
}


class QueryClient:
    """Sends interactive queries to workers over HTTP; used and closed on one event loop."""

    def __init__(self, token: str, ca_file: str | None) -> None:
        """Create a client; ``ca_file`` is a PEM file with the CA of worker certificates."""
        self._headers = {"Authorization": f"Bearer {token}"}
        try:
            self._context = ssl.create_default_context(cafile=ca_file)
        except OSError as error:
            raise ConfigError(
                f"The certificates in {ca_file} (http_tls_ca) cannot be used ({error}). "
                "Nothing was started. Specify a PEM file with the certificate authority (CA) that "
                "signed the workers' certificates."
            ) from error
        self._session: aiohttp.ClientSession | None = None

    async def send_query(self, address: str, query: StateQuery) -> dict[str, Any]:
        """Send a query to the worker at an address, such as ``https://host:9464``."""
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(
                    ssl=self._context, limit_per_host=HTTP_STATE_CONNECTIONS_MAX // 4
                ),
                headers=self._headers,
                auto_decompress=False,
            )
        timeout = aiohttp.ClientTimeout(total=query.wait_s + STATE_RESPONSE_MARGIN_S)
        url = URL(address + query.to_url_path(), encoded=True)
        try:
            async with self._session.get(url, timeout=timeout, allow_redirects=False) as response:
                document = orjson.loads(await response.read())
        except (aiohttp.ClientError, TimeoutError, OSError, ValueError) as error:
            # The error message may contain the URL, and thus the key.
            kind = get_public_name(type(error))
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
