"""Makes SQLAlchemy's pools leave a former primary, where ``pool_pre_ping`` still succeeds."""

from __future__ import annotations

import sys
from typing import Any, Final

from onceflow.engine.failures.client_errors import is_read_only_error
from onceflow.monkey_patching import FunctionPatcher


def _disconnect_if_read_only(context: Any) -> None:
    if is_read_only_error(context.original_exception):
        context.is_disconnect = True  # SQLAlchemy then replaces all connections of the pool.


def _listen_for_errors(engine_class: Any) -> Any:
    sys.modules["sqlalchemy.event"].listen(engine_class, "handle_error", _disconnect_if_read_only)
    return engine_class


_PATCHER: Final = FunctionPatcher({"sqlalchemy:Engine": _listen_for_errors})


def install_sqlalchemy_connection_renewal() -> None:
    """Renew the connections of all engines from now on. This does not import SQLAlchemy."""
    _PATCHER.install()
