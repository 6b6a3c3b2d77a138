"""The tables of the oracle: dictionaries, with the meaning that the manual gives to each option."""

from __future__ import annotations

import math
from copy import deepcopy
from functools import reduce
from types import SimpleNamespace
from typing import NamedTuple


class Lookup(NamedTuple):
    """The value of a followed table as of a record. A program may only put it into a result.

    Attributes:
        later: The key's later input records, which some exceptions to the guarantee may show.
    """

    value: object
    later: list
    is_global: bool


class Table(dict):
    """A `defaultdict` whose entries may expire, or follow a topic."""

    def __init__(self, process, name, *, is_global=False, **options):
        super().__init__()
        self.name = name
        self.options = options
        self.followed = None
        self._process = process
        self._is_global = is_global
        self._is_copied = name in process.conditionally_assigned

    @property
    def is_plain(self):
        """Whether the table is nothing but a dictionary."""
        return not (self.followed or self.options.keys() & {"ttl", "windows"})

    def __missing__(self, key):
        if "default" not in self.options:
            raise KeyError(key)
        return self.setdefault(key, self.options["default"]())

    def __getitem__(self, key):
        if "history" in self.options:
            return SimpleNamespace(value=lambda: dict.get(self, key))
        value = super().__getitem__(key)
        return deepcopy(value) if self._is_copied else value

    def __setitem__(self, key, value):
        super().__setitem__(key, value)
        if "ttl" in self.options:
            due_s = self._process.now_s + self.options["ttl"]
            self._process.schedule((self.name, key), due_s, self._expire, key)

    def get(self, key, default=None):
        value = super().get(key, default)
        if self.followed:
            return Lookup(value, self._process.list_later(self.followed, key), self._is_global)
        return value

    def items(self, *, prefix=None):
        if prefix is None:
            return super().items()
        return sorted(each for each in super().items() if each[0][: len(prefix)] == prefix)

    def follow(self, topic):
        (self.followed,) = topic.names
        self._process.followers.setdefault(self.followed, []).append(self)
        return self

    def tumbling(self, size, *, grace):
        return self.hopping(size, size, grace=grace)

    def hopping(self, size, step, *, grace):
        self.options["windows"] = size
        return _FixedWindows(self._process, self, grace, size, step)

    def session(self, gap, *, grace, merge):
        """Sessions are never merged, because records are in order."""
        self.options["windows"] = gap
        return _Sessions(self._process, self, grace, gap)

    def sliding(self, size, *, merge, grace):
        self.options["windows"] = size
        return _SlidingWindows(self._process, self, size, merge)

    async def _expire(self, key):
        value = self.pop(key)
        if "on_expire" in self.options:
            await self.options["on_expire"](key, value)


class Timers:
    def __init__(self, process, name, *, on_due):
        self._process = process
        self._name = name
        self._on_due = on_due

    def set(self, key, at, value=None):
        self._process.schedule((self._name, key), at, self._on_due, key, value)

    def cancel(self, key):
        self._process.due.pop((self._name, key), None)


class _Windows:
    """Keeps the value of each window in a table, under ``(key, start)``."""

    def __init__(self, process, table, grace):
        self.process = process
        self.table = table
        self.closed = {}
        self._grace = grace

    def __getitem__(self, key):
        return _WindowEntry(self, key)

    def read(self, key):
        return self.table[self.open_current(key)[0]]

    def __setitem__(self, key, entry):
        """A value computed from the newest window stands for the same change in all of them."""
        if not isinstance(entry, _WindowEntry):
            self[key] += entry - self.read(key)

    def open(self, key, start, end):
        self.close_at(key, start, end, end + self._grace)
        return key, start

    def close_at(self, key, start, end, due_s):
        self.process.schedule((self.table.name, key, start), due_s, self._close, key, start, end)

    async def _close(self, key, start, end):
        value = self.closed[key, start] = self.table.pop((key, start))
        if "on_window_close" in self.table.options:
            await self.table.options["on_window_close"]((key, (start, end)), value)


class _FixedWindows(_Windows):
    def __init__(self, process, table, grace, size, step):
        super().__init__(process, table, grace)
        self._size = size
        self._step = step

    def open_current(self, key):
        """Return the windows of the current record, the newest first."""
        newest = math.floor(self.process.now_s / self._step) * self._step
        starts = range(newest, newest - self._size, -self._step)
        return [self.open(key, float(start), start + self._size) for start in starts]

    def read_earlier(self, key, seconds):
        window = key, math.floor((self.process.now_s - seconds) / self._step) * self._step
        return (self.closed | self.table).get(window, self.table.options["default"]())


class _Sessions(_Windows):
    def __init__(self, process, table, grace, gap):
        super().__init__(process, table, grace)
        self._gap = gap
        self._latest = {}

    def open_current(self, key):
        now_s = self.process.now_s
        start, end = self._latest.get(key, (now_s, now_s))
        self._latest[key] = (start if now_s <= end else now_s), now_s + self._gap
        return [self.open(key, *self._latest[key])]

    def close_early(self, key):
        self.close_at(key, *self._latest.pop(key), self.process.now_s)


class _SlidingWindows(_Windows):
    """Keeps a value for each key and timestamp, and never deletes one."""

    def __init__(self, process, table, size, merge):
        super().__init__(process, table, 0)
        self._size = size
        self._merge = merge

    def open_current(self, key):
        return [(key, self.process.now_s)]

    def read(self, key):
        start = self.process.now_s - self._size - 0.0005  # inclusive, whatever the rounding
        values = [value for (of, at), value in self.table.items() if of == key and at >= start]
        return reduce(self._merge, values)


class _WindowEntry:
    def __init__(self, windows, key):
        self._windows = windows
        self._key = key

    def __iadd__(self, change):
        for window in self._windows.open_current(self._key):
            self._windows.table[window] += change
        return self

    def __bool__(self):
        return bool(self.value())

    def value(self):
        return self._windows.read(self._key)

    def delta(self, seconds):
        return self._windows.read_earlier(self._key, seconds)

    def close(self):
        self._windows.close_early(self._key)
