"""Loop bodies that change table values in place. They are compiled without a source file.

The module needs only the standard library, so that it can check the analysis of bytecode on any
version of Python.
"""

from textwrap import indent

PRELUDE = """
import asyncio, collections, contextlib, copy, dataclasses, decimal, heapq, json, operator, typing

def load(key):
    return t[key]

async def fetch(key):
    await asyncio.sleep(0)
    return t[key]

def open_account(key):
    account = t.get(key, None)
    if account is None:
        account = t[key] = new()
    return account

def save(key, account):
    t[key] = account

def save_if_covered(account, *, key):
    if account["cents"] >= 0:
        t[key] = account

def withdraw(account, cents):
    account["cents"] -= cents

def check(account):
    if account["cents"] < 0:
        raise ValueError

def withdraw_or_raise(key, cents):
    account = t[key]
    account["cents"] -= cents
    check(account)
    t[key] = account

@contextlib.contextmanager
def editing(key):
    account = t[key]
    yield account
    t[key] = account

class Bank:
    def __init__(self, table):
        self.accounts = table

    def put(self, key, account):
        self.accounts[key] = account

    @property
    def ledger(self):
        return self.accounts

def debit(key, account, cents):
    withdraw(account, cents)
    save_if_covered(account, key=key)

def debit_unchecked(key, account, cents):
    withdraw(account, cents)
    save(key, account)

bank, DRY_RUN = Bank(t), True
HANDLERS = {30: debit_unchecked, 500: debit, 600: debit, 5: debit, 20: debit}

import sys as storage
storage = type(storage)("storage")  # Python compiles calls to imported modules in another way.
storage.save = save
"""

WITHDRAW = "a['cents'] -= x\n"
IF_COVERED = "if a['cents'] >= 0:\n    "

AS_IN_A_DICT = {
    "item": "t[k]['cents'] -= x",
    "nested": "t[k]['log'].append({'cents': [x]})\nt[k]['log'][0]['cents'].append(x)",
    "variable": f"a = t[k]\n{WITHDRAW}",
    "setdefault": "t.setdefault(k, new())['log'].append(x)",
    "get": "t[k] = t[k]\nt.get(k)['log'].append(x)",
    "get with a default": "t.get(k, new())['log'].append(x)",
    "after the assignment": f"a = t.get(k, None)\nif a is None:\n    a = t[k] = new()\n{WITHDRAW}",
    "assigned if new": f"a = t.get(k, new())\nif k not in t:\n    t[k] = a\n{WITHDRAW}",
    "initialized if new": (
        "a = t.get(k, {})\nif not a:\n    a['cents'] = 100\n    t[k] = a\n" + WITHDRAW
    ),
    "in": "t[k]['log'].append(x)\nseen.append([k in t, len(t), t.get(k, 0)['log'][:]])",
    "pop": "t[k]['log'].append(x)\nif x > 100:\n    seen.append(t.pop(k))",
    "replaced if full": "a = t[k]\na['log'].append(x)\nif len(a['log']) > 1:\n    t[k] = new()",
    "changed after its deletion": f"t[k] = new()\na = t[k]\ndel t[k]\n{WITHDRAW}",
    "values": "t.setdefault(k, new())\nfor a in t.values():\n    a['cents'] -= x",
    "items": "t[k]['cents'] += 1\nfor _, a in t.items():\n    a['cents'] -= x",
    "two reads": f"a, b = t[k], t[k]\n{WITHDRAW}b['log'].append(b['cents'])",
    "read before the assignment": f"a = t[k]\n{WITHDRAW}seen.append(t[k]['cents'])\nt[k] = a",
    "transfer to oneself": f"a, b = t[k], t[k]\n{WITHDRAW}b['cents'] += x\nt[k], t[k] = a, b",
    "guarded transfer to oneself": (
        f"j = k\na = t[k]\n{WITHDRAW}b = t[j]\nb['cents'] += x\n{IF_COVERED}t[k] = a\n    t[j] = b"
    ),
    "put into a dict": f"a, d = t[k], {{}}\n{WITHDRAW}{IF_COVERED}d[k] = a",
    "part under another key": f"a = t[k]\n{WITHDRAW}{IF_COVERED}t[k, 1] = a['cents']",
    "tuple key": "t[k, 1]['log'].append(x)\nt[k, 1.0]['log'].append(x)",
    "other branch": "a = t[k]\nif x > 99:\n    a['cents'] = 0\n    t[k] = a\nelse:\n    a['x'] = x",
    "helper": "withdraw(load(k), x)",
    "async helper": f"a = await fetch(k)\n{WITHDRAW}",
    "helper that opens": "withdraw(open_account(k), x)",
    "thread": "await asyncio.to_thread(lambda: t[k]['log'].append(x))",
    "other types": (
        "a = t.setdefault(k, {'s': set(), 'd': decimal.Decimal(1), 'q': collections.deque()})\n"
        "a['s'].add(x)\nt[k]['q'].append(x)\nt[k]['d'] += x"
    ),
    "deep copy": f"a = copy.deepcopy(t.get(k, new()))\n{WITHDRAW}",
    "flag for a new entry": (
        "a = t.get(k, None)\nis_new = a is None\nif is_new:\n    a = new()\na['cents'] -= x\n"
        "if is_new:\n    t[k] = a"
    ),
    "flag that a branch sets": (
        "a = t.get(k, None)\nis_new = False\nif a is None:\n    a = new()\n    is_new = True\n"
        "a['cents'] -= x\nif is_new:\n    t[k] = a"
    ),
    "assigned last if new": ("a = t.get(k, new())\na['cents'] -= x\nif k not in t:\n    t[k] = a"),
    "read by a library": (
        "a = t[k]\njson.dumps(a)\nif x > 99:\n    a['cents'] = 0\n    t[k] = a\nelse:\n"
        "    heapq.heappush(a['log'], x)"
    ),
    "read by a method": (
        "a = t[k]\nstr(a['cents']).startswith('1')\nif x > 99:\n    a['cents'] = 0\n"
        "    t[k] = a\nelse:\n    a['x'] = x"
    ),
    "read by a method of a constant": "a = t[k]\na['log'].append(x)\nseen.append(', '.join(a))",
    "two tasks": (
        "async def f(n):\n    a = t[k]\n    await asyncio.sleep(0)\n    a['log'].append(n)\n"
        "    t[k] = a\nawait asyncio.gather(f(1), f(x))"
    ),
    "read in a context manager": (
        "with editing(k) as a:\n    a['cents'] -= x\n    seen.append(t[k]['cents'])"
    ),
    "two reads in try": (
        "try:\n    a = t[k]\n    a['cents'] -= x\n    t[k]['log'].append(abs(x))\n    t[k] = a\n"
        "except KeyError:\n    pass"
    ),
    "two reads in with": (
        "with contextlib.nullcontext():\n    a = t[k]\n    a['log'].append(x)\n"
        "    withdraw(load(k), x)\n    t[k] = a"
    ),
    "shortened": ("a = t.setdefault(k, [])\na.append(x)\nif len(a) > 2:\n    t[k] = a[-2:]"),
    "restored from a copy": (
        "a = t[k]\nold = copy.deepcopy(a)\na['cents'] -= x\nif a['cents'] < 0:\n    t[k] = old"
    ),
    "match": ("match t[k]:\n    case {'log': log}:\n        log.append(x)"),
    "finally": (
        "a = t[k]\ntry:\n    a['cents'] -= x\n    check(a)\nexcept ValueError:\n"
        "    a['log'].append(x)\nfinally:\n    t[k] = a"
    ),
    "walrus": ("if (a := t.get(k, None)) is None:\n    t[k] = a = new()\na['cents'] -= x\n"),
}
"""Bodies whose results are those of a dict."""

DECLINING = {
    "if": f"a = t[k]\n{WITHDRAW}{IF_COVERED}t[k] = a",
    "continue": f"a = t[k]\n{WITHDRAW}if a['cents'] < 0:\n    continue\nt[k] = a",
    "get": f"a = t.get(k, None) or new()\n{WITHDRAW}{IF_COVERED}t[k] = a",
    "new entry": (
        f"a = t.get(k, None)\nif a is None:\n    a = t[k] = new()\n{WITHDRAW}{IF_COVERED}t[k] = a"
    ),
    "setdefault": f"a = t.setdefault(k, new())\n{WITHDRAW}{IF_COVERED}t[k] = a",
    "update": f"a = t[k]\n{WITHDRAW}{IF_COVERED}t.update({{k: a}})",
    "alias": f"b = t[k]\na = b\nkey = k\n{WITHDRAW}{IF_COVERED}t[key] = b",
    "earlier read": (
        f"b = t[k]\na = t[k]\n{WITHDRAW}{IF_COVERED}t[k] = a\nelse:\n    assert b['cents'] >= 0"
    ),
    "read again": f"a = t[k]\n{WITHDRAW}{IF_COVERED}t[k] = a\nelse:\n    a = t[k]\n    t[k] = a",
    "backup": f"b = t[k]\na = t[k]\n{WITHDRAW}{IF_COVERED}t[k] = a\nelse:\n    t[k] = b",
    "marked": f"a = t[k]\n{WITHDRAW}{IF_COVERED}t[k] = a\nelse:\n    a['is_declined'] = True",
    "loop": f"for _ in [1]:\n    a = t[k]\n    {WITHDRAW}    {IF_COVERED}    t[k] = a",
    "items": (
        "t.setdefault(k, new())\nfor key, a in list(t.items()):\n"
        f"    a['cents'] -= x * (key == k)\n    {IF_COVERED}    t[key] = a"
    ),
    "comprehension": f"[a] = [t[e] for e in [k]]\n{WITHDRAW}{IF_COVERED}t[k] = a",
    "await": f"a = t[k]\n{WITHDRAW}await asyncio.sleep(0)\n{IF_COVERED}t[k] = a",
    "try": f"a = t[k]\ntry:\n    {WITHDRAW}    check(a)\n    t[k] = a\nexcept ValueError:\n    ...",
    "caught by the caller": "with contextlib.suppress(ValueError):\n    withdraw_or_raise(k, x)",
    "context manager": (
        f"with contextlib.suppress(ValueError), editing(k) as a:\n    {WITHDRAW}    check(a)"
    ),
    "helpers": f"a = load(k)\nwithdraw(a, x)\n{IF_COVERED}save(k, a)",
    "async helper": f"a = await fetch(k)\n{WITHDRAW}{IF_COVERED}t[k] = a",
    "helper that opens": f"a = open_account(k)\n{WITHDRAW}{IF_COVERED}t[k] = a",
    "helper that decides": f"a = t[k]\n{WITHDRAW}save_if_covered(a, key=k)",
    "saved twice": f"a = t[k]\nsave(k, a)\n{WITHDRAW}{IF_COVERED}save(k, a)",
    "method": f"a = t[k]\n{WITHDRAW}{IF_COVERED}bank.put(k, a)",
    "closure": f"a = t[k]\ndef commit():\n    t[k] = a\n{WITHDRAW}{IF_COVERED}commit()",
    "function of a module": (
        "a = t[k]\na['cents'] -= x\nif a['cents'] >= 0:\n    storage.save(k, a)"
    ),
    "dict of handlers": ("HANDLERS[x](k, t[k], x)"),
    "property": ("a = t[k]\na['cents'] -= x\nif a['cents'] >= 0:\n    bank.ledger[k] = a"),
    "flag": (
        "is_covered = False\na = t[k]\na['cents'] -= x\nif a['cents'] >= 0:\n"
        "    is_covered = True\nif is_covered:\n    t[k] = a"
    ),
    "match": (
        "a = t[k]\nmatch {'a': a}:\n    case {'a': b}:\n        b['cents'] -= x\n"
        "if a['cents'] >= 0:\n    t[k] = a"
    ),
    "dict of values": (
        "d = {e: t[e] for e in [k]}\nd[k]['cents'] -= x\nif d[k]['cents'] >= 0:\n    t[k] = d[k]"
    ),
    "attribute": (
        "bank.a = t[k]\nbank.a['cents'] -= x\nif bank.a['cents'] >= 0:\n    t[k] = bank.a"
    ),
    "assigned as a copy": ("a = t[k]\na['cents'] -= x\nif a['cents'] >= 0:\n    t[k] = dict(a)"),
    "key in a variable": (
        "a = t[str(k)]\nj = str(k)\na['cents'] -= x\nif a['cents'] >= 0:\n    t[j] = a"
    ),
    "returned by a helper": (
        "def f(a):\n    a['cents'] -= x\n    return a if a['cents'] >= 0 else None\n"
        "if (b := f(t[k])) is not None:\n    t[k] = b"
    ),
    "cast": ("a = typing.cast(dict, t[k])\na['cents'] -= x\nif a['cents'] >= 0:\n    t[k] = a"),
    "saved in a thread": (
        "a = t[k]\na['cents'] -= x\nif a['cents'] >= 0:\n    await asyncio.to_thread(save, k, a)"
    ),
}
"""Bodies that subtract ``x`` from an account, and keep the result only if it is covered."""

UNDECIDED = {
    "rebuilt": f"a = t[k]\n{WITHDRAW}if x > 999:\n    t[k] = {{**a, 'is_large': True}}",
    "key that is made from its own": (
        "a = t[k]\na['log'].append(x)\nold = k + '-old'\nif x == 20:\n    t[old] = a"
    ),
    "declined in one branch, and never assigned in another": (
        "a = t[k]\nif x < 99:\n    a['log'].append(x)\nelse:\n    a['cents'] -= x\n"
        "    if a['cents'] >= 0:\n        t[k] = a"
    ),
    "copied to another key": f"a = t[k]\n{WITHDRAW}if x > 999:\n    t[k + '-old'] = a",
    "switched off": f"a = t[k] = new()\n{WITHDRAW}if not DRY_RUN:\n    t[k] = a",
}
"""Bodies that fit both readings."""


def new():
    return {"cents": 100, "log": []}


def compile_agent(body, table, loop="k, x in stream.items()", **names):
    """Return an agent's function for ``table``, which appends its observations to ``seen``."""
    namespace = {"__name__": "bank", "t": table, "new": new, "seen": [], **names}
    source = f"{PRELUDE}\nasync def book(stream):\n    async for {loop}:\n{indent(body, ' ' * 8)}"
    exec(compile(source, "<bank>", "exec"), namespace)
    return namespace["book"]
