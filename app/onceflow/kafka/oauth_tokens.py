"""Fetches OAuth tokens for Kafka, and caches them for all clients of a process.

Passing the user's token callback directly to the clients would cause three problems. Every client
would fetch its own token. A slow fetch would block the thread that completes the client's admin
requests. And confluent-kafka would discard the callback's exceptions.

The cache therefore fetches tokens on its own threads. Clients call only
`OAuthTokenCache.provide_token_to_client`, which never blocks or fails.
"""

from __future__ import annotations

import asyncio
import base64
import inspect
import json
import math
import re
import ssl
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

import msgspec

from onceflow.environment import env
from onceflow.errors import ConfigError

OAUTH_TOKEN_S = 300.0
"""Assumed lifetime of an OAuth token that does not say when it expires."""


FETCH_S_MAX = 10.0
"""How long a token fetch may take before it counts as failed.

A token that arrives later is still used.
"""

RETRY_S = 1.0
"""The initial backoff after a failed OAuth token fetch.

It is also the minimum time between two fetches.
"""

RETRY_S_MAX = 10.0
"""The maximum backoff after a failed fetch, as in librdkafka."""

HUNG_RETRY_S_MAX = 300.0
"""The maximum time between OAuth token fetches while earlier fetches are hanging.

It is long, because each hanging fetch occupies a thread.
"""

LEASE_S_MIN = 3.0
"""The minimum lifetime, in seconds, that is reported to Kafka clients for an OAuth token.

With less time left, the token could expire before librdkafka stores it, and would be rejected.
"""

LEASE_S_MAX = 30.0
"""The maximum lifetime, in seconds, that is reported to Kafka clients for an OAuth token.

The clients therefore ask the token cache again at least this often, and soon pick up a refreshed
token.
"""

_PRINTABLE = re.compile(r"[\x20-\x7e\t\r\n]*")
_EXTENSION_NAME = re.compile(r"(?!auth$)[A-Za-z]+")
"""The syntax of SASL extension names in RFC 7628, which librdkafka enforces."""


class OAuthToken(msgspec.Struct, frozen=True, array_like=True):
    """A bearer token, with the fields in the order in which ``oauth_cb`` returns them."""

    value: str
    expiry_unix_s: float
    principal: str = ""
    extensions: dict[str, str] = {}

    def __repr__(self) -> str:
        return f"Token(expiry_unix_s={self.expiry_unix_s})"


_NO_TOKEN = OAuthToken("unavailable", 0.0)
"""A dummy OAuth token, used until the first real token has been fetched.

A Kafka client cannot be created without a token.
"""


class OAuthTokenCache:
    """A thread-safe cache for one OAuth token, which it refreshes in the background.

    The token is refreshed when half of its lifetime has passed. An expired token is kept until a
    new token arrives, because the brokers decide whether it is still valid.

    Args:
        fetch: Returns a token in the tuple format of confluent-kafka's ``oauth_cb``. It may be an
            async function.
        on_failure: Receives the error of each failed fetch, on any thread.

    Attributes:
        failure: The error of the last fetch; None if that fetch succeeded.
    """

    def __init__(
        self, fetch: Callable[[], object], on_failure: Callable[[BaseException], None]
    ) -> None:
        self.failure: BaseException | None = None
        self._fetch = fetch
        self._on_failure = on_failure
        self._lock = env.lock()
        self._token = _NO_TOKEN
        self._fetch_finished = env.event()
        self._retry_s = RETRY_S
        self._is_fetching = False
        # Tokens expire by the wall clock, which also runs while the machine is suspended.
        self._begun_unix_s = self._due_unix_s = -math.inf

    def get_token(self) -> OAuthToken:
        """Return the current token, which may have expired if no new one can be fetched.

        If the token has expired, this method first waits a limited time for a new token. It
        does not wait if the last fetch failed.
        """
        self._refresh_if_due()
        if self._token.expiry_unix_s <= env.time() and self.failure is None:
            self._fetch_finished.wait(FETCH_S_MAX)
            self._refresh_if_due()
        return self._token

    def provide_token_to_client(
        self, _config: str | None
    ) -> tuple[str, float, str, dict[str, str]]:
        """Return the cached token. Kafka clients call this as their ``oauth_cb``.

        The result is (token, expiry time, principal, extensions). The expiry time is not the
        token's real one. It is at most ``LEASE_S_MAX`` seconds away, so that the client asks again
        soon and picks up any refreshed token.
        """
        self._refresh_if_due()
        token, now_s = self._token, env.time()
        left_s = 0.0 if self._is_fetching else self._due_unix_s - now_s
        lease_s = min(max(left_s, LEASE_S_MIN), LEASE_S_MAX)
        return token.value, now_s + lease_s, token.principal, token.extensions

    def on_token_rejected(self) -> None:
        """Refresh the token early after a broker rejected it; it may have been revoked."""
        with self._lock:
            if not self._is_fetching:
                self._due_unix_s = min(self._due_unix_s, self._begun_unix_s + RETRY_S_MAX)
        self._refresh_if_due()

    def _refresh_if_due(self) -> None:
        timeout = None
        with self._lock:
            now_s = env.time()
            waited_s = now_s - self._begun_unix_s
            if self._is_fetching and waited_s >= FETCH_S_MAX:
                timeout = self.failure = TimeoutError(f"no result after {waited_s:.0f} s")
            is_due = now_s >= self._due_unix_s
            if is_due:
                self._is_fetching, self._begun_unix_s = True, now_s
                pause_s = min(2 * waited_s, HUNG_RETRY_S_MAX) if timeout else FETCH_S_MAX
                self._due_unix_s = now_s + pause_s
                self._fetch_finished.clear()
        if timeout is not None:
            self._on_failure(timeout)
        if is_due:
            env.start_thread(partial(self._refresh, now_s), "onceflow-token")

    def _refresh(self, begun_unix_s: float) -> None:
        """Fetch a token, and store the token or the error. This runs on its own thread.

        ``begun_unix_s``, the start time, identifies this fetch.
        """
        try:
            result = self._fetch()
            token = _validate_token(asyncio.run(result) if inspect.iscoroutine(result) else result)
        except BaseException as error:  # noqa: BLE001 - the application's code may raise anything
            with self._lock:
                if begun_unix_s != self._begun_unix_s or not self._is_fetching:
                    return  # Its timeout was reported, and another fetch has replaced it.
                self.failure, self._is_fetching = error, False
                self._due_unix_s = env.time() + self._retry_s
                self._retry_s = min(2 * self._retry_s, RETRY_S_MAX)
                self._fetch_finished.set()
            self._on_failure(error)
        else:
            with self._lock:
                now_s = env.time()
                self._token, self.failure, self._is_fetching = token, None, False
                self._retry_s = RETRY_S
                self._due_unix_s = now_s + max((token.expiry_unix_s - now_s) / 2, RETRY_S)
                self._fetch_finished.set()


def _validate_token(result: object) -> OAuthToken:
    """Convert the result of the ``oauth_cb`` callback to a token; raise if it is invalid.

    Error messages never contain the token, because it is secret.
    """
    try:
        token = msgspec.convert(result, OAuthToken)
    except msgspec.ValidationError:
        raise TypeError(
            "oauth_cb must return a tuple (token, expiry time[, principal[, extensions]]), with a "
            "string and a number of seconds since the Unix epoch"
        ) from None
    if not all(map(_EXTENSION_NAME.fullmatch, token.extensions)):
        raise TypeError("the name of a SASL extension must consist of letters, and not be 'auth'")
    texts = token.value, *token.extensions.values()
    if not token.value or not all(map(_PRINTABLE.fullmatch, texts)):
        raise ValueError("the token is empty, or it or an extension is not printable ASCII")
    if not token.principal.isprintable():
        raise ValueError("the principal contains unprintable characters")
    if not token.expiry_unix_s > env.time():
        raise ValueError(
            "the token has already expired; its expiry time must be in seconds since the Unix epoch"
        )
    return token


def parse_token_expiry(token: str, lifetime_s: float = OAUTH_TOKEN_S) -> float:
    """Return a token's expiry time in Unix seconds, from its JWT ``exp`` claim.

    If the token is not a JWT with that claim, return the current time plus ``lifetime_s``.
    """
    try:
        return float(json.loads(base64.urlsafe_b64decode(token.split(".")[1] + "=="))["exp"])
    except AttributeError, LookupError, TypeError, ValueError:
        return env.time() + lifetime_s


OIDC_PREFIX = "sasl.oauthbearer."
_CLIENT_CREDENTIALS = frozenset({"method", "token.endpoint.url", "client.id", "client.secret"})
_OPTIONAL = frozenset({"scope", "extensions", "grant.type"})


def get_token_source(options: Mapping[str, Any]) -> Callable[[], object] | None:
    """Return the function that fetches OAuth tokens for these librdkafka options, or None.

    None means that onceflow fetches no tokens. With some OIDC setups, librdkafka does so itself.
    """
    if "oauth_cb" in options:
        return lambda: options["oauth_cb"](options.get("sasl.oauthbearer.config"))
    oidc = {
        name.removeprefix(OIDC_PREFIX): str(value)
        for name, value in options.items()
        if name.startswith(OIDC_PREFIX)
    }
    if (
        frozenset(oidc) - _OPTIONAL == _CLIENT_CREDENTIALS
        and oidc["method"].lower() == "oidc"
        and oidc.get("grant.type", "client_credentials") == "client_credentials"
        and oidc["token.endpoint.url"].startswith(("http://", "https://"))
    ):
        authorities = options.get("https.ca.location"), options.get("https.ca.pem")
        return partial(_request_token, oidc, *authorities)
    return None


def _request_token(oidc: Mapping[str, str], ca_location: str | None, ca_pem: str | None) -> object:
    """Request a token with the client credentials grant (RFC 6749, 4.4), as librdkafka does."""
    from urllib.request import HTTPError, Request, urlopen  # noqa: PLC0415 - quick starts

    form = "grant_type=client_credentials"
    if oidc.get("scope"):
        # librdkafka does not encode the scope, so users may have done that.
        form += f"&scope={quote(oidc['scope'], safe='%&+=')}"
    url = oidc["token.endpoint.url"]
    request = Request(url, form.encode(), {"Accept": "application/json"})  # noqa: S310 - HTTP(S)
    login = base64.b64encode(f"{oidc['client.id']}:{oidc['client.secret']}".encode())
    request.add_unredirected_header("Authorization", f"Basic {login.decode()}")
    try:
        with urlopen(  # noqa: S310
            request, timeout=FETCH_S_MAX, context=_create_tls_context(ca_location, ca_pem)
        ) as response:
            granted = json.load(response)
    except HTTPError as error:
        with error:
            kind = ConfigError if error.code in {400, 401, 403} else ConnectionError
            raise kind(f"HTTP {error.code} from the OIDC provider: {error.read(200)!r}") from None
    if "access_token" not in granted:
        raise ValueError("the response of the OIDC provider has no access_token field")
    value = granted["access_token"]
    pairs = (each.strip().partition("=") for each in oidc.get("extensions", "").split(","))
    expiry_unix_s = parse_token_expiry(value, float(granted.get("expires_in", OAUTH_TOKEN_S)))
    return value, expiry_unix_s, "", {name: text for name, _, text in pairs if name}


def _create_tls_context(location: str | None, pem: str | None) -> ssl.SSLContext:
    """Create a TLS context from the ``https.ca.location`` and ``https.ca.pem`` options."""
    if location is None or location == "probe":
        return ssl.create_default_context(cadata=pem)
    if Path(location).is_dir():
        return ssl.create_default_context(capath=location)
    return ssl.create_default_context(cafile=location)
