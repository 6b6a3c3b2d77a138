"""Change events from Debezium's embedded engine on a real PostgreSQL, live or recorded.

The JSON comes from Kafka's ``JsonConverter``. The Avro comes from ``AvroData`` of Apicurio's
converter and Apache Avro's writer; tests add the schema id. To renew the recording:

PYTHONPATH=tests .venv/bin/python -m harness.debezium.capture
"""

from __future__ import annotations

import json
import lzma
import subprocess
import tempfile
import zlib
from base64 import b64decode
from functools import cache
from pathlib import Path

from harness.databases.postgres_server import PostgresServer, run_sql
from harness.programs.java_programs import SMALL_JVM_OPTIONS, build_java_program
from harness.waiting import until
from onceflow.localkafka.jars import find_java
from onceflow.schemas.registered_schema import encode_schema_prefix

HERE = Path(__file__).parent
RECORDING = HERE / "recorded.json.xz"
SETTINGS = {
    "name": "crm",
    "topic.prefix": "crm",
    "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
    "plugin.name": "pgoutput",
    "offset.storage": "org.apache.kafka.connect.storage.MemoryOffsetBackingStore",
    "database.hostname": "127.0.0.1",
    "database.user": "onceflow",
    "database.dbname": "postgres",
    "skipped.operations": "none",
}


def read_guide_settings() -> dict[str, str]:
    """Return the connector settings that the guide gives for its examples."""
    guide = (HERE.parents[2] / "app" / "docs" / "debezium.md").read_text("utf-8")
    lines = guide.split("```properties\n")[1].partition("```")[0].splitlines()
    return dict(line.split("=", 1) for line in lines)


def run_script(dsn: str, name: str, base: int = 0) -> None:
    run_sql(dsn, (HERE / f"{name}.sql").read_text("utf-8").replace(":base", str(base)))


def fill_source(dsn: str, take_snapshot=lambda: None) -> None:
    """Create the source tables, and make all changes to them."""
    run_script(dsn, "tables")
    run_script(dsn, "rows")
    take_snapshot()
    run_script(dsn, "rows", base=10)
    run_script(dsn, "changes")


def capture(server: PostgresServer, settings: dict[str, str] | None = None) -> list[dict]:
    """Fill the default database of a running server, and return Debezium's records."""
    server.settings["wal_level"] = "logical"
    server.restart()
    program = build_java_program("debezium", HERE / "java")
    settings = {**SETTINGS, "database.port": str(server.process.port), **(settings or {})}
    command = [str(find_java()), *SMALL_JVM_OPTIONS, "-cp", f"{program}/classes:{program}/jars/*"]
    command += ["Capture", *map("=".join, settings.items())]
    engines: list[subprocess.Popen] = []
    with tempfile.NamedTemporaryFile() as output:

        def has_printed(text: bytes) -> bool:
            assert engines[0].poll() is None, "Debezium has stopped"
            return text in Path(output.name).read_bytes().rpartition(b"\n")[0]

        def take_snapshot() -> None:
            engines.append(subprocess.Popen(command, stdout=output))
            until(lambda: has_printed(b"crm.public."))

        try:
            fill_source(server.dsn(), take_snapshot)
            until(lambda: has_printed(b"crm.public.finished"))
        finally:
            for engine in engines:
                engine.kill()
                engine.wait()
        return list(map(json.loads, Path(output.name).read_bytes().splitlines()))


@cache
def load_recording() -> list[dict]:
    return json.loads(lzma.decompress(RECORDING.read_bytes()))


def list_records(table: str, records: list[dict] | None = None) -> list[dict]:
    """Return the records of a table, by default from the recording."""
    return [each for each in records or load_recording() if each["topic"] == f"crm.public.{table}"]


def encode_record(record: dict, form: str, registry=None) -> dict:
    """Return the key, value and headers in the form "avro", "json" or "json_with_nulls"."""

    def encode(part: str) -> bytes | None:
        forms = record[part]
        if forms is None or form != "avro":
            return forms and forms[form].encode()
        return _register(registry, forms["avro_schema"]) + b64decode(forms["avro"])

    headers = {name: text.encode() for name, text in record["headers"].items()}
    return {"key": encode("key"), "value": encode("value"), "headers": headers}


@cache
def _register(registry, schema: str) -> bytes:
    subject = f"debezium-{zlib.crc32(schema.encode())}"
    return encode_schema_prefix(registry.register(subject, "AVRO", schema))


if __name__ == "__main__":
    source = PostgresServer()
    try:
        RECORDING.write_bytes(lzma.compress(json.dumps(capture(source.start())).encode()))
    finally:
        source.process.remove()
