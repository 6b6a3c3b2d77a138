"""Computes and applies patches that restore the details that a value's JSON omits.

A table value has two representations:

- Its plain JSON, which other programs read.
- Its *state*, from which the exact Python value is restored (see `object_serialization`).

The two are usually equal, so only their differences are stored. A patch turns the JSON
into the state, and has one of these forms:

- ``0``: the state equals the JSON.
- ``["=", scalar]``: the state is this scalar.
- ``["t", name, detail, patch]``: the state is a `TypeTaggedValue`, and ``patch`` gives its
  data.
- ``["l", [count, patch], ...]``: the state is a list. Each patch applies to the next
  ``count`` items.
- ``["d", step, ...]``: the state is a dict.

The steps of a dict patch go through the members of the JSON object in order:

- ``count`` skips that many members, which the state does not have.
- ``[count, patch]`` patches the next ``count`` members.
- ``[name, patch]`` patches the next member, and renames it to ``name``.
- ``{name: patch}`` adds a member that the JSON does not have.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, islice, repeat
from typing import Any

from onceflow.serialization.stored_value import NO_PATCH


@dataclass(slots=True)
class TypeTaggedValue:
    """A value's stored data, together with its class name or other details for restoring it.

    This wrapper is used if the declared type alone is not enough to restore the value.

    Attributes:
        name: the name of the value's class. It is empty if the value has the declared class.
        detail: extra data that the class needs, such as a time zone, or None.
        data: the stored data itself.
    """

    name: str
    detail: Any
    data: Any


def compute_json_patch(part: Any, state: Any) -> Any:
    """Return a patch with the details that a table value loses when written as plain JSON.

    ``part`` is the plain JSON form of the value, or of a value nested in it. ``state`` is the
    data from which the exact Python value can be restored. Applying the patch to ``part``
    gives ``state``. The module docstring describes the patch format.
    """
    cls = state.__class__
    if cls is TypeTaggedValue:
        return ["t", state.name, state.detail, compute_json_patch(part, state.data)]
    if cls is dict:
        return _diff_dict(part, state)
    if cls is list:
        return _diff_list(part, state)
    is_same = cls is part.__class__ and part == state
    # 0.0 and -0.0 are equal.
    return NO_PATCH if is_same and (cls is not float or str(part) == str(state)) else ["=", state]


def _diff_list(part: Any, state: list[Any]) -> Any:
    steps: list[Any] = []
    for item, member in zip(_iter_padded_items(part), state, strict=False):
        _append_patch_step(steps, compute_json_patch(item, member))
    is_same = part.__class__ is list and _is_identity_patch(steps, len(part))
    return NO_PATCH if is_same else ["l", *steps]


def _diff_dict(part: Any, state: dict[str, Any]) -> Any:
    members = _list_members(part)
    places = {name: place for place, (name, _) in enumerate(members)}
    steps: list[Any] = []
    at = 0
    for name, member in state.items():
        place = places.get(name, -1)
        if place >= at:
            if place > at:
                steps.append(place - at)
            _append_patch_step(steps, compute_json_patch(members[place][1], member))
            at = place + 1
        elif at < len(members) and members[at][0] not in state:
            steps.append([name, compute_json_patch(members[at][1], member)])
            at += 1
        else:
            steps.append({name: compute_json_patch(None, member)})
    return (
        NO_PATCH
        if part.__class__ is dict and _is_identity_patch(steps, len(part))
        else ["d", *steps]
    )


def _append_patch_step(steps: list[Any], patch: Any) -> None:
    """Add the patch for the next list item or dict member to ``steps``.

    A step ``[count, patch]`` applies one patch to ``count`` consecutive items. So if the last
    step has the same patch, its count is increased. Otherwise a new step is appended.
    """
    last: Any = steps[-1] if steps else None
    is_run = last.__class__ is list and last[0].__class__ is int
    # The texts differ where equal numbers have different classes.
    if is_run and last[1] == patch and (patch == NO_PATCH or str(last[1]) == str(patch)):
        last[0] += 1
    else:
        steps.append([1, patch])


def _is_identity_patch(steps: list[Any], count: int) -> bool:
    return steps == ([[count, NO_PATCH]] if count else [])


def _iter_padded_items(part: Any) -> Iterator[Any]:
    return chain(part if part.__class__ is list else (), repeat(None))


def _list_members(part: Any) -> list[tuple[Any, Any]]:
    """Return the (name, value) pairs of a JSON object; array items have the name None."""
    if part.__class__ is dict:
        return [*part.items()]
    return [(None, item) for item in part] if part.__class__ is list else []


def apply_json_patch(part: Any, patch: Any) -> Any:
    """Apply a patch from `compute_json_patch` to ``part``, a value's parsed JSON.

    Plain JSON omits details of a Python value, such as its class or time zone. The patch
    adds these details back, so that the exact value can be restored from the result.
    """
    if patch == NO_PATCH:
        return part
    kind, *steps = patch
    if kind == "=":
        return steps[0]
    if kind == "t":
        return TypeTaggedValue(steps[0], steps[1], apply_json_patch(part, steps[2]))
    if kind == "l":
        items = _iter_padded_items(part)
        return [
            apply_json_patch(item, each) for count, each in steps for item in islice(items, count)
        ]
    return dict(_apply_dict_patch(iter(_list_members(part)), steps))


def _apply_dict_patch(
    members: Iterator[tuple[Any, Any]], steps: list[Any]
) -> Iterator[tuple[str, Any]]:
    for step in steps:
        if step.__class__ is int:
            next(islice(members, step, step), None)
        elif step.__class__ is dict:
            yield from ((name, apply_json_patch(None, each)) for name, each in step.items())
        elif step[0].__class__ is str:
            yield step[0], apply_json_patch(next(members)[1], step[1])
        else:
            yield from (
                (name, apply_json_patch(part, step[1])) for name, part in islice(members, step[0])
            )
