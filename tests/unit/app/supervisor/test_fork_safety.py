"""Detection of import-time values that forked workers must not share."""

from __future__ import annotations

import importlib
import sys

import numpy as np
import pytest

from onceflow.supervisor.fork_safety import trace_import_for_fork_safety


@pytest.fixture
def notice(tmp_path, monkeypatch):
    """Import a module of this text; return what was noticed."""

    def notice(text, folder="."):
        place = tmp_path / folder
        place.mkdir(parents=True, exist_ok=True)
        monkeypatch.syspath_prepend(place)
        (place / "noticed_program.py").write_text(text)
        importlib.invalidate_caches()
        # Each test begins with a seed, which counts as use of numpy's own generator.
        np.random.set_state(np.random.RandomState().get_state())  # noqa: NPY002 - it is looked at
        try:
            with trace_import_for_fork_safety("shop.workers:app") as found:
                importlib.import_module("noticed_program")
        finally:
            sys.modules.pop("noticed_program", None)
        return found

    return notice


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("import random\nnumbers = random.Random()", "draws random numbers"),
        ("import random\nrandom.seed(7)", "draws random numbers"),
        ("import random\nNUMBER = random.randint(1, 9)", "draws random numbers"),
        ("import uuid\nWORKER = uuid.uuid4().hex", "draws random numbers"),
        ("import secrets\nWORKER = secrets.token_hex()", "draws random numbers"),
        ("import numpy\nnumbers = numpy.random.default_rng()", "draws random numbers"),
        ("import numpy\nnumbers = numpy.random.RandomState()", "draws random numbers"),
        ("import tempfile\nPLACE = tempfile.mkdtemp()", "at import time"),
        ("import os\nPROCESS = os.getpid()", "reads the process id"),
        ("import time\nSTARTED = time.time()", "reads the clock"),
        ("import datetime\nTODAY = datetime.date.today()", "reads the clock"),
        ("import datetime\nBEGUN = datetime.datetime.now(datetime.UTC)", "reads the clock"),
    ],
)
def test_per_process_values_are_detected(notice, text, why):
    found = notice(text)
    assert why in found.why
    line = text.count("\n") + 1
    assert found.why.endswith(f"noticed_program.py, line {line}")


def test_a_number_from_numpys_own_generator_is_noticed(notice):
    assert not notice("import numpy").why
    assert "numpy" in notice("import numpy\nNUMBER = numpy.random.rand()").why


def test_libraries_may_read_the_clock_but_not_draw_random_numbers(notice):
    """The exception is an application that is installed like a library."""
    libraries = "lib/site-packages"
    assert not notice("import time\nLOADED = time.time()", libraries).why
    assert notice("import random\nnumbers = random.Random()", libraries).why


ORDINARY = """
import datetime, logging, os, time
from dataclasses import dataclass, field
from uuid import uuid4

import faust, onceflow, prometheus_client

app = onceflow.App("noticed")
logging.getLogger("noticed").warning("importing")
ORDERS = prometheus_client.Counter("noticed_orders", "Orders.", registry=None)
FIRST_DAY = datetime.datetime.strptime("2020-02-01", "%Y-%m-%d")
CITY = os.environ.get("CITY")

@dataclass
class Order:
    number: str = field(default_factory=lambda: uuid4().hex)
    at: float = field(default_factory=time.time)

class Seen(faust.Record):
    at: datetime.datetime = FIRST_DAY

seen = app.Table("seen", default=int)

@app.agent(app.topic("orders", value_type=Seen))
async def read(stream):
    async for order in stream:
        seen[order] = uuid4().hex

@app.timer(10)
async def tick():
    pass
"""


def test_an_ordinary_module_is_fork_safe(notice):
    found = notice(ORDINARY)
    assert not found.why
    assert found.variables == {"CITY"}
