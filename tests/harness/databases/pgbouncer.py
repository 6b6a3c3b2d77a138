"""A real PgBouncer in transaction mode, in front of one test's schema in PostgreSQL."""

from __future__ import annotations

import psycopg

from harness.databases.server_process import ServerProcess
from harness.programs.prerequisites import require_program

CONFIGURATION = """
[databases]
postgres = {server} connect_query='SET search_path TO {schema}'

[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = any
pool_mode = transaction
; Consecutive transactions of a client run on different server connections.
default_pool_size = 3
server_round_robin = 1
"""


class PgBouncer:
    """One pooler; ``process`` kills and removes it."""

    def __init__(self, place) -> None:
        self._program = require_program("pgbouncer")
        self.process = ServerProcess("pgbouncer", "postgres", "nobody")
        self.dsn = f"host=127.0.0.1 port={self.process.port} dbname=postgres user=onceflow"
        self._path = self.process.folder / "pgbouncer.ini"
        self._path.write_text(
            CONFIGURATION.format(
                server=place.server.dsn(), schema=place.schema, port=self.process.port
            )
        )

    def start(self) -> PgBouncer:
        self.process.start([self._program, str(self._path)], self._answers)
        return self

    def _answers(self) -> bool:
        try:
            psycopg.connect(self.dsn, connect_timeout=2).close()
        except psycopg.OperationalError:
            return False
        return True
