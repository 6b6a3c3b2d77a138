"""Recovers the timestamps that Debezium has overflowed in 64 bits of nanoseconds.

A ``NanoTimestamp`` holds only the years 1677 to 2262. Before mid-2026, Debezium sent other times
modulo 2**64, so that 9999-12-31 arrives as a time in 1816.

Most databases have a coarser resolution than a nanosecond. 2**64 is no multiple of it, so the last
digits of a value show how often it has wrapped around. The result is unique within the years 1 to
9999, which span 18 wraps: with a resolution of 100 ns, the digits repeat only after 25.
"""

from __future__ import annotations

from typing import Final

DAY_NS: Final = 86_400 * 10**9

_SHIFTS_NS: Final = [wraps * 2**64 for wraps in range(-3, 15) if wraps]
"""What an overflow can have taken from a time in the years 1 to 9999."""

_RESOLUTIONS_NS: Final = {"sqlserver": 100, "postgresql": 1_000, "mysql": 1_000, "mariadb": 1_000}

_EDGES_OF_A_DAY_NS: Final = (0, *(DAY_NS - 10**digits for digits in range(10)))
"""Midnight, and 23:59:59 with up to nine nines behind it."""

_OVERFLOWED_EDGES_NS: Final = frozenset(
    (edge - shift) % DAY_NS for edge in _EDGES_OF_A_DAY_NS for shift in _SHIFTS_NS
)
"""Their times of day after an overflow. A real time has one of them once in 400 billion."""

_OVERFLOWED_INFINITY_NS: Final = frozenset({-29_575_808_000, 22_375_808_000})
"""PostgreSQL's infinity and -infinity after an overflow. Both are valid times as well."""


class OverflowedTimeError(ValueError):
    """Debezium has overflowed a timestamp, whose real value is not certain."""

    def __init__(self) -> None:
        super().__init__(
            "a time appears to be outside the years 1677 to 2262, which overflows Debezium's "
            "nanoseconds"
        )


def recover_timestamp_ns(sent_ns: int, connector: str | None) -> int:
    """Return the nanoseconds since 1970 that the database has for a ``NanoTimestamp``.

    ``connector`` is None if it is unknown, as for a tombstone.

    Raises:
        OverflowedTimeError: the value shows an overflow, but not its size.
    """
    resolution_ns = _RESOLUTIONS_NS.get(connector or "")
    if resolution_ns is None:
        # Any digits may be real, so only the usual markers for "always" and "never" stand out.
        if sent_ns % DAY_NS in _OVERFLOWED_EDGES_NS:
            raise OverflowedTimeError
        return sent_ns
    if connector == "postgresql" and sent_ns in _OVERFLOWED_INFINITY_NS:
        raise OverflowedTimeError
    for shift_ns in (0, *_SHIFTS_NS):
        if (sent_ns + shift_ns) % resolution_ns == 0:
            return sent_ns + shift_ns
    raise OverflowedTimeError
