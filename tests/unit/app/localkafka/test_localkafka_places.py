"""Where a local Kafka finds its cache, Java, jars and ports."""

from __future__ import annotations

import hashlib
import os
import socket
import stat
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from onceflow.errors import ConfigError
from onceflow.localkafka import cluster_config, jars
from onceflow.localkafka.jars import (
    ensure_cache_directory,
    find_java,
    load_pinned_checksums,
    parse_checksums,
    prepare_classpath,
    verify_jar_checksums,
)


@pytest.fixture
def bare(monkeypatch, tmp_path):
    """An environment without any of the variables and programs that are looked at."""
    for name in ("ONCEFLOW_CACHE", "XDG_CACHE_HOME", "HOME", "JAVA_HOME", "KAFKA_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))
    (tmp_path / "bin").mkdir()
    (tmp_path / "tmp").mkdir()
    jars.read_java_version.cache_clear()
    return monkeypatch


def _program(path: Path, script: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(path.stat().st_mode | stat.S_IXUSR)
    return path


def _java(path: Path, version: str) -> Path:
    return _program(path, f"echo 'openjdk version \"{version}\"' >&2")


def test_the_cache_is_the_first_place_that_the_environment_names(bare, tmp_path):
    bare.setenv("HOME", str(tmp_path / "home"))
    assert ensure_cache_directory() == tmp_path / "home" / ".cache" / "onceflow"
    bare.setenv("XDG_CACHE_HOME", str(tmp_path / "xdg"))
    assert ensure_cache_directory() == tmp_path / "xdg" / "onceflow"
    bare.setenv("ONCEFLOW_CACHE", str(tmp_path / "own"))
    assert ensure_cache_directory() == tmp_path / "own"
    assert ensure_cache_directory().is_dir()


def test_without_a_home_the_cache_is_this_users_below_the_temporary_directory(bare, tmp_path):
    assert ensure_cache_directory() == tmp_path / "tmp" / f"onceflow-{os.getuid()}"
    assert stat.S_IMODE(ensure_cache_directory().stat().st_mode) == 0o700


def test_an_uncreatable_cache_directory_names_the_variable_to_set(bare, tmp_path):
    (tmp_path / "file").write_text("")
    bare.setenv("ONCEFLOW_CACHE", str(tmp_path / "file" / "below"))
    with pytest.raises(ConfigError, match="Set ONCEFLOW_CACHE"):
        ensure_cache_directory()


def test_java_home_takes_precedence_over_the_path(bare, tmp_path):
    on_path = _java(tmp_path / "bin" / "java", "17.0.2")
    assert find_java() == on_path
    at_home = _java(tmp_path / "jdk" / "bin" / "java", "21")
    bare.setenv("JAVA_HOME", str(tmp_path / "jdk"))
    assert find_java() == at_home


@pytest.mark.parametrize("version", ["1.8.0_312", "11.0.2", "16"])
def test_a_java_that_is_too_old_is_passed_over(bare, tmp_path, version):
    _java(tmp_path / "old" / "bin" / "java", version)
    bare.setenv("JAVA_HOME", str(tmp_path / "old"))
    newer = _java(tmp_path / "bin" / "java", "17")
    assert find_java() == newer


def test_without_any_java_the_error_names_what_was_found_and_how_to_install_one(bare, tmp_path):
    bare.setattr(jars.importlib.util, "find_spec", lambda _: None)
    _java(tmp_path / "bin" / "java", "11.0.2")
    with pytest.raises(ConfigError, match=r"version 11.*apt-get install openjdk-17"):
        find_java()


def test_the_pinned_list_is_that_of_one_kafka_version_with_all_that_a_broker_needs():
    pinned = load_pinned_checksums()
    versions = {name.rsplit("-", 1)[1] for name in pinned if name.startswith("kafka")}
    assert versions == {"4.4.0.jar"}
    assert {"kafka_2.13-4.4.0.jar", "slf4j-simple-1.7.36.jar"} <= pinned.keys()


def test_pinned_jars_pass_and_any_difference_is_reported(tmp_path):
    (tmp_path / "a.jar").write_bytes(b"a")
    checksums = {"a.jar": hashlib.sha256(b"a").hexdigest()}
    verify_jar_checksums(tmp_path, checksums)
    (tmp_path / "extra.jar").write_bytes(b"")
    with pytest.raises(ConfigError, match=r"extra\.jar"):
        verify_jar_checksums(tmp_path, checksums)
    (tmp_path / "extra.jar").unlink()
    (tmp_path / "a.jar").write_bytes(b"b")
    with pytest.raises(ConfigError, match=r"a\.jar.*rm -r"):
        verify_jar_checksums(tmp_path, checksums)
    (tmp_path / "a.jar").unlink()
    with pytest.raises(ConfigError, match=r"a\.jar"):
        verify_jar_checksums(tmp_path, checksums)


def test_a_missing_maven_is_named_with_the_command_that_installs_it(bare, tmp_path):
    bare.setenv("ONCEFLOW_CACHE", str(tmp_path / "cache"))
    told = []
    with pytest.raises(ConfigError, match="apt-get install maven"):
        prepare_classpath(tmp_path / "java", told.append)
    assert told, "a step that takes long is announced"


def test_maven_runs_once_and_its_jars_are_used_offline_afterwards(bare, tmp_path):
    bare.setenv("ONCEFLOW_CACHE", str(tmp_path / "cache"))
    line = f"{hashlib.sha256(b'jar').hexdigest()}  one.jar\n"
    bare.setattr(
        jars,
        "_read_package_data",
        lambda name: {"jars.sha256": line.encode(), "pom.xml": b""}[name],
    )
    maven = _program(
        tmp_path / "bin" / "mvn",
        'for each in "$@"; do case $each in -DoutputDirectory=*) out=${each#*=};; esac; done\n'
        '/bin/mkdir "$out" && printf jar > "$out/one.jar"',
    )
    fetched = prepare_classpath(tmp_path / "bin" / "java", lambda _: None)
    maven.unlink()
    assert prepare_classpath(tmp_path / "bin" / "java", lambda _: None) == fetched
    record = Path(fetched).parent / "jars.sha256"
    assert parse_checksums(record.read_text()) == {"one.jar": line.split(maxsplit=1)[0]}
    leftovers = [path.name for path in (tmp_path / "cache" / "kafka").glob("fetching-*")]
    assert leftovers == []


def test_jars_other_than_pinned_never_reach_the_cache(bare, tmp_path):
    bare.setenv("ONCEFLOW_CACHE", str(tmp_path / "cache"))
    _program(
        tmp_path / "bin" / "mvn",
        'for each in "$@"; do case $each in -DoutputDirectory=*) out=${each#*=};; esac; done\n'
        '/bin/mkdir "$out" && printf forged > "$out/kafka_2.13-4.4.0.jar"',
    )
    with pytest.raises(ConfigError, match="do not match the pinned checksums"):
        prepare_classpath(tmp_path / "bin" / "java", lambda _: None)
    assert list((tmp_path / "cache" / "kafka").glob("jars-*")) == []


def test_kafka_home_is_used_as_it_is_and_rejected_if_it_is_no_distribution(bare, tmp_path):
    bare.setenv("KAFKA_HOME", str(tmp_path))
    with pytest.raises(ConfigError, match="KAFKA_HOME"):
        prepare_classpath(tmp_path / "java", lambda _: None)
    (tmp_path / "libs").mkdir()
    (tmp_path / "libs" / "kafka_2.13-4.4.0.jar").write_bytes(b"")
    assert prepare_classpath(tmp_path / "java", lambda _: None) == f"{tmp_path}/libs/*"


def test_free_ports_are_different_free_and_outside_the_range_of_outgoing_connections():
    found = cluster_config.find_free_ports(5, avoid=frozenset(range(15_000, 31_000)))
    assert len(set(found)) == 5
    assert all(31_000 <= port <= 32_000 for port in found)


def test_a_port_that_a_living_process_chose_is_not_chosen_by_another():
    (port,) = cluster_config.find_free_ports(1)
    program = (
        "import sys; from onceflow.localkafka import cluster_config as ports;"
        "ports.PORT_FIRST = ports.PORT_LAST = int(sys.argv[1]);"
        "print(ports.is_port_free(ports.PORT_FIRST)); ports.find_free_ports(1)"
    )
    other = subprocess.run(
        [sys.executable, "-c", program, str(port)], capture_output=True, text=True, check=False
    )
    assert other.stdout == "True\n"
    assert "Not enough free TCP ports" in other.stderr


def test_a_port_in_use_is_named():
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        server.listen()
        port = server.getsockname()[1]
        assert not cluster_config.is_port_free(port)
        with pytest.raises(ConfigError, match=f"Port {port} on 127.0.0.1 is in use"):
            cluster_config.check_port_is_free(port, "or none")


def test_an_invalid_port_is_rejected():
    with pytest.raises(ConfigError, match="70000 is not a TCP port"):
        cluster_config.check_port_is_free(70_000, "or none")
