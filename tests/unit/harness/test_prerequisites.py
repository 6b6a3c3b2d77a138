"""Missing prerequisites are unpacked, or reported with one command that installs them."""

from __future__ import annotations

import subprocess

import pytest

from harness.programs import prerequisites

EVERYTHING = {program for package in prerequisites.PACKAGES for program in package.programs}

APT_GET = """case "$*" in
*install*) echo 'Inst libpq5 (15 Debian)' ;;
*download*) for name in "$@"; do case $name in -* | download) ;; *) :>"$name.deb" ;; esac; done ;;
esac
"""
"""Plans one package more than is asked for, and downloads all that it is asked for."""

DPKG = """/bin/mkdir -p "$3/usr/bin" "$3/usr/lib/x86_64-linux-gnu"
if test "${2##*/}" = openssl.deb; then
	echo 'echo "$LD_LIBRARY_PATH" "$OPENSSL_CONF" "$@"' >"$3/usr/bin/openssl"
	/bin/chmod +x "$3/usr/bin/openssl"
else
	:>"$3/usr/lib/x86_64-linux-gnu/lib.so"
fi
"""


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Puts programs on an empty machine: ``machine({name: script})``."""
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.setattr(prerequisites, "CACHE", tmp_path / "cache")
    monkeypatch.setattr(prerequisites, "BESIDE_PATH", (str(tmp_path / "sbin"),))

    def put(scripts, folder="bin"):
        for name, script in scripts.items():
            path = tmp_path / folder / name
            path.parent.mkdir(exist_ok=True)
            path.write_text(f"#!/bin/sh\n{script}")
            path.chmod(0o755)

    return put


@pytest.mark.parametrize(
    ("manager", "command"),
    [
        ("apt-get", "apt-get install --no-install-recommends openssl postgresql prometheus"),
        ("dnf", "dnf install openssl postgresql-server golang-github-prometheus"),
        ("brew", "brew install openssl postgresql prometheus"),
    ],
)
def test_packages_that_cannot_be_unpacked_are_reported_with_one_install_command(
    machine, capsys, manager, command
):
    machine({manager: "echo 'no network' >&2; exit 100"})
    machine(dict.fromkeys(EVERYTHING - {"openssl", "initdb", "promtool"}, ""))
    assert prerequisites.main([]) == 2
    assert capsys.readouterr().err.endswith(f" {command}\n")


def test_a_machine_that_has_everything_is_left_alone(machine, capsys, tmp_path):
    machine(dict.fromkeys(EVERYTHING - {"mariadbd", "chromium"}, ""))
    machine({"mariadbd": ""}, "sbin")  # where nobody's PATH leads
    machine({"google-chrome": ""})  # does as well
    assert prerequisites.main([]) == 0
    assert capsys.readouterr() == ("", "")
    assert not (tmp_path / "cache").exists()


def test_a_missing_package_is_unpacked_once_and_runs_with_its_libraries(machine, capsys, tmp_path):
    machine({"apt-get": APT_GET, "dpkg": DPKG})
    assert prerequisites.main(["openssl"]) == 0
    assert "unpacking, without installing: openssl" in capsys.readouterr().out
    program = prerequisites.require_program("openssl")
    said = subprocess.run([program, "x"], capture_output=True, text=True, check=True).stdout
    [root] = (tmp_path / "cache").glob("debian-*")
    assert said.split() == [f"{root}/usr/lib/x86_64-linux-gnu", f"{root}/etc/ssl/openssl.cnf", "x"]
    assert prerequisites.main(["openssl"]) == 0
    assert not capsys.readouterr().out


def test_programs_of_long_tests_are_downloaded_only_on_request(machine, capsys, tmp_path):
    server = '"$5/bin/mysqld"'
    machine({"micromamba": f'/bin/mkdir -p "$5/bin"; :>{server}; /bin/chmod +x {server}'})
    machine(dict.fromkeys(EVERYTHING, ""))
    assert prerequisites.main([]) == 0
    assert not (tmp_path / "cache").exists()
    assert prerequisites.main(["pgbouncer", "mysql"]) == 2
    assert "Missing: pgbouncer." in capsys.readouterr().err
    assert prerequisites.find("mysqld-8.4")


@pytest.mark.usefixtures("machine")
def test_the_long_tests_start_without_micromamba(capsys):
    assert prerequisites.main(["mysql"]) == 0
    assert "Install micromamba" in capsys.readouterr().err


def test_a_package_without_its_program_is_missing(machine, capsys):
    machine({"apt-get": APT_GET, "dpkg": DPKG})
    assert prerequisites.main(["maven"]) == 2
    assert "has no program mvn" in capsys.readouterr().err


@pytest.mark.parametrize(("ci", "end"), [("true", pytest.fail), ("", pytest.skip)])
def test_a_test_without_its_program_fails_in_ci_and_is_skipped_locally(
    machine, monkeypatch, ci, end
):
    monkeypatch.setenv("CI", ci)
    with pytest.raises(end.Exception, match="openssl is missing: `make programs`"):
        prerequisites.require_program("openssl")
