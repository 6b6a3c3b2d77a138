"""Patches that turn the JSON of a table entry into the state of its value.

The JSON is what other programs and earlier releases read. The state is what restores the value
(see `state_forms`). They are equal for most values, and a patch holds only the differences:

- ``0``: the JSON is the state.
- ``["=", scalar]``: the state is this scalar.
- ``["t", name, detail, patch]``: the state is `Tagged`.
- ``["l", [count, patch], ...]``: a list, with one patch for each run of items.
- ``["d", step, ...]``: a dict. The steps go through the members of the JSON. A number skips that
  many, ``[count, patch]`` takes a run of them, ``[name, patch]`` takes one under another name, and
  ``{name: patch}`` adds a member that the JSON does not have.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, islice, repeat
from typing import Any, Final

SAME: Final = 0


@dataclass(slots=True)
class Tagged:
    """State that needs more than its declared type to be restored.

    Attributes:
        name: the name of the value's class; empty if that is the declared class.
        detail: what the class needs besides the data, such as a time zone; None if nothing.
        data: the state itself.
    """

    name: str
    detail: Any
    data: Any


def patch_of(part: Any, state: Any) -> Any:
    """Return the patch that turns a part of a JSON document into a state."""
    cls = state.__class__
    if cls is Tagged:
        return ["t", state.name, state.detail, patch_of(part, state.data)]
    if cls is dict:
        return _dict_patch(part, state)
    if cls is list:
        return _list_patch(part, state)
    is_same = cls is part.__class__ and part == state
    # 0.0 and -0.0 are equal.
    return SAME if is_same and (cls is not float or str(part) == str(state)) else ["=", state]


def _list_patch(part: Any, state: list[Any]) -> Any:
    steps: list[Any] = []
    for item, member in zip(_items(part), state, strict=False):
        _take(steps, patch_of(item, member))
    is_same = part.__class__ is list and _takes_all(steps, len(part))
    return SAME if is_same else ["l", *steps]


def _dict_patch(part: Any, state: dict[str, Any]) -> Any:
    members = _members(part)
    places = {name: place for place, (name, _) in enumerate(members)}
    steps: list[Any] = []
    at = 0
    for name, member in state.items():
        place = places.get(name, -1)
        if place >= at:
            if place > at:
                steps.append(place - at)
            _take(steps, patch_of(members[place][1], member))
            at = place + 1
        elif at < len(members) and members[at][0] not in state:
            steps.append([name, patch_of(members[at][1], member)])
            at += 1
        else:
            steps.append({name: patch_of(None, member)})
    return SAME if part.__class__ is dict and _takes_all(steps, len(part)) else ["d", *steps]


def _take(steps: list[Any], patch: Any) -> None:
    """Add the step that takes one member, or extend the last run."""
    last: Any = steps[-1] if steps else None
    is_run = last.__class__ is list and last[0].__class__ is int
    # The texts differ where equal numbers have different classes.
    if is_run and last[1] == patch and (patch == SAME or str(last[1]) == str(patch)):
        last[0] += 1
    else:
        steps.append([1, patch])


def _takes_all(steps: list[Any], count: int) -> bool:
    return steps == ([[count, SAME]] if count else [])


def _items(part: Any) -> Iterator[Any]:
    return chain(part if part.__class__ is list else (), repeat(None))


def _members(part: Any) -> list[tuple[Any, Any]]:
    """Return the members of a JSON object, or the items of an array without names."""
    if part.__class__ is dict:
        return [*part.items()]
    return [(None, item) for item in part] if part.__class__ is list else []


def patched(part: Any, patch: Any) -> Any:
    """Return the state from which `patch_of` made a patch."""
    if patch == SAME:
        return part
    kind, *steps = patch
    if kind == "=":
        return steps[0]
    if kind == "t":
        return Tagged(steps[0], steps[1], patched(part, steps[2]))
    if kind == "l":
        items = _items(part)
        return [patched(item, each) for count, each in steps for item in islice(items, count)]
    return dict(_patched_members(iter(_members(part)), steps))


def _patched_members(
    members: Iterator[tuple[Any, Any]], steps: list[Any]
) -> Iterator[tuple[str, Any]]:
    for step in steps:
        if step.__class__ is int:
            next(islice(members, step, step), None)
        elif step.__class__ is dict:
            yield from ((name, patched(None, each)) for name, each in step.items())
        elif step[0].__class__ is str:
            yield step[0], patched(next(members)[1], step[1])
        else:
            yield from ((name, patched(part, step[1])) for name, part in islice(members, step[0]))
