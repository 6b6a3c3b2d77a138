"""Watermarks wait for code that gives no hint, unless it cannot get hold of the table."""

import asyncio
import sys
import sysconfig
from types import ModuleType

import pytest

from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.testing import TopologyDriver

PROGRAM = """
import asyncio, contextvars, functools, http.client, logging, operator, queue, threading, types
import aiohttp, faust, installed_bus, mode, onceflow, weakref

app = onceflow.App("shop", topic_partitions=1, **settings)
sales, returns, totals = (
    app.topic(name, key_type=str, value_type=int) for name in ("sales", "returns", "totals")
)
async def close(key, cents):
    await totals.send(key=key[0], value=cents)
minute = app.Table("minute", default=int, on_window_close=close).tumbling(60, grace=10)

class Ledger:
    def __init__(self, table):
        self.table = table
    def book(self, event):
        self.table[event.key] += event.value
ledger = Ledger(minute)
async def on_refund(event, **_):
    ledger.book(event)

@app.agent(sales)
async def sell(stream):
    async for shop, cents in stream.items():
        minute[shop] += cents
{}
@app.agent(returns, name="refund", uses=uses)
async def refund(stream):
    async for event in stream.events():
        if event.value:
            {}
"""
LIBRARY = """
subscribers = []
def publish(event):
    for each in subscribers:
        each(event)
class Bus:
    def __init__(self, *listeners):
        self._listeners = listeners
    def emit(self, event):
        for each in self._listeners:
            each.book(event)
"""
TASK = "\n@app.task\nasync def set_up(): "
SIGNAL = "it = mode.Signal(name='it', owner=object)\n"
SERVICE = "@app.service\nclass Start(mode.Service):\n async def on_start(self): "
BOOK, BOOK_IN_APP = "it.book(event)", "app.it.book(event)"

RELATED = {
    "made-by-a-task": (TASK + "app.it = Ledger(minute)", BOOK_IN_APP),
    "made-by-a-service": ("app.it = None\n" + SERVICE + "app.it = ledger", BOOK_IN_APP),
    "made-by-a-timer": ("it = None\n@app.timer(1)\nasync def f(): global it; it = ledger", BOOK),
    "made-by-an-agent": ("@app.agent(sales)\nasync def f(_): app.it = ledger", BOOK_IN_APP),
    "made-by-a-signal": (
        "it = None\n@app.on_partitions_assigned.connect\nasync def f(): global it; it = ledger",
        BOOK,
    ),
    "made-by-unknown-code": ("", BOOK_IN_APP),
    "replaced-by-a-task": ("it = print" + TASK + "global it; it = ledger.book", "it(event)"),
    "registered-by-a-task": ("it = {}" + TASK + "it[0] = ledger", "it[0].book(event)"),
    "filled-by-a-task": ("it = {'a': None}" + TASK + "it['a'] = ledger", "it['a'].book(event)"),
    "app-of-the-event": ("app.it = ledger", "event.app.it.book(event)"),
    "app-of-the-event-later": (TASK + "app.it = ledger", "faust.current_event().app.it.book(1)"),
    "setting": ("app.conf.it = ledger", "app.conf.it.book(event)"),
    "signal": (SIGNAL + "it.connect(on_refund)", "await it.send(event)"),
    "weak-signal": (SIGNAL + "it.connect(on_refund, weak=True)", "await it.send(event)"),
    "signal-of-a-task": (SIGNAL + TASK + "it.connect(on_refund)", "await it.send(event)"),
    "context": ("it = contextvars.ContextVar('it', default=ledger)", "it.get().book(event)"),
    "thread-local": ("it = threading.local(); it.a = ledger", "it.a.book(event)"),
    "weak-proxy": ("it = weakref.proxy(ledger)", BOOK),
    "weak-values": ("it = weakref.WeakValueDictionary(a=ledger)", "it['a'].book(event)"),
    "lazy-proxy": ("import mode.locals; it = mode.locals.Proxy(lambda: ledger)", BOOK),
    "pool": ("it = queue.Queue(); it.put(ledger)", "it.get().book(event)"),
    "generator": ("def f():\n while True: ledger.book((yield))\nit = f()", "it.send(event)"),
    "property": ("class A:\n a = property(lambda _: ledger)\nit = A()", "it.a.book(event)"),
    "getter": ("class A:\n def get(self, _): return ledger\nit = A()", "it.get('a').book(event)"),
    "methodcaller": ("", "operator.methodcaller('book', event)(ledger)"),
    "subclasses": ("class A: pass\nclass B(A): f = on_refund", "A.__subclasses__()[0].f(event)"),
    "method-of-the-value": (
        (
            "class A(faust.Record):\n def apply(self): ledger.book(self)\n"
            "returns = app.topic('returns', value_type=A)"
        ),
        "event.value.apply()",
    ),
    "library-object": ("it = installed_bus.Bus(ledger)", "it.emit(event)"),
    "library-base": ("class A(installed_bus.Bus): pass\nit = A(ledger)", "it.emit(event)"),
    "library-global": ("installed_bus.subscribers += [on_refund]", "installed_bus.publish(event)"),
    "send-by-name": ("", "await app.send('sales', key=b'north', value=event.value)"),
    "computed-name": ("it = 'sal'", "await event.forward(f'{it}es')"),
    "agent-by-name": ("", "await app.agents['shop.sell'].send(value=1)"),
}
UNRELATED = {
    "send-by-name": ("", "await app.send('archive', value={'sales': app.conf.id})"),
    "reply": ("", "await event.app.send(event.key, value=1)"),
    "client": ("it = http.client.HTTPConnection('localhost')", "it.request('GET', '/')"),
    "client-of-the-app": ("app.it = ledger", "await app.http_client.get('/')"),
    "client-of-a-task": (TASK + "app.it = aiohttp.ClientSession()", "await app.it.post('/')"),
    "client-of-a-service": (SERVICE + "app.it = aiohttp.ClientSession()", "app.it.post('/')"),
    "client-beside-a-service": (
        TASK + "app.it = aiohttp.ClientSession()" + TASK + "app.ledger = Ledger(minute)",
        "await app.it.post('/')",
    ),
    "client-of-a-background-task": (
        "@app.service\nclass A(mode.Service):\n @mode.Service.task\n async def f(_): app.it = 1",
        "app.it.post('/')",
    ),
    "optional-client": ("it = None", "it and it.post('/')"),
    "switched-off": ("if uses: it = aiohttp.ClientSession()", "uses and it.post('/')"),
    "shared-lock": ("it = asyncio.Event()" + TASK + "print(minute); it.set()", "await it.wait()"),
    "other-signal": (SIGNAL + "it.connect(lambda *_: None)", "await it.send(event)"),
    "logging": (TASK + "logging.info(minute); await asyncio.sleep(1)", "logging.info(app.conf.id)"),
    "report": ("it = {}\n@app.timer(1)\nasync def f(): print(it, minute)", "it[event.key] = 1"),
    "large-cache": ("it = {n: [str(n)] for n in range(20_000)}", "print(it[event.key])"),
}


@pytest.fixture(autouse=True)
def installed_bus(monkeypatch):
    module = ModuleType("installed_bus")
    module.__file__ = f"{sysconfig.get_path('purelib')}/installed_bus.py"
    exec(LIBRARY, vars(module))
    monkeypatch.setitem(sys.modules, module.__name__, module)


async def wait_for_start_up(app):
    """Wait until Faust has started the tasks and services. None of them awaits anything slow."""
    while app._extra_service_instances is None:  # noqa: ASYNC110 - Faust has no event for it
        await asyncio.sleep(0)
    await asyncio.sleep(0)


def declare(set_up, statement, uses=None, **settings):
    scope = {"__name__": "shop", "settings": settings, "uses": uses}
    exec(PROGRAM.format(set_up, statement), scope)
    return scope["app"]


def find_awaited_topics(app):
    runtime = get_runtime(app)
    for topic in ("sales", "returns", "totals"):
        runtime.context.topology.set_partition_count(topic, 1)
    flow = runtime.graph.flow
    return flow.find_upstream_topics(flow.get_feeds("minute"))


@pytest.mark.parametrize("way", RELATED)
def test_a_table_waits_for_code_that_may_use_it(way):
    assert find_awaited_topics(declare(*RELATED[way])) == {"sales", "returns"}


@pytest.mark.parametrize("way", UNRELATED)
def test_a_table_does_not_wait_for_code_that_cannot_get_hold_of_it(way):
    assert find_awaited_topics(declare(*UNRELATED[way])) == {"sales"}


def test_a_declaration_ends_the_wait():
    assert find_awaited_topics(declare("", BOOK_IN_APP, uses=[])) == {"sales"}


def test_a_table_does_not_wait_for_unknown_code_that_reads_its_results():
    assert find_awaited_topics(declare("returns = totals", BOOK_IN_APP)) == {"sales"}


def test_unknown_code_is_named_in_the_topology_but_not_merged():
    runtime = get_runtime(declare("", BOOK_IN_APP))
    assert "agent refund may use minute" in " ".join(describe_topology(runtime).notes)
    assert not runtime.graph.order.merges


@pytest.mark.parametrize("way", ["made-by-a-task", "send-by-name"])
async def test_a_window_gets_the_first_record_of_a_rare_branch(tmp_path, way):
    start_s = 1_700_000_040
    app = declare(*RELATED[way])
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("returns", 0, key="north", timestamp=start_s)
        for second in (1, 121):
            await driver.feed("sales", 100, key="north", timestamp=start_s + second)
        await driver.settle()
        await driver.feed("returns", -30, key="north", timestamp=start_s + 5)
        await driver.finish()
        assert [int(each.value) for each in driver.outputs("totals")] == [70, 100]


MAILER = """
class Mailer:
    def __init__(self):
        self.sent = []
    def send(self, event):
        self.sent.append(event.key)
    def book(self, event):
        pass
class Clients:
    it = None
"""
REPORTS, FOREVER = "; app.reports = Ledger(minute)", "; await asyncio.Event().wait()"
SEND, SEND_IN_APP = "it.send(event)", "app.it.send(event)"
CLIENTS = {
    "task": (TASK + "app.it = Mailer()" + REPORTS, SEND_IN_APP),
    "task-that-uses-it": (TASK + "app.it = Mailer(); print(app.it.sent)" + REPORTS, SEND_IN_APP),
    "task-that-goes-on": (TASK + "app.it = Mailer()" + REPORTS + FOREVER, SEND_IN_APP),
    "task-that-cleans-up": (
        TASK + "app.it = Mailer()" + REPORTS + FOREVER + "; app.it = None",
        SEND_IN_APP,
    ),
    "task-that-replaces": ("app.it = 1" + TASK + "app.it = Mailer()" + REPORTS, SEND_IN_APP),
    "task-that-skips-it": (TASK + "\n if uses: app.it = 1\n print(minute)", "uses and app.it.a()"),
    "library": (TASK + "app.it = http.client.HTTPConnection('a')" + REPORTS, "app.it.close()"),
    "global": ("it = None" + TASK + "global it; it = Mailer()" + REPORTS + FOREVER, SEND),
    "class": (TASK + "Clients.it = Mailer()" + REPORTS + FOREVER, "Clients.it.send(event)"),
    "object": ("a = Clients()" + TASK + "a.it = Mailer()" + REPORTS + FOREVER, "a.it.send(event)"),
    "dict": ("it = {}" + TASK + "it.update(a=Mailer(), b=ledger)", "it['a'].send(event)"),
    "service": (SERVICE + "app.it = Mailer(); print(app.it.sent)" + REPORTS, SEND_IN_APP),
    "lazy": ("", "app.it = getattr(app, 'it', None) or Mailer(); app.it.send(event)"),
    "lifespan": (
        "async def f(app): app.it = Mailer()" + REPORTS + "; yield\n"
        "app.onceflow_lifespan = __import__('contextlib').asynccontextmanager(f)",
        SEND_IN_APP,
    ),
    "host": ("app.host = lambda: setattr(app, 'it', Mailer())", SEND_IN_APP),
}
LATER = "async def later(): await asyncio.Event().wait(); global it; it = ledger\nit = Mailer()"
LEDGERS = {
    **{way: RELATED[way] for way in RELATED if "task" in way or way.endswith(("service", "later"))},
    "host": ("app.host = lambda: setattr(app, 'it', ledger)", BOOK_IN_APP),
    "not-yet": (TASK + "pass" + FOREVER + "; app.it = ledger", BOOK_IN_APP),
    "placeholder": (TASK + "app.it = Mailer()" + FOREVER + "; app.it = ledger", BOOK_IN_APP),
    "half-built": (
        TASK + "app.it = Ledger(None)" + FOREVER + "; app.it.table = minute",
        BOOK_IN_APP,
    ),
    "still-empty": (
        TASK + "app.it = []" + FOREVER + "; app.it.append(ledger)",
        "[each.book(event) for each in app.it]",
    ),
    "background": (LATER + TASK + "app.add_future(later())", BOOK),
}


async def count_windows_while_returns_are_behind(tmp_path, set_up, statement):
    app, start_s = declare(MAILER + set_up, statement), 1_700_000_040
    async with TopologyDriver(app, tmp_path) as driver:
        await wait_for_start_up(app)
        getattr(app, "host", list)()
        await driver.feed("returns", 0, key="north", timestamp=start_s)
        for second in (15, 75, 135):
            await driver.feed("sales", 100, key="north", timestamp=start_s + second)
        await driver.settle()
        return len(driver.outputs("totals"))


@pytest.mark.parametrize("way", CLIENTS)
async def test_a_wait_ends_when_the_start_up_has_provided_a_mere_client(tmp_path, way):
    assert await count_windows_while_returns_are_behind(tmp_path, *CLIENTS[way]) == 2


@pytest.mark.parametrize("way", LEDGERS)
async def test_a_wait_stays_if_the_start_up_has_provided_the_table_or_still_may(tmp_path, way):
    assert await count_windows_while_returns_are_behind(tmp_path, *LEDGERS[way]) == 0
