"""Unpacks archives with every Python that the project runs on."""

from __future__ import annotations

import tarfile

EXTRACT_OPTIONS = {"filter": "data"} if hasattr(tarfile, "data_filter") else {}
"""Python 3.11.4 and later reject members that would be written outside of the folder."""


def unpack(archive, directory):
    """Unpack a tar archive into a directory."""
    with tarfile.open(archive) as packed:
        packed.extractall(directory, **EXTRACT_OPTIONS)
