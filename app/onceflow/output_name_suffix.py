"""Adds a suffix to an application's output names: ``onceflow worker MODULE:APP --into _v2``.

The suffix is appended to the application id, its output topics, and the tables and directories of
its sinks. The input topics keep their names. So the renamed copy of the application shares only its
input topics with the original. The input topics are determined beforehand, by inspecting the
application in a separate process.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from typing import Final

SUFFIX_VARIABLE: Final = "ONCEFLOW_INTO"
"""The environment variable with the suffix that ``--into`` appends to output names."""

INPUT_TOPICS_VARIABLE: Final = "ONCEFLOW_INTO_INPUTS"
"""The environment variable that lists the application's input topics, comma-separated.

These topics keep their names when ``--into`` appends a suffix to the output topics.
"""


def has_name_suffix() -> bool:
    """Return whether this process runs with a name suffix (``--into``)."""
    return bool(os.environ.get(SUFFIX_VARIABLE))


def add_name_suffix(name: str) -> str:
    """Append the ``--into`` suffix, if set, to an application, table or directory name."""
    return name + os.environ.get(SUFFIX_VARIABLE, "")


def remove_name_suffix(name: str) -> str:
    """Return a name as it was before ``--into`` appended its suffix, if it did."""
    return name.removesuffix(os.environ.get(SUFFIX_VARIABLE, ""))


def list_name_suffixes(name: str, app_ids: Iterable[str]) -> set[str]:
    """Return the suffixes that the copies of an application may have, and "" for the original.

    ``name`` is the original's id without its version. The version follows the suffix, as in
    ``shop_copy-v2``, but a suffix may look like a version too.
    """
    endings = {each.removeprefix(name) for each in app_ids if each.startswith(name)}
    return {"", *endings, *(re.sub(r"-v\d+$", "", each) for each in endings)}


def iter_names_in_copy(output: str, app_id: str, name: str, other_id: str) -> Iterator[str]:
    """Yield the names that an output has in ``other_id``, if the code builds it from the id.

    ``name`` is ``app_id`` without its version. ``other_id`` is the original or one of its copies.
    For example, ``shop-out`` is ``shop_b-out`` in ``shop_b``, and ``out.shop`` is ``out.shop_b_b``.
    """
    original = remove_name_suffix(name)
    for suffix in list_name_suffixes(original, [other_id]):
        for own, other in ((app_id, other_id), (name, original + suffix)):
            renamed = remove_name_suffix(output).replace(own, other)
            yield renamed if renamed.startswith(f"{other_id}-") else renamed + suffix


def get_original_app_id(app_id: str, name: str) -> str:
    """Return the id of the application that ``--into`` copies, or "" without ``--into``.

    ``name`` is ``app_id`` without its version. With ``--into _b``, ``shop_b-v2`` gives ``shop-v2``.
    """
    return app_id.replace(name, remove_name_suffix(name), 1) if has_name_suffix() else ""


def add_topic_suffix(name: str, app_id: str) -> str:
    """Append the ``--into`` suffix to the name of an output topic.

    Input topics keep their names. A name that starts with the application id also stays unchanged,
    because that id already has the suffix.
    """
    is_input = name in os.environ.get(INPUT_TOPICS_VARIABLE, "").split(",")
    return name if is_input or name.startswith(f"{app_id}-") else add_name_suffix(name)
