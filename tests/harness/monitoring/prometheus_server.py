"""A real Prometheus for tests, scraping once a second, killed at the end."""

from __future__ import annotations

import json
import shutil
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

import pytest

from harness.databases.server_process import ServerProcess
from harness.programs.prerequisites import require_program

_CONFIGURATION = """
global: {scrape_interval: 1s, scrape_timeout: 1s, evaluation_interval: 1s}
rule_files: ["*.yml"]
scrape_configs:
"""
_JOB = """
  - job_name: %s
    static_configs: [{targets: %s}]
"""


@pytest.fixture(scope="session")
def prometheus_programs():
    """The directory of ``prometheus`` and ``promtool``."""
    return Path(require_program("promtool")).parent


class PrometheusServer:
    """One server.

    Args:
        programs: where ``prometheus`` is.
        jobs: addresses by job.
        rule_texts: rule files by name.
    """

    def __init__(self, programs, jobs, rule_texts):
        self.process = ServerProcess("prometheus", "root")
        self._programs = programs
        folder = self.process.folder
        (folder / "rules").mkdir()
        configuration = _CONFIGURATION.replace('"*.yml"', json.dumps(str(folder / "rules/*.yml")))
        configuration += "".join(_JOB % (job, json.dumps(at)) for job, at in jobs.items())
        (folder / "prometheus.yml").write_text(configuration)
        for name, text in rule_texts.items():
            (folder / "rules" / name).write_text(text)
        (folder / "data").mkdir()
        if self.process.user is not None:
            for path in folder.rglob("*"):
                shutil.chown(path, self.process.user)

    def start(self):
        folder = self.process.folder
        self.process.start(
            [
                str(self._programs / "prometheus"),
                f"--config.file={folder / 'prometheus.yml'}",
                f"--storage.tsdb.path={folder / 'data'}",
                f"--web.listen-address=127.0.0.1:{self.process.port}",
                "--log.level=warn",
            ],
            self._answers,
        )
        return self

    def _answers(self):
        try:
            self.ask("query", query="1")
        except OSError, urllib.error.HTTPError:
            return False
        return True

    def ask(self, path, **parameters):
        """Call the API and return the response's ``data``."""
        url = f"http://127.0.0.1:{self.process.port}/api/v1/{path}"
        if parameters:
            url += "?" + urllib.parse.urlencode(parameters)
        try:
            with urllib.request.urlopen(url, timeout=60) as answer:
                document = json.load(answer)
        except urllib.error.HTTPError as error:
            with error:
                if error.code == 503:
                    raise
                raise AssertionError(f"{path} {parameters}: {error.read().decode()}") from error
        return document["data"]

    def rows(self, expr):
        """The series that a query returns at this moment."""
        return self.ask("query", query=expr)["result"]

    def firing(self):
        """Names of the alerts that fire."""
        found = self.ask("alerts")["alerts"]
        return {each["labels"]["alertname"] for each in found if each["state"] == "firing"}
