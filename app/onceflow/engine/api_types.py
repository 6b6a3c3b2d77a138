"""Defines the type variables and aliases that are used in the public API's signatures.

Every type variable defaults to `Any`. So type checkers accept a program that declares no key or
value types.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime, timedelta
from types import UnionType
from typing import Any, Literal, TypeVar

K = TypeVar("K", default=Any)
"""The type of the keys of a topic or table."""

V = TypeVar("V", default=Any)
"""The type of the values of a topic or table."""

V_co = TypeVar("V_co", covariant=True, default=Any)
"""The covariant type of the values of a read-only source, such as a stream."""

Right = TypeVar("Right", default=Any)
"""The type of the values on the right side of a join."""

type Duration = float | timedelta
"""A length of time: a number of seconds, or a `timedelta`."""

type Instant = float | datetime | str
"""A point in time: seconds since the Unix epoch, a `datetime`, or ISO 8601 text."""

type DeclaredType[V] = type[V] | UnionType | None
"""The type of the ``key_type=`` and ``value_type=`` arguments.

Type checkers infer the key or value type from a class, but not from a union such as ``int | None``.
"""

type MaybeNone = Any
"""An annotation for a result that is sometimes None, used as ``X | MaybeNone``.

Unlike ``X | None``, it does not force every caller to check for None. The type stubs of the
standard library use the same convention.
"""

type WindowCloseCallback[K, V] = Callable[[tuple[K, tuple[float, float]], V], object]

type ErrorTest = type[BaseException] | Callable[[Any], object]
"""An exception class, or a function that takes an exception and says whether it matches."""

type CalendarUnit = Literal["day", "week", "month", "year"]
type Clock = Literal["event", "wall"]
type ConsistencyLevel = Literal["weak", "strong", "eventual"]
type Delivery = Literal["exactly_once", "at_least_once"]
type ErrorPolicy = Literal["retry", "wait", "dead_letter", "stop", "skip"]
type JoinType = Literal["inner", "left", "right", "outer"]
