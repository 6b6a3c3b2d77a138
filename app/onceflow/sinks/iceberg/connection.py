"""Runs calls of pyiceberg with a timeout, so that no two threads use one catalog client.

Clients are not thread-safe: two calls on Hive's client can leave the table locked for good. Not all
of them have a timeout either, so each call gets a thread that can be abandoned. An abandoned call
keeps its client, and the next call connects again.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from onceflow.environment import env
from onceflow.errors import OnceflowError, ParticipantUnavailable
from onceflow.public_names import get_public_name

if TYPE_CHECKING:
    from pyiceberg.catalog import Catalog

_STEP_S: Final = 1.0
"""How often a wait checks whether pyiceberg is still importing, as for SQLAlchemy or boto3."""


class CallFailedError(ParticipantUnavailable):
    """An error of pyiceberg. It is not chained, because a traceback would show its secrets."""

    def __init__(self, message: str, original: BaseException) -> None:
        super().__init__(message)
        self.original = original


@dataclass
class _Client:
    catalog: Catalog | None = None
    running_calls: int = 0


class CatalogConnection:
    """One thread's access to a catalog. Only calls that do not use the catalog may overlap."""

    def __init__(
        self,
        connect: Callable[[], Catalog],
        redact: Callable[[str], str],
        name: str,
        timeout_s: float,
    ) -> None:
        self._connect, self._redact, self._name, self._timeout_s = connect, redact, name, timeout_s
        self._lock = env.lock()
        self._client = _Client()

    def call[T](self, function: Callable[[], T], timeout_s: float | None = None) -> T:
        """Run a function, and raise `CallFailedError` if it fails or hangs.

        It may use the catalog of a table that this connection has loaded since its last failure.
        The protocol allows for a commit that takes effect after the timeout.
        """
        return self._run(lambda _: function(), timeout_s)

    def call_catalog[T](
        self, function: Callable[[Catalog], T], timeout_s: float | None = None
    ) -> T:
        """Like `call`, but pass the catalog to the function, after connecting if necessary."""

        def run(client: _Client) -> T:
            client.catalog = client.catalog or self._connect()
            return function(client.catalog)

        return self._run(run, timeout_s)

    def close(self) -> None:
        """Close the client, or leave that to its last running call. Any thread may call this."""
        with suppress(ParticipantUnavailable):
            self._run(self._retire, None)

    def _retire(self, client: _Client) -> None:
        with self._lock:
            if client is self._client and client.running_calls:
                self._client = _Client()

    def _release(self, client: _Client) -> None:
        with self._lock:
            client.running_calls -= 1
            is_unused = client is not self._client and not client.running_calls
        if is_unused and client.catalog is not None:
            with suppress(Exception):
                client.catalog.close()

    def _run[T](self, function: Callable[[_Client], T], timeout_s: float | None) -> T:
        timeout_s, outcome = timeout_s or self._timeout_s, Future[T]()
        with self._lock:
            client = self._client
            client.running_calls += 1

        def run() -> None:
            try:
                outcome.set_result(function(client))
            except Exception as error:  # noqa: BLE001 - raised by the caller
                # The frames would keep a whole batch in memory until a garbage collection.
                outcome.set_exception(error.with_traceback(None))
            finally:
                self._release(client)

        has_imported = env.watch_imports()
        thread = env.start_thread(run, f"onceflow-{self._name}-call")
        left_s = timeout_s
        while left_s > 0 and thread.is_alive():
            thread.join(min(left_s, _STEP_S))
            left_s = timeout_s if has_imported() else left_s - _STEP_S
        if outcome.done():
            error = outcome.exception()
        else:
            self._retire(client)
            error = TimeoutError(f"no response in {timeout_s:g} s")
        if error is None or isinstance(error, OnceflowError):
            return outcome.result()
        raise CallFailedError(self._redact(f"{get_public_name(type(error))}: {error}"), error)
