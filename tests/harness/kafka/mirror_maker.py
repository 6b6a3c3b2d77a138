"""Kafka's MirrorMaker 2, which copies a topic between two local clusters."""

from __future__ import annotations

from contextlib import contextmanager
from pathlib import Path

from harness.databases.server_process import ServerProcess
from harness.programs.java_programs import SMALL_JVM_OPTIONS, build_java_program
from onceflow.localkafka.jars import find_java

MAIN_CLASS = "org.apache.kafka.connect.mirror.MirrorMaker"
TOPIC_KINDS = ("checkpoints.topic", "heartbeats.topic", "offset-syncs.topic")
STORAGE_KINDS = ("offset.storage", "status.storage", "config.storage")


@contextmanager
def run_mirror_maker(properties):
    """Mirror from the cluster ``old`` to the cluster ``new``; kill the process afterwards.

    ``properties`` is the text of a configuration, to which the settings for one broker are added.
    """
    built = build_java_program("mirror-maker", Path(__file__).parent / "mirror_maker_jars")
    lines = [properties, "replication.factor=1", "sync.topic.acls.enabled=false"]
    lines += [f"{kind}.replication.factor=1" for kind in TOPIC_KINDS + STORAGE_KINDS]
    lines += ["offset.storage.partitions=1", "status.storage.partitions=1"]
    process = ServerProcess("mirror-maker", "root")
    try:
        (process.folder / "mm2.properties").write_text("\n".join(lines))
        java = [str(find_java()), *SMALL_JVM_OPTIONS, "-cp", f"{built}/jars/*", MAIN_CLASS]
        process.start(
            [*java, "mm2.properties", "--clusters", "new"],
            lambda: "topic-partitions old->new" in process.log(),
        )
        yield process
    finally:
        process.remove()
