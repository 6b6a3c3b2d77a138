"""Protects the HTTP status server with address checks, TLS and tokens.

On a loopback address, the server needs no token, because it can be reached only from the
same machine. Any other address needs TLS and a token, unless ``http_exposure=allow`` is
set.

Prometheus can send the token as a bearer token. Browsers can send it as the basic-auth
password, with any user name. Tokens are compared in constant time. Health checks need no
token, because orchestrators cannot present one and the responses reveal only the health
state.

A malicious website could reach a loopback server through a local browser (DNS rebinding).
A loopback server without a token therefore accepts only ``Host`` headers that cannot
belong to a website.
"""

from __future__ import annotations

import base64
import binascii
import hmac
import re
import socket
import ssl
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

from onceflow.errors import ConfigError
from onceflow.limits import HTTP_TOKEN_CHARS_MIN
from onceflow.loopback import is_loopback
from onceflow.settings import HttpExposure
from onceflow_consensus.text_decoding import EncodingError, decode_text

QUERY_PATH = "/state/"
"""The path prefix of interactive queries."""

OPEN_PATHS = frozenset({"/health/live", "/health/ready", "/health/active"})
"""The paths that are served without a token."""

CHALLENGE = 'Basic realm="onceflow", charset="UTF-8", Bearer realm="onceflow"'
"""The ``WWW-Authenticate`` header of a 401 response."""

QUERY_AUTH_REQUIRED = (
    "Interactive queries require their own token, sent as 'Authorization: Bearer TOKEN'. The "
    "operator of this worker configures it with http_state_token_file.\n"
)
"""The response body for an unauthenticated interactive query."""

AUTH_REQUIRED = (
    "Authentication required. Send the status server's token as 'Authorization: Bearer TOKEN', or "
    "as the basic-auth password with any user name. The operator of this process configures it "
    "with http_token or http_token_file.\n"
)
"""The body of the 401 response for all paths except interactive queries."""

MISDIRECTED = (
    "Host header rejected. The status server listens on loopback without a token, so it accepts "
    "only localhost, an IP address or this machine's name; this prevents DNS rebinding attacks. "
    "Request localhost, make your proxy send 'Host: localhost', or set http_token_file.\n"
)
"""The response body for a request whose ``Host`` header is rejected."""

_PORT = re.compile(r":\d*$")

_CONTAINER_NAMES = frozenset({"host.docker.internal", "host.containers.internal"})
"""The host names that containers use to reach their host machine.

They are safe to accept in a ``Host`` header, because nobody can register a website under
``.internal``.
"""


@dataclass(frozen=True, slots=True)
class HttpSecurity:
    """The status server's tokens and TLS files. A loopback address needs none of them."""

    token: str = field(default="", repr=False)
    tls_cert: Path | None = None
    tls_key: Path | None = None
    exposure: HttpExposure = HttpExposure.REFUSE
    rows_token: str = field(default="", repr=False)

    @classmethod
    def from_settings(
        cls,
        *,
        token: str | None,
        token_file: str | None,
        tls_cert: str | None,
        tls_key: str | None,
        exposure: HttpExposure,
        state_token_file: str | None = None,
    ) -> HttpSecurity:
        """Create an `HttpSecurity` from the ``http_*`` settings, reading any token files.

        Raise a ConfigError if the settings are invalid.
        """
        if token and token_file:
            raise ConfigError(
                "http_token and http_token_file are both set. Nothing was started. Remove one of "
                "them."
            )
        if (tls_cert is None) != (tls_key is None):
            raise ConfigError(
                "Only one of http_tls_cert and http_tls_key is set. Nothing was started. Set both "
                "or neither."
            )
        found = read_token(token_file, "http_token_file") if token_file else token or ""
        _check_token_strength(found)
        rows_token = read_token(state_token_file, "http_state_token_file")
        if rows_token and rows_token == found:
            raise ConfigError(
                "http_state_token_file contains the same token as the status page. Nothing was "
                "started. Use a separate token, so that access to monitoring does not grant "
                "access to table data. Generate one with: openssl rand -hex 32"
            )
        return cls(
            found,
            None if tls_cert is None else Path(tls_cert),
            None if tls_key is None else Path(tls_key),
            exposure,
            rows_token,
        )

    def check_listen_address(self, host: str) -> None:
        """Raise a ConfigError if it is unsafe for the server to listen on ``host``.

        A non-loopback address needs both TLS and a token, unless ``http_exposure=allow`` is set.
        """
        if is_loopback(host) or self.exposure is HttpExposure.ALLOW:
            return
        if self.token and self.tls_cert is not None:
            return
        lacking = " and ".join(
            what
            for what, is_there in (
                ("TLS (http_tls_cert, http_tls_key)", self.tls_cert is not None),
                ("a token (http_token_file)", bool(self.token)),
            )
            if not is_there
        )
        raise ConfigError(
            f"The status server would listen on {host}, which is not a loopback address, without "
            f"{lacking}. Anyone who can reach it could read topic names and worker "
            "status. Nothing was started and no records were processed. Add the missing settings, "
            "or listen on 127.0.0.1. If the network already restricts access, set "
            "http_exposure=allow (ONCEFLOW_HTTP_EXPOSURE=allow, or --http-exposure allow for a "
            "coordinator node). See 'onceflow docs security'."
        )

    def exposes_query_token(self, url: str) -> bool:
        """Return whether queries to this URL would leak their token over plain HTTP.

        Return False for a loopback URL, or if ``http_exposure=allow`` accepts the risk.
        """
        parts = urlsplit(url)
        is_clear = parts.scheme == "http" and not is_loopback(parts.hostname or "")
        return bool(self.rows_token) and is_clear and self.exposure is not HttpExposure.ALLOW

    def context(self) -> ssl.SSLContext | None:
        """Return the TLS settings of the listener; None if it has no TLS."""
        if self.tls_cert is None or self.tls_key is None:
            return None
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        try:
            context.load_cert_chain(self.tls_cert, self.tls_key, _reject_encrypted_key)
        except OSError as error:  # ssl.SSLError is one
            raise ConfigError(
                f"The TLS files of the status server, {self.tls_cert} and {self.tls_key}, cannot "
                f"be used ({error}). Nothing was started. Check that they are readable PEM files "
                "in UTF-8 and that the key matches the certificate (http_tls_cert, http_tls_key)."
            ) from error
        return context

    def _get_required_token(self, path: str) -> str:
        return self.rows_token if path.startswith(QUERY_PATH) else self.token

    def is_authorized(self, path: str, authorization: str) -> bool:
        """Return whether a request has the token that its path requires, if any."""
        token = self._get_required_token(path)
        return not token or path in OPEN_PATHS or _presents_token(authorization, token)

    def may_see_errors(self, authorization: str) -> bool:
        """Return whether a request may see the text of errors, which can quote records."""
        return bool(self.token) and _presents_token(authorization, self.token)

    def is_dns_rebinding_suspected(self, address: str, host: str, path: str = "/") -> bool:
        """Return whether a request's ``Host`` header suggests a DNS rebinding attack.

        In this attack, a website points its host name at 127.0.0.1 to read a local server's
        responses. ``address`` is the server's address.
        """
        # On an address other than loopback, any host name may be legitimate. A path that requires a
        # token is safe, because no website knows the token.
        return (
            is_loopback(address)
            and not self._get_required_token(path)
            and not is_local_host_header(host)
        )


def _presents_token(authorization: str, token: str) -> bool:
    presented = parse_auth_token(authorization).encode("utf-8", "surrogateescape")
    return hmac.compare_digest(presented, token.encode())


def parse_auth_token(authorization: str) -> str:
    """Return the token in an ``Authorization`` header, empty if there is none."""
    scheme, _, value = authorization.strip().partition(" ")
    value = value.strip()
    if scheme.lower() == "bearer":
        return value
    if scheme.lower() != "basic":
        return ""
    try:
        decoded = base64.b64decode(value, validate=True).decode()
    except binascii.Error, UnicodeDecodeError:
        return ""
    return decoded.partition(":")[2]


def is_local_host_header(host: str) -> bool:
    """Return whether a ``Host`` header is safe from DNS rebinding attacks.

    In such an attack, the header holds the domain name of the attacker's website. So a
    header is safe if it holds something else: for example ``localhost``, an IP address or
    this machine's host name.
    """
    name = _PORT.sub("", host).rstrip(".").lower()
    top = name.rpartition(".")[2]
    # DNS cannot redirect an IP address, and no website's name ends in a number.
    is_address = host.startswith("[") or top.isdigit()
    # An empty header is safe, because browsers never omit it.
    ours = {"", socket.gethostname().lower(), *_CONTAINER_NAMES}
    return is_address or top == "localhost" or name in ours


def _reject_encrypted_key() -> str:
    """Raise a ConfigError when OpenSSL asks for the password of an encrypted TLS key.

    Without this callback, OpenSSL would prompt on the terminal, and a service would wait forever.
    """
    raise ConfigError(
        "The private key of the status server (http_tls_key) is encrypted, which is not "
        "supported. Nothing was started. Decrypt it with: openssl pkey -in KEY -out NEW_KEY"
    )


def read_token(path: str | None, setting: str) -> str:
    """Read the token from a file; return "" if ``path`` is None."""
    if path is None:
        return ""
    try:
        token = decode_text(Path(path).read_bytes()).strip()
    except (OSError, EncodingError) as error:
        raise ConfigError(
            f"The token file {path} ({setting}) cannot be read ({error}). Nothing was started. "
            "Check the path, the file's content and its permissions."
        ) from error
    if not token:
        raise ConfigError(
            f"The token file {path} ({setting}) is empty. Nothing was started. Generate a token "
            "for it with: openssl rand -hex 32"
        )
    _check_token_strength(token)
    return token


def _check_token_strength(token: str) -> None:
    if token and (len(token) < HTTP_TOKEN_CHARS_MIN or not token.isascii()):
        raise ConfigError(
            f"The token of the status server must be ASCII and at least {HTTP_TOKEN_CHARS_MIN} "
            "characters long, so that it cannot be guessed. Nothing was started. Generate one "
            "with: openssl rand -hex 32"
        )
