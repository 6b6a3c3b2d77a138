"""Reads the contents of the sink application's sinks without using onceflow's code.

Each store has the environment that makes the application write there, and reads back the rows of
its appending sink (``log``), its replacing sink (``latest``), and the branches that are prepared.
"""

from __future__ import annotations

import json
import re
import sqlite3

import pymysql

from harness.sinks.files_sink import visible_files

NO_SUCH_TABLE = 1146


def read_sqlite(path, query):
    """Run a query on a SQLite file; return no rows until the worker has created its tables."""
    if not path.exists():
        return []
    connection = sqlite3.connect(path, timeout=10)
    try:
        return connection.execute(query).fetchall()
    except sqlite3.OperationalError as error:
        if "no such table" in str(error):
            return []
        raise
    finally:
        connection.close()


class Store:
    """Base class of the stores; most subclasses only define how a table is read.

    Attributes:
        scope: the application's scope, once it is known.
        server: the database server, None for files.
        shows_at_once: whether rows become visible before the worker shuts down.
    """

    scope = None
    server = None
    shows_at_once = True

    def rows(self, table, columns):
        """Return the rows of a table, or none if no worker has created it yet."""
        raise NotImplementedError

    def log(self):
        """Rows of the appending sink: (partition, offset, key, count, total)."""
        return self.rows("log", "p, o, k, c, t")

    def latest(self):
        """Return the replacing sink's count for each key; None if there is no such sink."""
        return dict(self.rows("latest", "k, c"))

    def prepared(self):
        """Names of branches of this run that are prepared."""
        return []

    def shown(self):
        """Return the number of inputs whose rows are visible."""
        rows, latest = len(self.log()), self.latest()
        return rows if latest is None else min(rows, sum(latest.values()))


class SqliteStore(Store):
    """The sinks are participants over a SQLite file."""

    def __init__(self, directory):
        self.path = directory / "sinks.db"
        self.environ = {"SINK_SQLITE": str(self.path)}

    def log(self):
        found = read_sqlite(self.path, "SELECT row FROM appended WHERE name = 'log'")
        rows = [json.loads(row) for (row,) in found]
        return [(row["p"], row["o"], row["k"], row["c"], row["t"]) for row in rows]

    def latest(self):
        rows = [json.loads(row) for (row,) in read_sqlite(self.path, "SELECT row FROM upserted")]
        return {row["k"]: row["c"] for row in rows}

    def prepared(self):
        return read_sqlite(self.path, "SELECT name, incarnation, commit_epoch FROM prepared")


class SqliteOutbox(Store):
    """The sinks are two tables of a SQLite file, and prepare nothing."""

    def __init__(self, directory):
        self.path = directory / "target.db"
        self.environ = {"SINK_OUTBOX_SQLITE": str(self.path)}

    def rows(self, table, columns):
        return read_sqlite(self.path, f"SELECT {columns} FROM {table}")


class PostgresStore(Store):
    """The sinks are tables in a schema of a real PostgreSQL."""

    VARIABLE = "SINK_POSTGRES"
    PREFIX = ""

    def __init__(self, place):
        self.place = place
        self.server = place.server
        self.environ = self.environ_through(place.server.process.port)

    def environ_through(self, port):
        """The environment of a worker that reaches the server at another port."""
        return {self.VARIABLE: re.sub(r"port=\d+", f"port={port}", self.place.dsn())}

    def rows(self, table, columns):
        table = self.PREFIX + table
        if self.place.sql("SELECT to_regclass(%s)", table)[0][0] is None:
            return []
        return self.place.sql(f"SELECT {columns} FROM {table}")

    def prepared(self):
        return self.place.sql(
            "SELECT gid FROM pg_prepared_xacts WHERE starts_with(gid, %s)", self.scope.gid_prefix
        )


class PostgresOutbox(PostgresStore):
    """The sinks are two tables in a schema of a real PostgreSQL, and prepare nothing."""

    VARIABLE = "SINK_OUTBOX_POSTGRES"
    PREFIX = "outbox_"


class MariadbStore(Store):
    """The sinks are tables in a database of a real MariaDB."""

    def __init__(self, place):
        self.place = place
        self.server = place.server
        self.environ = self.environ_through(place.server.port)

    def environ_through(self, port):
        """As for PostgreSQL."""
        return {"SINK_MARIADB": self.place.dsn.replace(f":{self.server.port}/", f":{port}/")}

    def rows(self, table, columns):
        try:
            return self.place.sql(f"SELECT {columns} FROM {table}")
        except pymysql.MySQLError as error:
            if error.args[0] == NO_SUCH_TABLE:
                return []
            raise

    def prepared(self):
        found = [row[3].decode() for row in self.place.root_sql("XA RECOVER")]
        return [name for name in found if name.startswith(self.scope.gid_prefix)]


class FilesStore(Store):
    """The appending sink writes JSON lines into a directory; there is no replacing one."""

    def __init__(self, directory, roll_s):
        self.directory = directory / "files"
        self.shows_at_once = roll_s < 10
        self.environ = {"SINK_FILES": str(self.directory), "SINK_ROLL_S": str(roll_s)}

    def log(self):
        return [
            (int(path.parent.name.removeprefix("p=")), row["o"], row["k"], row["c"], row["t"])
            for path in visible_files(self.directory)
            for row in map(json.loads, path.read_text().splitlines())
        ]

    def latest(self):
        return None

    def prepared(self):
        hidden = self.directory / ".onceflow"
        places = [each for state in ("prepared", "raised") for each in hidden.glob(f"*/*/{state}")]
        staged = [path for place in places for path in place.glob("*/*")]
        return [str(path) for path in staged if path.name.isdecimal()]
