"""Tracks whether Kafka credentials have ever worked, to decide if a login is retried.

All Kafka clients of a process share this state.

Kafka uses the same error code for a wrong password, a throttled login and an outage of the identity
provider. A rejected login therefore counts as a configuration error only if the credentials have
never worked.

Once the credentials have worked, every failure is logged and retried. librdkafka reconnects with
backoff by itself. Requests that wait for the connection fail with `Unreachable`.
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
from onceflow.kafka.oauth_tokens import OIDC_PREFIX, OAuthTokenCache, get_token_source
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.redaction import redact_text
from onceflow.text_sanitizing import format_error

log = EventLogger(__name__)

LOG_INTERVAL_S = 30.0
"""The minimum interval between two log lines about the same kind of failure."""

FAILURE_REPORTED_S = 45.0
"""How long a failed Kafka login is still reported as a current problem.

The value exceeds 30 s, because librdkafka repeats a persistent error only every 30 s.
"""

_TEMPORARY = re.compile(
    r"too many connects|throttl|internal error"  # Amazon MSK with IAM
    r"|credentials for user could not be verified"  # The broker's password store has failed.
    r"|handshake failed: Local:|disconnected"  # The connection was lost during the login.
    # librdkafka's own OIDC client, unless the provider has sent an error of RFC 6749, 5.2.
    r"|failed to acquire SASL OAUTHBEARER(?!.*(invalid|unauthorized)_(client|grant|scope))",
    re.IGNORECASE | re.DOTALL,
)
"""Matches the text of temporary Kafka login errors, such as throttling.

These errors do not mean that the credentials are wrong.
"""

_MISCONFIGURATION_ERRORS = (
    AttributeError,
    ConfigError,
    ImportError,
    LookupError,
    NameError,
    TypeError,
)
"""The exceptions from an OAuth token fetch that indicate a bug or a wrong option.

Any other exception is treated as a temporary outage.
"""


class AuthenticationState:
    """Tracks whether a set of Kafka credentials has worked, and why logins are failing.

    This class is thread-safe.

    Attributes:
        tokens: The shared OAuth token cache. It is None if OAuth is not used, or if librdkafka
            fetches the tokens itself.
    """

    def __init__(self, options: Mapping[str, Any]) -> None:
        source = get_token_source(options)
        self.tokens = (
            None if source is None else OAuthTokenCache(source, self._on_token_fetch_error)
        )
        self._is_proven = env.was_restarted
        self._has_lacked_token = False
        self._login_failure = "", -math.inf
        self._logged_s: dict[LogEvent, float] = {}

    def record_success(self) -> None:
        """Record that a broker answered a request, so the credentials are known to work."""
        self._is_proven = True

    def describe_failure(self) -> str:
        """Return why Kafka logins or OAuth token fetches are failing, or "" if they are not.

        Secrets are removed from the text.
        """
        error = None if self.tokens is None else self.tokens.failure
        if error is not None:
            return _describe_token_error(error)
        reason, at_s = self._login_failure
        age_s = env.monotonic() - at_s
        return f"a login failed {age_s:.0f} s ago: {reason}" if age_s < FAILURE_REPORTED_S else ""

    def configure_client(self, settings: dict[str, Any]) -> None:
        """Configure a new client to use the shared token cache and to report failed logins.

        This call blocks while the first token is fetched.

        Raises:
            ConfigError: the token source is misconfigured, and the credentials have never worked.
        """
        settings["error_cb"] = partial(self._on_client_error, settings.get("error_cb"))
        if self.tokens is None:
            return
        if self.tokens.get_token().expiry_unix_s <= env.time():
            self._has_lacked_token = True
        error = self.tokens.failure
        if not self._is_proven and isinstance(error, _MISCONFIGURATION_ERRORS):
            raise ConfigError(
                f"Cannot authenticate to Kafka, because {_describe_token_error(error)}. Nothing "
                "was changed. Fix the token callback or the OIDC options. "
                "See 'onceflow docs security'."
            )
        if "oauth_cb" not in settings:
            for name in [name for name in settings if name.startswith((OIDC_PREFIX, "https."))]:
                del settings[name]
        settings["oauth_cb"] = self.tokens.provide_token_to_client

    def _on_client_error(
        self, forward: Callable[[KafkaError], object] | None, error: KafkaError
    ) -> None:
        screened = self._reclassify_transient_login_error(error)
        if forward is not None:
            forward(screened)

    def _reclassify_transient_login_error(self, error: KafkaError) -> KafkaError:
        """Make a login error retriable if a later attempt may succeed.

        Such an error gets librdkafka's code ``_RETRY``. Other errors are returned unchanged.
        """
        is_rejected = is_rejected_login(error)
        if not is_rejected and error.code() != KafkaError._SSL:
            return error
        reason = error.str()
        if is_rejected and not (
            self._is_proven or self._has_lacked_token or _TEMPORARY.search(reason)
        ):
            return error
        self._login_failure = redact_text(reason), env.monotonic()
        if self._should_log_now(LogEvent.AUTHENTICATION_FAILED):
            log.warning(LogEvent.AUTHENTICATION_FAILED, error=reason)
        if self.tokens is not None and is_rejected and not _TEMPORARY.search(reason):
            self.tokens.on_token_rejected()
        return KafkaError(KafkaError._RETRY, self.describe_failure())

    def _on_token_fetch_error(self, error: BaseException) -> None:
        if self._should_log_now(LogEvent.TOKEN_REFRESH_FAILED):
            log.warning(
                LogEvent.TOKEN_REFRESH_FAILED, error=_describe_token_error(error), exc_info=error
            )

    def _should_log_now(self, event: LogEvent) -> bool:
        now_s = env.monotonic()
        is_due = now_s - self._logged_s.get(event, -math.inf) >= LOG_INTERVAL_S
        if is_due:
            self._logged_s[event] = now_s
        return is_due


def _describe_token_error(error: BaseException) -> str:
    return f"fetching an OAuth token failed with {format_error(error, redact_text).reason}"


_SECURITY_OPTIONS = ("https.", "oauth_cb", "sasl.", "security.", "ssl")

_states: dict[object, tuple[AuthenticationState, Mapping[str, Any]]] = {}
"""Maps each (cluster, credentials) pair to its `AuthenticationState` and client options.

The credentials may include a callback, such as ``oauth_cb``. The pair holds only the
callback's ``id()``. The stored options keep the callback alive, so that Python cannot
reuse the id.
"""

# A child process has none of its parent's threads, which may hold a lock or be fetching a token.
os.register_at_fork(after_in_child=_states.clear)


def get_authentication_state(
    bootstrap_servers: str, options: Mapping[str, Any]
) -> AuthenticationState:
    """Return the `AuthenticationState` for these brokers and credentials.

    The state is created on first use, and all clients of this process share it.
    """
    credentials = frozenset(
        (name, id(value) if callable(value) else str(value))
        for name, value in options.items()
        if name.startswith(_SECURITY_OPTIONS)
    )
    key = bootstrap_servers, credentials
    known = _states.get(key) or _states.setdefault(key, (AuthenticationState(options), options))
    return known[0]
