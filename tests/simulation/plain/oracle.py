"""Runs a program in one process, on dictionaries, with one record at a time in event-time order.

The program's own source is executed. Its imports of onceflow, Faust, asyncio and the database get
the stand-ins below, which use nothing of the engine.
"""

from __future__ import annotations

import builtins
import inspect
import math
import types
from collections import defaultdict, deque
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace

from simulation.plain.dictionaries import Table, Timers
from simulation.plain.program import RESULTS


@dataclass
class Expected:
    """What a program gives.

    Attributes:
        results: The keys and values that it sends to `RESULTS`.
        entries: For each plain table and key, the values after each record and callback. None
            stands for no entry.
        defaults: The default value of each plain table that has one.
        rows: For each sink and row key, the rows in order.
        row_keys: The key column of each sink.
    """

    results: list = field(default_factory=list)
    entries: dict = field(default_factory=dict)
    defaults: dict = field(default_factory=dict)
    rows: dict = field(default_factory=dict)
    row_keys: dict = field(default_factory=dict)


def run_on_dictionaries(source, records, start_s=0.0, conditionally_assigned=()):
    """Return the `Expected` of a program whose input begins at the time ``start_s``."""
    process = _Process(records, start_s, conditionally_assigned)
    library = SimpleNamespace(App=lambda *_, **__: _App(process))
    modules = {
        "onceflow": library,
        "faust": library,
        "asyncio": SimpleNamespace(sleep=_return_at_once),
        "simulation.plain": SimpleNamespace(database=SimpleNamespace(upsert=process.add_sink)),
    }

    def import_module(name, *arguments):
        return modules.get(name) or __import__(name, *arguments)

    names = {"__name__": __name__, "__builtins__": vars(builtins) | {"__import__": import_module}}
    exec(compile(source, "shop.py", "exec", dont_inherit=True), names)
    return process.run()


class _Process:
    """Gives each record to its readers, and runs the callbacks that are due between records."""

    def __init__(self, records, start_s, conditionally_assigned):
        self.conditionally_assigned = conditionally_assigned
        self.now_s = start_s
        self.tables = []
        self.followers = {}
        self.agents = []
        self.due = {}
        self._start_s = start_s
        self._unread = deque(sorted(records, key=lambda each: each.at_s))
        self._sent = deque()
        self._expected = Expected()

    def run(self):
        for _, agent in self.agents:
            agent.send(None)
        while self._unread:
            self._advance(self._start_s + self._unread[0].at_s)
            record = self._unread.popleft()
            self.send(record.topic, record.key, record.value)
            self._deliver()
        self._advance(math.inf)
        for _, agent in self.agents:
            with suppress(StopIteration):
                agent.send(None)
        return self._expected

    def send(self, topic, key, value):
        if topic == RESULTS:
            self._expected.results.append([key, deepcopy(value)])
        else:
            self._sent.append((topic, key, deepcopy(value)))

    def schedule(self, name, due_s, callback, *arguments):
        self.due[name] = due_s, partial(callback, *arguments)

    def list_later(self, topic, key):
        return [each for each in self._unread if (each.topic, each.key) == (topic, key)]

    def add_sink(self, name, key, delivery):
        self._expected.row_keys[name] = key
        rows = self._expected.rows[name] = {}
        return lambda row: rows.setdefault(row[key], []).append(row)

    def _advance(self, until_s):
        while self.due:
            name = min(self.due, key=lambda each: self.due[each][0])
            if self.due[name][0] > until_s:
                break
            self.now_s, callback = self.due.pop(name)
            with suppress(StopIteration):
                callback().send(None)
            self._deliver()
        self.now_s = until_s

    def _deliver(self):
        while self._sent:
            topic, key, value = self._sent.popleft()
            for table in self.followers.get(topic, ()):
                table[key] = value
            for topics, agent in self.agents:
                if topic in topics:
                    event = SimpleNamespace(key=key, value=deepcopy(value), timestamp=self.now_s)
                    event.message = SimpleNamespace(topic=topic)
                    event.ack = lambda: True
                    agent.send(event)
        for table in self.tables:
            if table.is_plain:
                self._note_entries(table)

    def _note_entries(self, table):
        if "default" in table.options:
            self._expected.defaults[table.name] = table.options["default"]()
        entries = self._expected.entries.setdefault(table.name, {})
        for key in [*entries, *table]:
            values = entries.setdefault(key, [None])
            if values[-1] != (value := dict.get(table, key)):
                values.append(deepcopy(value))


class _App:
    def __init__(self, process):
        self._process = process
        self.Timers = partial(Timers, process)
        self.GlobalTable = partial(self.Table, is_global=True)

    def SetTable(self, name):
        return defaultdict(set)

    def Table(self, name, **options):
        self._process.tables.append(table := Table(self._process, name, **options))
        return table

    def topic(self, *names, **_):
        return _Topic(self._process, names)

    def group_by(self, topic, key, *, name):
        return _Topic(self._process, topic.names, key)

    def join(self, left, right, *, within, grace):
        """Return the pairs of an inner join whose right records follow the left ones."""
        process, pairs = self._process, _Topic(self._process, (f"{left.names} {right.names}",))
        assert within[0] == 0

        @self.agent(_Topic(process, left.names + right.names))
        async def pair(stream):
            earlier = []
            async for event in stream.events():
                if event.message.topic in left.names:
                    earlier.append(event)
                    continue
                for each in earlier:
                    if each.key == event.key and event.timestamp - each.timestamp <= within[1]:
                        await pairs.send(key=event.key, value=(each.value, event.value))

        return pairs

    def agent(self, topic, *, concurrency=1, sink=()):
        async def run(function):
            running = function(_Stream(topic.regrouped_by))
            if not inspect.isasyncgen(running):
                await running
                return
            async for row in running:
                for write in sink:
                    write(row)

        return lambda function: self._process.agents.append((topic.names, run(function)))


@dataclass
class _Topic:
    process: _Process
    names: tuple
    regrouped_by: object = None

    async def send(self, *, key, value):
        self.process.send(self.names[0], key, value)


class _Stream:
    """An agent's records, each in the form that ``view`` gives it."""

    def __init__(self, regrouped_by, view=lambda event: event.value):
        self._regrouped_by = regrouped_by
        self._view = view

    def __aiter__(self):
        return self

    async def __anext__(self):
        event = await _wait_for_event()
        if event is None:
            raise StopAsyncIteration
        if key := self._regrouped_by:
            event.key = key(event.value) if callable(key) else event.value[key]
        return self._view(event)

    def group_by(self, key, *, name):
        return _Stream(key)

    def items(self):
        return _Stream(self._regrouped_by, lambda event: (event.key, event.value))

    def events(self):
        return _Stream(self._regrouped_by, lambda event: event)

    def noack(self):
        return self

    def take(self, count, *, within):
        return _Stream(self._regrouped_by, lambda event: [event.value])


@types.coroutine
def _wait_for_event():
    return (yield)


async def _return_at_once(_):
    pass
