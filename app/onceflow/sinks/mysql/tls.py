"""Makes PyMySQL verify every server beyond loopback, unless the user has chosen an ``ssl_mode``.

PyMySQL's own default verifies nothing, and continues without TLS if the server offers none.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from onceflow.errors import ConfigError
from onceflow.loopback import is_loopback

TLS_REMEDIES: Final = (
    "To trust the server, add ssl_ca=FILE with its CA to the dsn, and use a host name from its "
    "certificate. To connect without verification, add ssl_mode=required, or ssl_mode=disabled "
    "if the server has no TLS"
)

_MODES: Final[Mapping[str, Mapping[str, object]]] = {
    "disabled": {"ssl_disabled": True},
    "preferred": {},
    "required": {"ssl_verify_cert": "none"},  # With False, TLS would be optional.
    "verify_ca": {"ssl_verify_cert": True},
    "verify_identity": {"ssl_verify_cert": True, "ssl_verify_identity": True},
}
"""PyMySQL's arguments for each value of the ``--ssl-mode`` of MySQL's clients."""

_IDENTITY_MODES: Final = {"true": "verify_identity", "false": "verify_ca"}
"""The mode for each value of PyMySQL's ``ssl_verify_identity``."""


def translate_ssl_mode(parameters: Mapping[str, Any]) -> dict[str, Any]:
    """Return PyMySQL's arguments for a parsed dsn; raise ConfigError if its mode is invalid."""
    arguments = dict(parameters)
    mode = arguments.pop("ssl_mode", "").lower()
    if identity := arguments.pop("ssl_verify_identity", None):
        if mode or identity not in _IDENTITY_MODES:
            raise ConfigError(
                "ssl_verify_identity in the dsn of a MySQL sink must be true or false, and cannot "
                "be combined with ssl_mode. No records were processed."
            )
        mode = _IDENTITY_MODES[identity]
    mode = mode or _get_default_mode(arguments)
    if mode not in _MODES:
        raise ConfigError(
            f"ssl_mode in the dsn of a MySQL sink must be one of {', '.join(_MODES)}. No records "
            "were processed."
        )
    return {**arguments, **_MODES[mode]}


def _get_default_mode(arguments: Mapping[str, Any]) -> str:
    if "unix_socket" not in arguments and not is_loopback(arguments["host"]):
        return "verify_identity"
    # The end of a tunnel has another name than the certificate.
    return "verify_ca" if "ssl_ca" in arguments else "preferred"
