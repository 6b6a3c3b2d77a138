"""Recognizes the errors with which an external service says "not now".

Client libraries are recognized by their class and attribute names, so that none is imported.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from email.utils import mktime_tz, parsedate_tz
from typing import Any, cast

from onceflow.environment import env
from onceflow.errors import ConfigError
from onceflow.limits import RETRY_AFTER_S_MAX

_TRANSIENT_STATUSES = frozenset({429, 502, 503, 504})

_CONNECTION_ERRORS = frozenset(
    {
        "ConnectionError",  # Python, requests, redis
        "ClientConnectionError",  # aiohttp
        "NetworkError",  # httpx
        "RemoteProtocolError",  # httpx, if the server disconnects
        "APIConnectionError",  # OpenAI, Anthropic
    }
)
_CONNECT_TIMEOUTS = frozenset({"ConnectTimeout", "ConnectionTimeoutError", "PoolTimeout"})
_RESPONSE_TIMEOUTS = frozenset({"TimeoutError", "APITimeoutError"})


def is_transient_error(error: BaseException) -> bool:
    """Return whether an error is a failed connection, or HTTP status 429, 502, 503 or 504.

    Pass this function to `App.agent` as `transient=`. It knows the errors of aiohttp, httpx,
    requests and clients in the style of OpenAI's. A response that times out does not count, because
    the record may be the cause.

    Args:
        error: The exception. Those from which it was raised (`raise ... from`) count too.
    """
    for each in _walk_causes(error):
        for status in _read_response_fields(each, "status_code", "status"):
            if isinstance(status, int):
                return status in _TRANSIENT_STATUSES
        names = {base.__name__ for base in type(each).__mro__}
        if names & _CONNECT_TIMEOUTS or (
            names & _CONNECTION_ERRORS and not names & _RESPONSE_TIMEOUTS
        ):
            return True
    return False


def read_retry_after_s(error: BaseException) -> float:
    """Return the delay in the ``Retry-After`` header of an error's HTTP response, or else 0."""
    return max(map(_read_own_retry_after_s, _walk_leaves(error)))


def _walk_leaves(
    error: BaseException, is_skipped: Callable[[BaseException], bool] = lambda _: False
) -> Iterator[BaseException]:
    """Yield an error, or the members of its groups, which may be nested to any depth."""
    waiting = [error]
    while waiting:
        if is_skipped(each := waiting.pop()):
            continue
        if isinstance(each, BaseExceptionGroup):
            waiting += cast("Any", each).exceptions
        else:
            yield each


def _read_own_retry_after_s(error: BaseException) -> float:
    for each in _walk_causes(error):
        for headers in _read_response_fields(each, "headers"):
            if hasattr(headers, "get") and (
                value := headers.get("Retry-After") or headers.get("retry-after")
            ):
                return min(max(0.0, _parse_delay_s(str(value))), RETRY_AFTER_S_MAX)
    return 0.0


def _parse_delay_s(text: str) -> float:
    try:
        date = parsedate_tz(text)
        return float(text) if date is None else mktime_tz(date) - env.time()
    except (ValueError, OverflowError):
        return 0.0


def _walk_causes(error: BaseException | None) -> Iterator[BaseException]:
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__


def _read_response_fields(error: BaseException, *names: str) -> list[Any]:
    """Return these attributes of an error and of its response, with None for missing ones."""
    holders = error, _read_attribute(error, "response")
    return [_read_attribute(holder, name) for holder in holders for name in names]


def _read_attribute(holder: object, name: str) -> Any:
    try:
        return getattr(holder, name, None)
    except Exception:  # noqa: BLE001 - a library's property may raise anything if it is not set
        return None


def parse_transient(transient: Any) -> Callable[[BaseException], bool] | None:
    """Convert an agent's ``transient=`` argument to a predicate that never raises."""
    if transient is None:
        return None
    tests = cast("tuple[Any, ...]", transient if isinstance(transient, tuple) else (transient,))
    if not all(map(_is_error_test, tests)):
        raise ConfigError(
            f"Invalid transient={transient!r} for an agent. No records were processed. Use an "
            "exception class, a plain function that takes the exception, or a tuple of these. See "
            "'onceflow docs error-handling'."
        )

    def is_named(error: BaseException) -> bool:
        return any(_passes(test, error) for test in tests)

    return lambda error: next(_walk_leaves(error, is_named), None) is None


def _is_error_test(test: Any) -> bool:
    if isinstance(test, type):
        return issubclass(test, BaseException)
    return callable(test) and not inspect.iscoroutinefunction(test)


def _passes(test: Any, error: BaseException) -> bool:
    try:
        return isinstance(error, test) if isinstance(test, type) else bool(test(error))
    except Exception as raised:  # noqa: BLE001 - it is reported in the record's own traceback
        note = f"This error is not transient, because transient= raised {raised!r}."
        if note not in getattr(error, "__notes__", ()):
            error.add_note(note)
        return False
