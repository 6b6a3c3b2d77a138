"""Makes libpq verify every server beyond loopback, unless the user has chosen an ``sslmode``.

libpq's own default, ``prefer``, verifies nothing, and continues without TLS if the server asks.
"""

from __future__ import annotations

import os
import ssl
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from psycopg import conninfo, pq

from onceflow.loopback import is_loopback

_VERIFICATION_FAILURES: Final = (
    "certificate verify failed",
    "could not get server's host name",
    "does not match host name",
    "root certificate file",
    "server does not support SSL",
)
"""Fragments of libpq's messages for a server that it could not verify."""

_REMEDIES: Final = (
    "To trust the server, add sslrootcert=FILE with its CA to the dsn, and use a host name from "
    "its certificate. To connect without verification, add sslmode=require, or sslmode=disable "
    "if the server has no TLS"
)


def add_tls_defaults(parameters: Mapping[str, Any]) -> dict[str, Any]:
    """Return the connection parameters, with those that verify the server by default."""
    found = _resolve(parameters)
    # The system's CAs change only libpq's default mode. So equal modes were chosen by the user.
    is_chosen = found["sslmode"] == _resolve({**parameters, "sslrootcert": "system"})["sslmode"]
    if is_chosen:
        mode = found["sslmode"]
    elif not _is_local(found):
        mode = "verify-full"
    else:
        # The end of a tunnel has another name than the certificate.
        mode = "verify-ca" if found["sslrootcert"] else found["sslmode"]
    defaults = {"sslmode": mode} if mode else {}
    if mode == "verify-full":
        if found["sslrootcert"] == "system" or not (found["sslrootcert"] or _has_user_ca_file()):
            # The OpenSSL in psycopg's wheel does not know where the system keeps its CAs.
            defaults["sslrootcert"] = ssl.get_default_verify_paths().cafile or "system"
        if found["hostaddr"] and not found["host"]:
            # libpq compares the certificate only with `host`.
            defaults["host"] = found["hostaddr"]
    return {**parameters, **defaults}


def _resolve(parameters: Mapping[str, Any]) -> dict[str, str]:
    """Return all parameters as libpq reads them, also from the environment and service files.

    libpq reveals them only for a connection. The invalid value ends that before it opens a socket.
    """
    unusable: dict[str, Any] = {**parameters, "channel_binding": "invalid"}
    connection = pq.PGconn.connect_start(conninfo.make_conninfo(**unusable).encode())
    try:
        return {each.keyword.decode(): os.fsdecode(each.val or b"") for each in connection.info}
    finally:
        connection.finish()


def _is_local(found: Mapping[str, str]) -> bool:
    """Return whether every host and address is a Unix socket or loopback."""
    places = (*found["host"].split(","), *found["hostaddr"].split(","))
    return all(not each or each.startswith(("/", "@")) or is_loopback(each) for each in places)


def _has_user_ca_file() -> bool:
    """Return whether the file exists that libpq reads if ``sslrootcert`` is not set."""
    with suppress(RuntimeError):  # A container's user may have no home directory.
        return (Path.home() / ".postgresql" / "root.crt").exists()
    return False


def is_verification_failure(message: str) -> bool:
    return any(each in message for each in _VERIFICATION_FAILURES)


def add_tls_remedies(message: str) -> str:
    """Return a connection error's message, with the remedies if the server was not verified."""
    return f"{message}. {_REMEDIES}" if is_verification_failure(message) else message
