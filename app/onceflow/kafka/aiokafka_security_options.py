"""Translates librdkafka's TLS and SASL options for the connections that aiokafka opens."""

from __future__ import annotations

import asyncio
import os
import ssl
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from aiokafka.abc import AbstractTokenProvider  # pyright: ignore[reportMissingTypeStubs]

from onceflow.errors import ConfigError
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.oauth_tokens import OAuthTokenCache

_UNSUPPORTED: Final = ("ssl.keystore.location", "ssl.engine.location")
"""The librdkafka options for TLS credentials that aiokafka cannot load."""


def build_aiokafka_options(config: ClientConfig) -> dict[str, Any]:
    """Return the keyword arguments of aiokafka's ``create_conn``.

    Raises:
        ConfigError: An option has no equivalent in aiokafka.
        OSError: A certificate or key cannot be loaded.
    """
    options = config.options
    for name in _UNSUPPORTED:
        if name in options:
            raise _unsupported_option_error(name)
    protocol = options.get("security.protocol", "PLAINTEXT").upper()
    found: dict[str, Any] = {"client_id": config.client_id, "security_protocol": protocol}
    if protocol.endswith("SSL"):
        found["ssl_context"] = _create_ssl_context(options)
    if protocol.startswith("SASL"):
        mechanism = options.get("sasl.mechanism") or options.get("sasl.mechanisms", "GSSAPI")
        if mechanism == "GSSAPI":
            raise _unsupported_option_error("sasl.mechanism=GSSAPI")
        found["sasl_mechanism"] = mechanism
        found["sasl_plain_username"] = options.get("sasl.username")
        found["sasl_plain_password"] = options.get("sasl.password")
        if mechanism == "OAUTHBEARER":
            found["sasl_oauth_token_provider"] = _TokenProvider(config.authentication.tokens)
    return found


def _unsupported_option_error(option: str) -> ConfigError:
    return ConfigError(
        f"The repair of hanging transactions does not support {option}. Run it with a PEM "
        "certificate, a password, an OAuth callback or an OAuth client secret."
    )


def _create_ssl_context_with_cas(options: Mapping[str, str]) -> ssl.SSLContext:
    """Return a context that trusts the configured certificate authorities."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    location, pem = options.get("ssl.ca.location"), options.get("ssl.ca.pem")
    if pem:
        context.load_verify_locations(cadata=pem)
    if location == "probe" or not (location or pem):
        context.load_default_certs()
    elif location and Path(location).is_dir():
        context.load_verify_locations(capath=location)
    elif location:
        context.load_verify_locations(cafile=location)
    return context


def _create_ssl_context(options: Mapping[str, str]) -> ssl.SSLContext:
    context = _create_ssl_context_with_cas(options)
    verification = str(options.get("enable.ssl.certificate.verification")).lower()
    if verification in {"false", "f", "0"}:
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if options.get("ssl.endpoint.identification.algorithm", "").lower() == "none":
        context.check_hostname = False
    if "ssl.crl.location" in options:
        context.load_verify_locations(cafile=options["ssl.crl.location"])
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
    if "ssl.cipher.suites" in options:
        context.set_ciphers(options["ssl.cipher.suites"])
    with (
        _open_pem_path(options, "ssl.certificate") as certificate,
        _open_pem_path(options, "ssl.key") as key,
    ):
        if certificate is not None:
            # Without a password, OpenSSL would prompt for one on the terminal.
            context.load_cert_chain(certificate, key, options.get("ssl.key.password", ""))
    return context


@contextmanager
def _open_pem_path(options: Mapping[str, str], prefix: str) -> Generator[str | None]:
    """Yield a path from which OpenSSL can read the configured certificate or key, or None.

    ``prefix`` is ``ssl.certificate`` or ``ssl.key``. Inline PEM text is never written to disk.
    """
    pem = options.get(f"{prefix}.pem")
    if pem is None:
        yield options.get(f"{prefix}.location")
        return
    reading, writing = os.pipe()
    try:
        with os.fdopen(writing, "wb") as pipe:
            os.set_blocking(writing, False)  # An oversized value fails instead of blocking.
            pipe.write(pem.encode())
        yield f"/dev/fd/{reading}"
    finally:
        os.close(reading)


class _TokenProvider(AbstractTokenProvider):
    """Gives aiokafka the OAuth token that all clients of the process use."""

    def __init__(self, tokens: OAuthTokenCache | None) -> None:
        if tokens is None:
            raise _unsupported_option_error("this source of OAuth tokens")
        self._tokens = tokens
        self._extensions: dict[str, str] = {}

    async def token(self) -> str:  # pyright: ignore[reportIncompatibleMethodOverride]
        token = await asyncio.to_thread(self._tokens.get_token)
        self._extensions = token.extensions
        return token.value

    def extensions(self) -> dict[str, str]:
        return self._extensions
