"""Which servers the MySQL sink accepts, based on the settings that several versions report."""

from __future__ import annotations

import pytest

from onceflow.errors import ConfigError, Unreachable
from onceflow.sinks.mysql.startup_checks import check_server_settings

SAFE = {
    "binlog_format": "ROW",
    "innodb_flush_log_at_trx_commit": "1",
    "log_bin": "ON",
    "read_only": "OFF",
    "sync_binlog": "1",
}
MARIADB_10, MARIADB_12 = "10.11.14-MariaDB-0+deb12u2-log", "12.0.2-MariaDB-ubu2404-log"
MYSQL_8, MYSQL_9 = "8.4.6", "9.4.0"


@pytest.mark.parametrize(
    ("version", "settings"),
    [
        (MARIADB_10, {}),
        (MARIADB_10, {"sync_binlog": "0"}),  # its default; prepared branches are kept all the same
        (MARIADB_10, {"innodb_flush_log_at_trx_commit": "3"}),
        (MARIADB_12, {"sync_binlog": "0", "binlog_format": "MIXED"}),
        (MYSQL_8, {}),
        (MYSQL_8, {"log_bin": "OFF", "sync_binlog": "0", "binlog_format": "STATEMENT"}),
        (MYSQL_9, {}),
    ],
)
def test_a_server_that_retains_prepared_transactions_is_accepted(version, settings):
    check_server_settings("host", version, SAFE | settings)


def test_a_setting_removed_in_a_later_version_is_not_queried():
    check_server_settings("host", "10.0.0", {k: v for k, v in SAFE.items() if k != "binlog_format"})


@pytest.mark.parametrize(
    ("version", "settings", "error", "says"),
    [
        ("10.4.34-MariaDB", {}, ConfigError, "requires MariaDB 10.5"),
        ("5.7.44-log", {}, ConfigError, "MySQL 8.0"),
        (MYSQL_8, {"read_only": "ON"}, Unreachable, "read-only"),
        (MARIADB_12, {"read_only": "NO_LOCK"}, Unreachable, "read-only"),
        (MARIADB_12, {"read_only": "NO_LOCK_NO_ADMIN"}, Unreachable, "read-only"),
        (MYSQL_8, {"innodb_flush_log_at_trx_commit": "2"}, ConfigError, "innodb_flush"),
        (MARIADB_10, {"binlog_format": "STATEMENT"}, ConfigError, "ROW or MIXED"),
        (MYSQL_8, {"sync_binlog": "0"}, ConfigError, "SET GLOBAL sync_binlog = 1"),
        (MYSQL_9, {"sync_binlog": "100"}, ConfigError, "sync_binlog is 100"),
    ],
)
def test_a_server_that_may_lose_rows_or_is_read_only_is_rejected(version, settings, error, says):
    with pytest.raises(error, match=says):
        check_server_settings("host", version, SAFE | settings)
