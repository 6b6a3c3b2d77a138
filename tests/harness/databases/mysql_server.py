"""A real MySQL 8.4 for the long tests, with its own data directory and port."""

from __future__ import annotations

import pymysql

from harness.databases.server_process import ServerProcess
from harness.programs.prerequisites import require_program


class MysqlServer:
    """One server, whose user ``root`` has no password. It can stand in for a ``MariadbServer``."""

    def __init__(self) -> None:
        program = require_program("mysqld-8.4")
        self.process = ServerProcess("mysql", "mysql", "nobody")
        self.port = self.process.port
        self._command = [program, "--no-defaults", f"--datadir={self.process.folder / 'data'}"]
        self._command += ["--innodb-buffer-pool-size=32M", "--innodb-redo-log-capacity=16M"]
        self.process.run(*self._command, "--initialize-insecure")

    def start(self) -> MysqlServer:
        options = [f"--port={self.port}", "--bind-address=127.0.0.1", "--mysqlx=OFF"]
        options += [f"--socket={self.process.folder / 'socket'}", "--performance-schema=OFF"]
        self.process.start([*self._command, *options], self._answers)
        return self

    def _answers(self) -> bool:
        try:
            pymysql.connect(
                host="127.0.0.1", port=self.port, user="root", ssl_disabled=True
            ).close()
        except pymysql.OperationalError:
            return False
        return True
