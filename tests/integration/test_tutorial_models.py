"""The tutorial on models: with a stand-in for the embedding model, and with the real one."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from harness.commands.tutorials import follow, write_files
from harness.programs.prerequisites import require_program, skip_or_fail
from harness.waiting import until
from onceflow.localkafka.cluster_config import find_free_ports

ROOT = Path(__file__).parents[2]
TUTORIAL = (ROOT / "app/docs/tutorial-models.md").read_text("utf-8")
FILES, TRY, WITH_KAFKA = re.split(r"\n`onceflow try` runs|\n## 5\. ", TUTORIAL)
MODEL_RUNTIME = ROOT / ".venv/model-runtime"
STAND_IN = """
import numpy

class Embedder:
    def encode(self, texts):
        return numpy.ones((len(texts), 384))
"""


@pytest.fixture
def project(tmp_path):
    """A directory with the tutorial's files, whose mock API is running."""
    [port] = find_free_ports(1)
    write_files(FILES.replace("8090", str(port)), tmp_path)

    def is_listening():
        assert mock.poll() is None
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen([sys.executable, "mock_llm.py"], cwd=tmp_path) as mock:
        try:
            until(is_listening)
            yield tmp_path
        finally:
            mock.kill()


def test_try_prints_what_the_tutorial_shows(project):
    (project / "embedding.py").write_text(STAND_IN)
    assert len(follow(TRY, project, shows_warnings=False)) == 1


@pytest.mark.kafka
@pytest.mark.long
def test_the_real_model_finds_the_tickets(project, kafka, pgvector, unique, monkeypatch):
    if not (MODEL_RUNTIME / ".installed").exists():
        skip_or_fail("ONNX Runtime is missing: `make long-programs` gets it")
    monkeypatch.setenv("PYTHONPATH", str(MODEL_RUNTIME), prepend=os.pathsep)
    app_id = unique("support")
    psql = Path(require_program("initdb-18")).resolve().with_name("psql")

    def renamed(text):
        text = text.replace("localhost:9092", kafka.bootstrap).replace('"support"', f'"{app_id}"')
        database = f"onceflow@127.0.0.1:{pgvector.process.port}/postgres"
        text = text.replace("localhost/support", database).replace("$ psql", f"$ {psql}")
        return re.sub(r'("|:app |sent to )(tickets|answers)(?=[" :\n])', rf"\1{app_id}-\2", text)

    program = project / "support.py"
    program.write_text(renamed(program.read_text()))
    assert len(follow(WITH_KAFKA, project, renamed, shows_warnings=False)) == 7
