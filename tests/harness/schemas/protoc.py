"""Runs protoc, the reference for what the tests' .proto sources mean."""

from __future__ import annotations

import tempfile
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from confluent_kafka.schema_registry.confluent import meta_pb2
from confluent_kafka.schema_registry.confluent.type import decimal_pb2
from google.protobuf import descriptor_pb2
from google.protobuf.descriptor_pool import DescriptorPool
from grpc_tools import protoc

INCLUDED = (
    Path(protoc.__file__).parent / "_proto",
    Path(find_spec("google.type").submodule_search_locations[0]).parents[1],
)
"""Folders with Google's .proto files."""


def compile_descriptors(texts: dict[str, str], *names: str) -> list[Any]:
    """Compile files with protoc and return their descriptors, each after its imports.

    Args:
        texts: the sources, by file name.
        names: additional files, from those that Google or Confluent provide.
    """
    known = descriptor_pb2.FileDescriptorSet()
    for each in (descriptor_pb2, meta_pb2, decimal_pb2):
        each.DESCRIPTOR.CopyToProto(known.file.add())
    with tempfile.TemporaryDirectory() as created:
        folder = Path(created)
        (folder / "known").write_bytes(known.SerializeToString())
        for name, text in texts.items():
            (folder / name).write_text(text)
        places = [f"-I{each}" for each in (folder, *INCLUDED)]
        options = [f"--descriptor_set_in={folder / 'known'}", "--include_imports"]
        made = f"--descriptor_set_out={folder / 'made'}"
        assert not protoc.main(["protoc", *places, *options, made, *texts, *names])
        found = descriptor_pb2.FileDescriptorSet.FromString((folder / "made").read_bytes())
    return [*found.file]


def build_descriptor_pool(files: list[Any]) -> DescriptorPool:
    """Return a pool of the files, whose message classes are those that protoc would generate."""
    pool = DescriptorPool()
    for each in files:
        pool.Add(each)
    return pool
