"""The type variables and aliases that the signatures of the public API share.

Every type variable defaults to `Any`, so a program that declares no types is not checked.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, timedelta
from types import UnionType
from typing import Any, Literal, TypeAlias

from typing_extensions import TypeVar

K = TypeVar("K", default=Any)
"""The type of keys."""

V = TypeVar("V", default=Any)
"""The type of values."""

V_co = TypeVar("V_co", covariant=True, default=Any)
"""The type of values that are only read."""

Right = TypeVar("Right", default=Any)
"""The type of the values on the right side of a join."""

Duration: TypeAlias = float | timedelta
"""A length of time: a number of seconds, or a `timedelta`."""

Instant: TypeAlias = float | datetime | str
"""A point in time: seconds since the Unix epoch, a `datetime`, or ISO 8601 text."""

DeclaredType: TypeAlias = type[V] | UnionType | None
"""The argument of ``key_type=`` or ``value_type=``. Type checkers infer nothing from a union."""

MaybeNone: TypeAlias = Any
"""Marks a result that is None in some cases, without forcing every caller to check for None.

The stubs of the standard library use the same convention.
"""

WindowCloseCallback: TypeAlias = Callable[[tuple[K, tuple[float, float]], V], object]

Clock: TypeAlias = Literal["event", "wall"]
ConsistencyLevel: TypeAlias = Literal["weak", "strong", "eventual"]
Delivery: TypeAlias = Literal["exactly_once", "at_least_once"]
ErrorPolicy: TypeAlias = Literal["retry", "wait", "dead_letter", "stop", "skip"]
JoinType: TypeAlias = Literal["inner", "left", "right", "outer"]
