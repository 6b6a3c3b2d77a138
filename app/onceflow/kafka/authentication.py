"""The authentication state that the Kafka clients of a process share.

Kafka reports a wrong password, a throttled login and an outage of its identity provider with the
same error code. A rejected login therefore counts as a configuration error only while the
credentials are unproven. Once they have worked, every failure is logged and retried: librdkafka
reconnects with backoff by itself, and the requests that wait for it fail as `Unreachable`.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from confluent_kafka import KafkaError

from onceflow.environment import env
from onceflow.errors import ConfigError
from onceflow.kafka.errors import is_rejected_login
from onceflow.kafka.oauth_tokens import OIDC_PREFIX, TokenCache, source_of
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.redaction import redact_text
from onceflow.safe_text import text_of

log = EventLogger(__name__)

LOG_INTERVAL_S = 30.0
"""Least time between two log lines about the same kind of failure."""

FAILURE_SHOWN_S = 45.0
"""How long a failed login is shown. librdkafka repeats an unchanged error only every 30 s."""

_TEMPORARY = re.compile(
    r"too many connects|throttl|internal error"  # Amazon MSK with IAM
    r"|credentials for user could not be verified"  # The broker's password store has failed.
    r"|handshake failed: Local:|disconnected"  # The connection was lost during the login.
    # librdkafka's own OIDC client, unless the provider has sent an error of RFC 6749, 5.2.
    r"|failed to acquire SASL OAUTHBEARER(?!.*(invalid|unauthorized)_(client|grant|scope))",
    re.IGNORECASE | re.DOTALL,
)
"""Reasons for a failed login that say nothing about the credentials."""

_MISTAKES = (AttributeError, ConfigError, ImportError, LookupError, NameError, TypeError)
"""Errors of a token source that point to its code or options, and not to an outage."""


class Authentication:
    """The state of one set of credentials for one cluster. Any thread may call the methods.

    Attributes:
        tokens: the OAuth token cache; None if the clients do not take tokens from onceflow.
    """

    def __init__(self, options: Mapping[str, Any]) -> None:
        source = source_of(options)
        self.tokens = None if source is None else TokenCache(source, self._fetch_failed)
        self._is_proven = env.was_restarted
        self._has_lacked_token = False
        self._login_failure = "", -math.inf
        self._logged_s: dict[LogEvent, float] = {}

    def succeeded(self) -> None:
        """Record that a broker has answered a request, which proves the credentials."""
        self._is_proven = True

    def failure(self) -> str:
        """Return why tokens or logins are failing, without secrets; "" if they are not."""
        error = None if self.tokens is None else self.tokens.failure
        if error is not None:
            return _describe(error)
        reason, at_s = self._login_failure
        age_s = env.monotonic() - at_s
        return f"a login failed {age_s:.0f} s ago: {reason}" if age_s < FAILURE_SHOWN_S else ""

    def configure(self, settings: dict[str, Any]) -> None:
        """Make a new client take tokens from the cache and report its failed logins here.

        Blocks while the first token is fetched.

        Raises:
            ConfigError: the credentials are unproven, and the token source is misconfigured.
        """
        settings["error_cb"] = partial(self._report, settings.get("error_cb"))
        if self.tokens is None:
            return
        if self.tokens.get().expiry_unix_s <= env.time():
            self._has_lacked_token = True
        error = self.tokens.failure
        if not self._is_proven and isinstance(error, _MISTAKES):
            raise ConfigError(
                f"Cannot authenticate to Kafka, because {_describe(error)}. Nothing was changed. "
                "Fix the token callback or the OIDC options. See app/docs/security.md."
            )
        if "oauth_cb" not in settings:
            for name in [name for name in settings if name.startswith((OIDC_PREFIX, "https."))]:
                del settings[name]
        settings["oauth_cb"] = self.tokens.lease

    def _report(self, forward: Callable[[KafkaError], object] | None, error: KafkaError) -> None:
        screened = self._screened(error)
        if forward is not None:
            forward(screened)

    def _screened(self, error: KafkaError) -> KafkaError:
        """Return a client's error, as ``_RETRY`` if it is a failed login that may yet succeed."""
        is_rejected = is_rejected_login(error)
        if not is_rejected and error.code() != KafkaError._SSL:
            return error
        reason = error.str()
        if is_rejected and not (
            self._is_proven or self._has_lacked_token or _TEMPORARY.search(reason)
        ):
            return error
        self._login_failure = redact_text(reason), env.monotonic()
        if self._is_log_due(LogEvent.AUTHENTICATION_FAILED):
            log.warning(LogEvent.AUTHENTICATION_FAILED, error=reason)
        if self.tokens is not None and is_rejected and not _TEMPORARY.search(reason):
            self.tokens.rejected()
        return KafkaError(KafkaError._RETRY, self.failure())

    def _fetch_failed(self, error: BaseException) -> None:
        if self._is_log_due(LogEvent.TOKEN_REFRESH_FAILED):
            log.warning(LogEvent.TOKEN_REFRESH_FAILED, error=_describe(error), exc_info=error)

    def _is_log_due(self, event: LogEvent) -> bool:
        now_s = env.monotonic()
        is_due = now_s - self._logged_s.get(event, -math.inf) >= LOG_INTERVAL_S
        if is_due:
            self._logged_s[event] = now_s
        return is_due


def _describe(error: BaseException) -> str:
    return f"fetching an OAuth token failed with {text_of(error, redact_text).reason}"


_SECURITY_OPTIONS = ("https.", "oauth_cb", "sasl.", "security.", "ssl")

_known: dict[object, tuple[Authentication, Mapping[str, Any]]] = {}
"""The states by cluster and credentials, with the options, whose objects must outlive their ids."""

# A child process has none of its parent's threads, which may hold a lock or be fetching a token.
os.register_at_fork(after_in_child=_known.clear)


def authentication_for(bootstrap_servers: str, options: Mapping[str, Any]) -> Authentication:
    """Return the state that all clients of this process with the same credentials share."""
    credentials = frozenset(
        (name, id(value) if callable(value) else str(value))
        for name, value in options.items()
        if name.startswith(_SECURITY_OPTIONS)
    )
    key = bootstrap_servers, credentials
    known = _known.get(key) or _known.setdefault(key, (Authentication(options), options))
    return known[0]
