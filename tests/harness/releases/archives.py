"""Unpacks archives."""

from __future__ import annotations

import tarfile


def unpack(archive, directory):
    """Unpack a tar archive into a directory."""
    with tarfile.open(archive) as packed:
        packed.extractall(directory)
