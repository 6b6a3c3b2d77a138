"""Decides which errors an agent waits for, and reads an error's ``Retry-After``."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from email.utils import mktime_tz, parsedate_tz
from typing import Any, Final, cast

from onceflow.decisions.outage_evidence import FailureCause, TransientFailure
from onceflow.engine.failures.client_errors import (
    ServiceError,
    classify_client_error,
    read_path,
    walk_causes,
)
from onceflow.engine.failures.timeout_errors import is_missing_ack_error
from onceflow.environment import env
from onceflow.errors import ConfigError, RowsRefused
from onceflow.limits import RETRY_AFTER_S_MAX

_CAUSES: Final[dict[ServiceError | None, FailureCause]] = {
    ServiceError.UNAVAILABLE: FailureCause.OUTAGE,
    ServiceError.RATE_LIMITED: FailureCause.QUOTA,
    ServiceError.DISCONNECTED: FailureCause.UNKNOWN,
    ServiceError.FAILED: FailureCause.UNKNOWN,
}
_HEADERS: Final = (
    ("headers",),
    ("response", "headers"),
    ("response", "ResponseMetadata", "HTTPHeaders"),
)


def is_transient_error(error: BaseException) -> bool:
    """Return whether an error is an outage, a rate limit or a lost connection.

    It knows the errors of urllib, aiohttp, httpx, requests, gRPC, botocore, the OpenAI and
    Anthropic clients, smtplib, psycopg, asyncpg, PyMySQL, SQLAlchemy, Django and redis.

    With the default `on_error="retry"`, agents wait for these errors, and also after a timeout or a
    status 500, for which the function returns False. If a record keeps failing while the agent's
    other calls succeed, `on_error` applies to it. For the same behaviour under another policy, pass
    this function itself to `App.agent` as `transient=`.

    Args:
        error: The exception. Those from which it was raised (`raise ... from`) count too, and so
            does one that is its first argument.
    """
    return classify_client_error(error) not in {None, ServiceError.FAILED, ServiceError.REJECTED}


def find_failure_cause(error: BaseException) -> FailureCause | None:
    """Return what an error says about a service, or None if it is not worth waiting for."""
    # A sink has already told its outages from the rows that it rejects.
    if is_missing_ack_error(error) or isinstance(error, RowsRefused):
        return None
    return _CAUSES.get(classify_client_error(error))


def read_retry_after_s(error: BaseException, limit_s: float = RETRY_AFTER_S_MAX) -> float:
    """Return the delay in the ``Retry-After`` header of an error's HTTP response, or else 0."""
    return min(max(map(_read_own_retry_after_s, _walk_leaves(error))), limit_s)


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
    for each in walk_causes(error):
        for headers in (read_path(each, *path) for path in _HEADERS):
            if hasattr(headers, "get") and (
                value := headers.get("Retry-After") or headers.get("retry-after")
            ):
                return max(0.0, _parse_delay_s(str(value)))
    return 0.0


def _parse_delay_s(text: str) -> float:
    try:
        date = parsedate_tz(text)
        return float(text) if date is None else mktime_tz(date) - env.time()
    except ValueError, OverflowError:
        return 0.0


@dataclass(frozen=True)
class TransientErrors:
    """An agent's ``transient=``. Calling it classifies an error, and never raises.

    Fields:
        named: the program's own classes and predicates, whose errors are awaited without limit.
        needs_evidence: whether it includes `is_transient_error`.
    """

    named: tuple[Any, ...]
    needs_evidence: bool

    def __call__(self, error: BaseException) -> TransientFailure | None:
        cause = FailureCause.OUTAGE
        unnamed = [*_walk_leaves(error, self._is_named)]
        for each in unnamed:
            if not self.needs_evidence or (found := find_failure_cause(each)) is None:
                return None
            cause = max(cause, found)
        return TransientFailure(cause, read_retry_after_s(error, math.inf), is_named=not unnamed)

    def _is_named(self, error: BaseException) -> bool:
        return any(_passes(test, error) for test in self.named)


def parse_transient(transient: Any) -> TransientErrors | None:
    if transient is None:
        return None
    tests = cast("tuple[Any, ...]", transient if isinstance(transient, tuple) else (transient,))
    if not all(map(_is_error_test, tests)):
        raise ConfigError(
            f"Invalid transient={transient!r} for an agent. No records were processed. Use an "
            "exception class, a plain function that takes the exception, or a tuple of these. See "
            "'onceflow docs error-handling'."
        )
    named = tuple(each for each in tests if each is not is_transient_error)
    return TransientErrors(named, len(named) < len(tests))


def _is_error_test(test: Any) -> bool:
    if isinstance(test, type):
        return issubclass(test, BaseException)
    return callable(test) and not inspect.iscoroutinefunction(test)


def _passes(test: Any, error: BaseException) -> bool:
    try:
        return isinstance(error, test) if isinstance(test, type) else bool(test(error))
    except Exception as raised:  # noqa: BLE001 - it is reported in the record's own traceback
        add_note_once(error, f"This error is not transient, because transient= raised {raised!r}.")
        return False


def add_note_once(error: BaseException, note: str) -> None:
    if note not in getattr(error, "__notes__", ()):
        error.add_note(note)
