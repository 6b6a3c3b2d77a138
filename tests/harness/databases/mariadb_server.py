"""A real MariaDB for tests: own data directory, own port, killed and restarted at will."""

from __future__ import annotations

import signal
import socket
import subprocess
from contextlib import suppress

import pytest

from harness.databases.server_process import ServerProcess, serve
from harness.programs.prerequisites import require_program


class MariadbServer:
    """One server, whose user ``root`` has no password over TCP; InnoDB syncs at each commit."""

    def __init__(self) -> None:
        self.process = ServerProcess("mariadb", "mysql", "nobody")
        self.options: list[str] = []
        self._data = str(self.process.folder / "data")
        self.process.run(
            *(require_program("mariadb-install-db"), "--no-defaults", f"--datadir={self._data}"),
            *("--auth-root-authentication-method=normal", "--skip-test-db", "--skip-name-resolve"),
        )

    @property
    def port(self) -> int:
        return self.process.port

    def start(self) -> MariadbServer:
        command = [
            *(require_program("mariadbd"), "--no-defaults", f"--datadir={self._data}"),
            *(f"--port={self.port}", "--bind-address=127.0.0.1", "--skip-name-resolve"),
            f"--socket={self.process.folder / 'socket'}",
            f"--pid-file={self.process.folder / 'pid'}",
            *("--innodb-buffer-pool-size=32M", "--innodb-log-file-size=16M"),
            *("--innodb-flush-log-at-trx-commit=1", "--performance-schema=OFF"),
            *self.options,
        ]
        self.process.start(command, self._answers)
        return self

    def restart(self) -> None:
        """Shut the server down cleanly, even with clients connected, and start it again."""
        self.process.end(signal.SIGTERM)
        self.start()

    def _answers(self) -> bool:
        # The server sends first; its greeting means that it accepts logins.
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.port), 2) as greeting:
            return len(greeting.recv(64)) > 5
        return False

    def sql(self, statements: str, database: str = "") -> list[list[str]]:
        """Run statements through the server's own client; return the rows as strings."""
        done = subprocess.run(
            [
                *(
                    require_program("mariadb"),
                    "--no-defaults",
                    "--protocol=tcp",
                    "--host=127.0.0.1",
                ),
                *(f"--port={self.port}", "--user=root", "--batch", "--skip-column-names"),
                *([f"--database={database}"] if database else []),
            ],
            input=statements,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return [line.split("\t") for line in done.stdout.splitlines()]


@pytest.fixture(scope="session")
def mariadb():
    """A server shared by the session: each test creates its own database."""
    yield from serve(MariadbServer())
