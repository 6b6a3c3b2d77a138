"""The token of the embedded coordinator, which only the owner of its data directory can read.

The token outlives the coordinator's process, so that workers keep it across restarts of the
coordinator, and may read it before the first start.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from onceflow.environment import env, token_hex
from onceflow.state.data_files import make_private_directory, translate_os_errors

TOKEN_FILE: Final = "token"  # noqa: S105 - a file name

_LOCK_RETRY_S: Final = 0.01


def ensure_token_file(directory: Path) -> Path:
    """Return the token file in a coordinator's data directory, and create it if necessary."""
    path = directory / TOKEN_FILE
    with translate_os_errors(path):
        make_private_directory(directory)
        with os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "r+b") as file:
            _wait_for_lock(file.fileno())  # Workers and the coordinator start together.
            if not file.read():
                file.write(f"{token_hex(32)}\n".encode())
                file.flush()
                os.fsync(file.fileno())
    return path


def _wait_for_lock(descriptor: int) -> None:
    while True:
        try:
            return env.lock_file(descriptor)
        except BlockingIOError:
            env.sleep(_LOCK_RETRY_S)
