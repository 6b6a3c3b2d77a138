"""Agents that use Django and SQLAlchemy on PostgreSQL, among them those of the guide."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

PROJECT = Path(__file__).with_name("orm_project")
GUIDE = Path(__file__).parents[2] / "app" / "docs" / "django-sqlalchemy.md"
FILE_BLOCK = re.compile(r"```python\n# (\S+\.py)\n(.*?)```", re.DOTALL)


def test_agents_survive_closed_connections(postgres, unique, tmp_path):
    name = unique("orm").replace("-", "_")
    postgres.sql(f"CREATE DATABASE {name}")
    shutil.copytree(PROJECT, tmp_path, dirs_exist_ok=True)
    for path, text in FILE_BLOCK.findall(GUIDE.read_text("utf-8")):
        (tmp_path / path).write_text(text, "utf-8")
    environ = {
        "DSN": postgres.dsn(name),
        "DATABASE_URL": f"postgresql+asyncpg://onceflow@127.0.0.1:{postgres.process.port}/{name}",
        "DJANGO_SETTINGS_MODULE": "shop.settings",
    }
    options = ["-q", "--tb=short", "--asyncio-mode=auto", "--basetemp", tmp_path / "data"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, "scenarios.py"],
        cwd=tmp_path,
        env=os.environ | environ,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "35 passed" in done.stdout


def test_a_worker_imports_neither_orm(tmp_path):
    # Faust itself imports django.utils, if Django is installed.
    program = """
import asyncio, sys
import onceflow
from onceflow.testing import TopologyDriver

async def main():
    async with TopologyDriver(onceflow.App("shop", web_enabled=False), "data") as driver:
        await driver.settle()

asyncio.run(main())
assert not {"django.db", "asgiref", "sqlalchemy", "sentry_sdk", "structlog"} & sys.modules.keys()
"""
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)
