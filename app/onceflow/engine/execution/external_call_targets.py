"""The functions through which an external call leaves the process; `call_guard` wraps them.

Libraries that are written in Python end at a socket or start a program. The other entries are for
calls that would pass unseen: C code makes them, or a background task or thread that belongs to no
record.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

Describe = Callable[[Sequence[Any]], str]
"""Describes a call by its positional arguments. Returns "" if it stays within the process."""

OPAQUE_DRIVERS: Final = frozenset({"psycopg2", "MySQLdb", "mariadb", "pymssql", "pyodbc"})
"""Database drivers whose connections are C objects, so that their queries cannot be wrapped."""


def _address(address: Any) -> str:
    return f"{address[0]}:{address[1]}" if isinstance(address, tuple) else str(address)


def _connect(arguments: Sequence[Any]) -> str:
    return f"connect to {_address(arguments[-1])}"


def _send_to(peer: Any) -> str:
    # The event loop wakes itself through a pair of sockets, which have no names.
    return f"send data to {_address(peer)}" if peer else ""


def _send(arguments: Sequence[Any]) -> str:
    try:
        return _send_to(arguments[0].getpeername())
    except OSError:
        return "send data over a socket"


def _named(operation: str, *targets: str) -> dict[str, Describe]:
    return dict.fromkeys(targets, lambda _: operation)


def _methods(owner: str, names: str) -> list[str]:
    return [f"{owner}.{name}" for name in names.split()]


_GRPC_KINDS: Final = ("UnaryUnary", "UnaryStream", "StreamUnary", "StreamStream")

TARGETS: Final[dict[str, Describe]] = {
    **dict.fromkeys(_methods("socket:socket", "connect connect_ex"), _connect),
    **dict.fromkeys(_methods("socket:socket", "send sendall sendmsg sendfile"), _send),
    **dict.fromkeys(_methods("ssl:SSLSocket", "send write"), _send),
    "socket:socket.sendto": lambda arguments: _send_to(arguments[-1]),
    **_named("run a program", "subprocess:Popen.__init__", "os:system", "os:posix_spawn"),
    # uvloop connects and sends in C.
    **_named(
        "open a connection",
        *_methods("uvloop:Loop", "create_connection create_unix_connection sock_connect"),
        *_methods("uvloop:Loop", "create_datagram_endpoint sock_sendall"),
    ),
    **_named("run a program", *_methods("uvloop:Loop", "subprocess_exec subprocess_shell")),
    **dict.fromkeys(
        _methods("asyncio.streams:StreamWriter", "write writelines"),
        lambda arguments: _send_to(arguments[0].get_extra_info("peername")),
    ),
    **_named("send data over a connection", "anyio._backends._asyncio:SocketStream.send"),
    **_named("make an HTTP request", "aiohttp.connector:BaseConnector.connect"),
    **_named(
        "access a database",
        "asyncpg.connection:Connection._check_open",
        "psycopg._connection_base:BaseConnection._connect_gen",
        "psycopg._connection_base:BaseConnection._start_query",
        "psycopg2:_connect",
        *_methods("sqlalchemy.engine.base:Connection", "execute exec_driver_sql scalar"),
    ),
    **_named(
        "make a gRPC call",
        *(f"grpc.aio._channel:{kind}MultiCallable.__call__" for kind in _GRPC_KINDS),
        *(
            f"grpc._channel:_{kind}MultiCallable.{name}"
            for kind in _GRPC_KINDS
            for name in ("__call__", "with_call", "future")
        ),
    ),
    **_named(
        "publish a message",
        *_methods("aiokafka.producer.producer:AIOKafkaProducer", "send send_batch"),
        "kafka.producer.kafka:KafkaProducer.send",
        "paho.mqtt.client:Client.publish",
    ),
}
"""How to describe the calls of each function, by its name as `Wrappers` takes it."""
