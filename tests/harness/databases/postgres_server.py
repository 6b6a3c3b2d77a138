"""A real PostgreSQL for tests: own data directory, own port, killed and restarted at will."""

from __future__ import annotations

import shutil
import signal
from pathlib import Path

import psycopg
import pytest

from harness.databases.server_process import ServerProcess, serve
from harness.programs.prerequisites import require_program
from harness.waiting import until
from onceflow.sinks.gid import Scope


class PostgresServer:
    """One server; ``process`` kills it (with all its sessions) and removes it.

    Args:
        max_prepared_transactions: the setting.
        primary: a running server, of which this one becomes a hot standby.
        initdb: the program whose installation is used.
    """

    def __init__(
        self,
        *,
        max_prepared_transactions: int = 64,
        primary: PostgresServer | None = None,
        initdb: str = "initdb",
    ) -> None:
        self.process = ServerProcess("postgres", "postgres", "nobody")
        # All binaries of a version share a directory; a symlink in PATH points into it.
        self._binaries = Path(require_program(initdb)).resolve().parent
        self.settings = {
            "listen_addresses": "127.0.0.1",
            "unix_socket_directories": "",
            "max_prepared_transactions": max_prepared_transactions,
            "shared_buffers": "32MB",
            "max_connections": 50,
        }
        self._data = str(self.process.folder / "data")
        if primary is not None:
            self.process.run(
                *(str(self._binaries / "pg_basebackup"), "--pgdata", self._data),
                *("--dbname", primary.dsn(), "--checkpoint", "fast", "--write-recovery-conf"),
            )
            return
        self.process.run(
            *(str(self._binaries / "initdb"), "--pgdata", self._data, "--username", "onceflow"),
            *("--auth", "trust", "--no-sync", "--encoding", "UTF8", "--locale", "C.UTF-8"),
        )

    def dsn(self, database: str = "postgres", user: str = "onceflow") -> str:
        return f"host=127.0.0.1 port={self.process.port} dbname={database} user={user}"

    def start(self) -> PostgresServer:
        settings = [f"{name}={value}" for name, value in self.settings.items()]
        command = [
            *(str(self._binaries / "postgres"), "-D", self._data, "-p", str(self.process.port)),
            # By default a killed server leaves shared memory files outside of its folder.
            *("-c", "dynamic_shared_memory_type=mmap"),
            *(part for each in settings for part in ("-c", each)),
        ]
        self.process.start(command, self._answers)
        return self

    def restart(self) -> None:
        """Shut the server down cleanly, even with clients connected, and start it again."""
        self.process.end(signal.SIGINT)
        self.start()

    def fall_behind(self, primary: PostgresServer) -> None:
        """Let this standby replay all that ``primary`` has written so far, and nothing later."""
        [(written,)] = primary.sql("SELECT pg_current_wal_flush_lsn()::text")
        until(lambda: self.sql("SELECT pg_last_wal_replay_lsn() >= %s::pg_lsn", written)[0][0])
        self.sql("ALTER SYSTEM SET primary_conninfo = ''")
        self.sql("SELECT pg_reload_conf()")
        until(lambda: not self.sql("SELECT 1 FROM pg_stat_wal_receiver"))

    def promote(self) -> None:
        """Make this standby a primary, and return when it accepts writes."""
        assert self.sql("SELECT pg_promote()") == [(True,)]

    def back_up(self) -> None:
        """Take a physical backup of the running server, for one call of `restore`."""
        self.process.run(
            *(str(self._binaries / "pg_basebackup"), "--pgdata", f"{self._data}.backup"),
            *("--dbname", self.dsn(), "--checkpoint", "fast", "--no-sync"),
        )

    def restore(self) -> None:
        """Kill the server, and start it from the backup on the same port."""
        self.process.kill()
        shutil.rmtree(self._data)
        Path(f"{self._data}.backup").rename(self._data)
        self.start()

    def _answers(self) -> bool:
        try:
            psycopg.connect(self.dsn(), connect_timeout=2).close()
        except psycopg.OperationalError:
            return False
        return True

    def sql(self, statement: str, *values: object) -> list[tuple]:
        """Run one statement on a connection of its own, outside of a transaction."""
        return run_sql(self.dsn(), statement, *values)


class ReplicatedPostgres:
    """A primary and its asynchronous streaming replica; ``sql`` reaches the current primary."""

    def __init__(self, primary: PostgresServer, replica: PostgresServer) -> None:
        self.primary, self.replica = primary, replica

    def dsn(self) -> str:
        ports = f"{self.primary.process.port},{self.replica.process.port}"
        return f"host=127.0.0.1,127.0.0.1 port={ports} dbname=postgres user=onceflow"

    def sql(self, statement: str, *values: object) -> list[tuple]:
        return run_sql(self.dsn(), statement, *values)

    def fall_behind(self) -> None:
        self.replica.fall_behind(self.primary)

    def fail_over(self) -> None:
        """Kill the primary and promote the replica, which loses all since `fall_behind`."""
        self.primary.process.kill()
        self.replica.promote()


def run_sql(dsn: str, statement: str, *values: object) -> list[tuple]:
    with psycopg.connect(dsn, autocommit=True) as connection:
        cursor = connection.execute(statement, values or None)
        return cursor.fetchall() if cursor.description else []


class PostgresSandbox:
    """A private schema on a server, and a private scope for branches, for one test."""

    def __init__(self, server: PostgresServer, name: str) -> None:
        self.server = server
        self.schema = name.replace("-", "_")
        self.scope = Scope.of("cluster", name)
        server.sql(f"CREATE SCHEMA {self.schema}")
        server.sql(f"GRANT USAGE ON SCHEMA {self.schema} TO public")

    def dsn(self, user: str = "onceflow") -> str:
        return f"{self.server.dsn(user=user)} options='-c search_path={self.schema}'"

    def sql(self, statement: str, *values: object) -> list[tuple]:
        return run_sql(self.dsn(), statement, *values)

    def drop(self) -> None:
        prepared = "SELECT gid FROM pg_prepared_xacts WHERE gid LIKE 'of1.%'"
        for (gid,) in self.sql(prepared):
            self.sql(f"ROLLBACK PREPARED '{gid}'")
        self.sql(f"DROP SCHEMA {self.schema} CASCADE")


@pytest.fixture(scope="session")
def postgres():
    """A server with 64 slots for prepared transactions; each test has its own schema."""
    yield from serve(PostgresServer())


@pytest.fixture(scope="module")
def pgvector():
    """A server that can create the extension ``vector``, for long tests."""
    yield from serve(PostgresServer(initdb="initdb-18"))


@pytest.fixture
def private_postgres():
    """A server for one test, which may restore it from a backup."""
    yield from serve(PostgresServer())


@pytest.fixture
def replicated_postgres(private_postgres):
    """A primary and a replica for one test."""
    replica = PostgresServer(primary=private_postgres)
    try:
        yield ReplicatedPostgres(private_postgres, replica.start())
    finally:
        replica.process.remove()


@pytest.fixture
def postgres_place(postgres, unique):
    """A schema on the shared server that no other test uses."""
    place = PostgresSandbox(postgres, unique("place"))
    yield place
    place.drop()
