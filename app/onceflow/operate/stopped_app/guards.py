"""The *guards*: offset metadata that no worker accepts. Their texts are a stored format."""

from __future__ import annotations

from collections.abc import Mapping

from onceflow.decisions.commit.offset_metadata_codec import CommitMarker, parse_marker
from onceflow.errors import DataAtRisk

RESET_GUARD = "unfinished onceflow reset: run it again with --execute"
"""The prefix of the offset metadata that keeps workers from starting during a reset.

Workers reject offset metadata that they did not write, and show it in their error message.

The complete metadata has three parts:

1. This prefix.
2. A unique id of the reset, in parentheses.
3. `EMPTYING_SUFFIX` if the reset empties the tables. Otherwise the offset's original metadata, so
   that a repeated reset can restore it.
"""


RESCALE_GUARD = "unfinished onceflow rescale: run it again with --execute"
"""The prefix of the offset metadata that locks out workers while a rescale moves rows.

See `RESET_GUARD` for the format.
"""


RESTORE_GUARD = "unfinished onceflow restore: run 'savepoint restore' again with --execute"
"""The prefix that locks out workers while a savepoint is restored; see `RESET_GUARD`."""


IMPORT_GUARD = "unfinished onceflow import: run 'state import' again with --execute"
"""The prefix that locks out workers while a file is imported; see `RESET_GUARD`."""


UNFINISHED_ADVICE: Mapping[str, str] = {
    RESET_GUARD: "a reset was interrupted: run it again to complete it",
    RESCALE_GUARD: "a rescale has moved only part of the state: finish it with 'onceflow rescale'",
    RESTORE_GUARD: "a restore has written only part of the state: finish it with 'onceflow "
    "savepoint restore'",
    IMPORT_GUARD: "an import has written only part of its file: finish it with 'onceflow state "
    "import'",
}


EMPTYING_SUFFIX = "emptying tables"
"""The suffix that marks a reset as one that empties the tables.

While a reset runs, it locks out workers by committing special offset metadata. The
suffix is the last part of that metadata; see `RESET_GUARD`.
"""


def strip_offset_guard(metadata: str) -> str:
    """Return offset metadata without its guard prefix, if it has one.

    A command adds the prefix to keep workers from starting until the operation has
    finished. See `RESET_GUARD` for the format.
    """
    is_guarded = metadata.startswith(tuple(UNFINISHED_ADVICE))
    return metadata.partition(") ")[2] if is_guarded else metadata


def parse_marker_or_none(metadata: str) -> CommitMarker | None:
    """Parse offset metadata as onceflow's `CommitMarker`, or return None if it is not one.

    Invalid metadata is not an error here, because the command overwrites it.
    """
    try:
        return parse_marker(strip_offset_guard(metadata))
    except DataAtRisk:
        return None
