"""Corrects an entry without a state hint, whose class has been constructed from its JSON.

Construction runs validators and ``__post_init__``, on which programs rely to derive, trim and
convert fields. It can also damage an entry. These parts therefore keep their stored value:

- A secret, a time zone, a subclass, or a pydantic field that the model does not find in its own
  JSON, such as an excluded one.
- A field that changes again with every construction, such as one that is multiplied by 100.
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import datetime, time
from decimal import Decimal
from typing import Any

from onceflow.serialization.libraries.instance_state import EXTRA
from onceflow.serialization.tables.object_attribute_access import (
    declares_fields,
    get_instance_state_accessor,
)
from onceflow.serialization.tables.public_json import UNREAD, VALIDATION_ERRORS
from onceflow.serialization.tables.scalar_serialization import is_secret_class

_ARE_PLAIN = frozenset({str, int, float, bool, Decimal, type(None)}).issuperset


def correct_constructed_value(
    stored: Any, constructed: Any, reconstruct: Callable[[Any], Any] | None
) -> Any:
    """Return ``constructed``, with the parts of ``stored`` that construction has damaged.

    Args:
        stored: the entry, restored without running any code of its class.
        constructed: the entry as its class constructs it; `UNREAD` if the class rejects it.
        reconstruct: encodes a value and constructs it again, which reveals the fields that never
            stop changing. If it is None, they are not corrected.
    """
    if constructed is UNREAD or constructed is stored:
        return stored
    if _is_flat_and_equal(stored, constructed):
        return constructed
    second = third = constructed
    # The second construction may still differ, as a flag does that says "this was trimmed".
    with suppress(*VALIDATION_ERRORS):
        if reconstruct is not None and constructed != stored:
            again = reconstruct(constructed)
            if again is not UNREAD and again != constructed:
                second, third = again, reconstruct(again)
    return _correct_part(stored, constructed, second, third)


def _is_flat_and_equal(stored: Any, constructed: Any) -> bool:
    """Check quickly for the usual entry: an object of numbers and strings, unchanged."""
    members = _get_members(constructed) if constructed.__class__ is stored.__class__ else None
    if not (members and _ARE_PLAIN(map(type, members.values()))):
        return False
    return not _is_different(members, _get_members(stored))


def _correct_part(stored: Any, first: Any, second: Any, third: Any) -> Any:
    """Correct one part of an entry, given its value after one, two and three constructions."""
    cls = first.__class__
    if stored is UNREAD:
        return first
    members, stored_members = _get_members(first), _get_members(stored)
    is_sequence = cls in (list, tuple, deque)
    if not (members and isinstance(stored, cls)) or (is_sequence and len(first) != len(stored)):
        return stored if _is_damaged(stored, first, second, third) else first
    seconds, thirds = (members if each is first else _get_members(each) for each in (second, third))
    corrected = {
        name: _correct_part(
            stored_members.get(name, UNREAD), each, seconds.get(name), thirds.get(name)
        )
        for name, each in members.items()
    }
    if declares_fields(cls):
        return _correct_object(stored, first, corrected)
    if all(corrected[name] is each for name, each in members.items()):
        return first
    if not is_sequence:
        first.update(corrected)
        return first
    items = [*corrected.values()]
    # The class may have sorted the items, and no item must receive the data of another.
    return stored if _is_different(items, [*first]) else rebuild_collection(first, items)


def _correct_object(stored: Any, constructed: Any, state: dict[str, Any]) -> Any:
    """Return an object with the attributes in ``state``, and with those that its JSON has lost."""
    layout = get_instance_state_accessor(constructed.__class__)
    members, stored_members = layout.get_state(constructed), _get_members(stored)
    unset = layout.get_extra_restore_data(constructed, members) or 0
    for at, name in enumerate(members):
        default = layout.fields[name].default if unset >> at & 1 else None
        if (
            default
            and name in stored_members
            and not _is_different(members[name], default(members))
        ):
            state[name] = stored_members[name]
    if stored.__class__ is not constructed.__class__:
        state = stored_members | state
    elif all(state[name] is each for name, each in members.items()):
        return constructed
    # A model that allows extra fields takes a serialization alias for one.
    state = {
        name: each for name, each in state.items() if name[0] != EXTRA or name in stored_members
    }
    return get_instance_state_accessor(stored.__class__).create_instance(state, None)


def _get_members(value: Any) -> dict[Any, Any]:
    """Return the attributes or items of a value, by name, key or position."""
    cls = value.__class__
    if cls in (dict, OrderedDict, defaultdict):
        return value
    if cls in (list, tuple, deque):
        return dict(enumerate(value))
    return get_instance_state_accessor(cls).get_state(value) if declares_fields(cls) else {}


def _is_damaged(stored: Any, first: Any, second: Any, third: Any) -> bool:
    cls = first.__class__
    if cls is stored.__class__:
        is_same_time = cls in (datetime, time) and first.isoformat() == stored.isoformat()
        if is_same_time or is_secret_class(cls):
            return True
    # A dict was assigned as the input of the class, so it has never been constructed.
    return not (isinstance(stored, dict) and declares_fields(cls)) and _is_different(second, third)


def _is_different(left: Any, right: Any) -> bool:
    """Return whether two values are known to differ. Arrays and locks cannot be compared."""
    if left is right or (left is not None and left.__class__.__eq__ is object.__eq__):
        return False
    try:
        return bool(left != right)
    except VALIDATION_ERRORS:
        return False


def rebuild_collection(original: Any, items: Iterable[Any]) -> Any:
    """Return a list, tuple, set or deque like ``original``, with other items."""
    cls = original.__class__
    return deque(items, original.maxlen) if cls is deque else cls(items)
