"""What a process imports: nothing heavy before something uses it."""

from __future__ import annotations

import subprocess
import sys
from textwrap import dedent

FAUST = {"aiohttp", "faust", "mode"}
HEAVY = {
    "confluent_kafka",
    "jinja2",
    "numpy",
    "onceflow_consensus.client",
    "pandas",
    "psycopg",
    "pyarrow",
    "pydantic",
    "pymysql",
    "rocksdict",
    "sqlite3",
}
OF_EVERY_WORKER = {"confluent_kafka", "pydantic", "rocksdict"}


def imported_by(program: str) -> set[str]:
    """Which modules a process has once it ran ``program``."""
    listing = "import atexit, sys; atexit.register(lambda: print('imported', *sys.modules))\n"
    done = subprocess.run(
        [sys.executable, "-c", listing + dedent(program)],
        capture_output=True,
        text=True,
        check=True,
    )
    first, *modules = done.stdout.splitlines()[-1].split()
    assert first == "imported"
    return set(modules)


def test_the_package_alone_imports_nothing_heavy():
    assert not imported_by("import onceflow") & (FAUST | HEAVY)


def test_help_imports_nothing_heavy():
    assert not imported_by("from onceflow.cli import main; main(['--help'])") & (
        FAUST | HEAVY | {"rich"}
    )


def test_command_help_imports_neither_engine_nor_coordinator():
    program = """
        from importlib import import_module
        from onceflow.cli import COMMANDS

        for noun in COMMANDS.values():
            import_module(noun.module)
    """
    imported = imported_by(program)
    assert not imported & ({*FAUST, *HEAVY} - {"pydantic"})  # of the settings
    assert not {name for name in imported if name.startswith("onceflow_consensus.")}


def test_a_worker_imports_what_its_application_uses():
    program = """
        import onceflow

        app = onceflow.App("shop")
        orders = app.topic("orders")
        totals = app.Table("totals", default=int)

        @app.agent(orders)
        async def count(stream):
            async for order in stream.group_by(lambda order: order["shop"], name="shop"):
                totals[order["shop"]] += 1

        app.Worker()
    """
    imported = imported_by(program)
    assert imported & HEAVY == OF_EVERY_WORKER
    assert imported >= FAUST


def test_lazy_arrow_imports_are_loaded_at_startup_if_the_worker_uses_arrow():
    program = "from onceflow.columns.lazy_pyarrow import preload_arrow_if_imported as load; load()"
    assert not imported_by(program) & HEAVY
    assert imported_by(f"import pyarrow; {program}") >= {"pandas", "pyarrow"}


def test_a_command_prints_nothing_to_stderr_at_exit():
    """Some libraries report leaks if Python skips garbage collection at exit."""
    program = "import sys, duckdb; sys.argv[1:] = ['--help']; from onceflow.cli import main; main()"
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert done.stderr == ""
