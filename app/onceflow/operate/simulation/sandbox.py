"""Keeps a simulated application away from real databases, services and programs.

An audit hook blocks such access from Python code, and identifies the calling line. C libraries such
as libpq and librdkafka bypass audit hooks. So on Linux, a seccomp filter also blocks the system
calls.

The hook and the filter cannot be removed. They protect against accidents; they are not a security
boundary against hostile code.
"""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import socket
import struct
import sys
import threading
from collections.abc import Callable
from typing import Any, Final, NamedTuple, cast

_BLOCKED_ERRNO: Final = 64
"""The errno with which the sandbox fails a blocked system call.

It is ENONET on Linux. Nothing else returns this errno, so it identifies a blocked call.
"""

BLOCKED_TEXT: Final = os.strerror(_BLOCKED_ERRNO)

START_THREAD: Final = "start a thread"

_NETWORK_EVENTS: Final = {
    "socket.bind": 1,
    "socket.connect": 1,
    "socket.getaddrinfo": 0,
    "socket.gethostbyaddr": 0,
    "socket.gethostbyname": 0,
    "socket.getnameinfo": 0,
    "socket.sendmsg": 1,
    "socket.sendto": 1,
}
"""Maps each Python audit event for network access to the index of its address argument."""

_PROGRAM_EVENTS: Final = ("os.exec", "os.posix_spawn", "os.spawn", "os.system", "subprocess.Popen")
_AUDITED_EVENTS: Final = frozenset(
    {*_NETWORK_EVENTS, *_PROGRAM_EVENTS}
    | {"socket.__new__", "sqlite3.connect", "os.fork", "os.forkpty"}
)


class Sandbox:
    """Blocks this process from using the network, databases and other programs.

    Creating the object installs the sandbox, so create it before any thread is started.

    Attributes:
        has_kernel_filter: Whether a seccomp filter blocks system calls, in addition to Python's
            audit hook.
        on_attempt: A callback that receives a description of an operation just before the sandbox
            blocks it. It is also called before a thread starts. Threads are allowed unless the
            callback raises, because the simulation itself needs them.
    """

    def __init__(self) -> None:
        self.on_attempt: Callable[[str], None] | None = None
        self.has_kernel_filter = _install_seccomp_filter()
        sys.addaudithook(self._on_audit_event)
        start = threading.Thread.start

        def report_and_start_thread(thread: threading.Thread) -> None:
            if self.on_attempt is not None:
                self.on_attempt(START_THREAD)
            start(thread)

        threading.Thread.start = cast("Callable[..., None]", report_and_start_thread)

    def _on_audit_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if (
            event not in _AUDITED_EVENTS
            or (operation := _describe_blocked_operation(event, arguments)) is None
        ):
            return
        if self.on_attempt is not None:
            self.on_attempt(operation)
        raise PermissionError(errno.EPERM, f"A simulated application may not {operation}")


def _describe_blocked_operation(event: str, arguments: tuple[Any, ...]) -> str | None:
    """Return a description of the operation if the sandbox must block this audit event.

    Return None if the operation is allowed because it stays within the process.
    """
    if event in _NETWORK_EVENTS:
        return f"use the network address {arguments[_NETWORK_EVENTS[event]]!r}"
    if event in _PROGRAM_EVENTS:
        return f"run the program {arguments[0]!r}"
    if event == "socket.__new__":  # asyncio needs a pair of Unix sockets
        return None if arguments[1] in (socket.AF_UNIX, -1) else "open a network socket"
    if event == "sqlite3.connect":
        is_in_memory = str(arguments[0]) in ("", ":memory:")
        return None if is_in_memory else f"open the SQLite database {str(arguments[0])!r}"
    return "fork a process"


class _SeccompArchitecture(NamedTuple):
    """The id of a processor architecture in seccomp, and the numbers of its system calls."""

    audit_id: int
    socket: int
    blocked: tuple[int, ...]
    """The system call numbers of connect, execve, execveat and io_uring_setup."""


_ARCHITECTURES: Final = {
    "x86_64": _SeccompArchitecture(0xC000003E, 41, (42, 59, 322, 425)),
    "aarch64": _SeccompArchitecture(0xC00000B7, 198, (203, 221, 281, 425)),
}

# Classic BPF, and the fields of `struct seccomp_data`; see seccomp(2).
_LOAD, _AND, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x54, 0x15, 0x06
_NUMBER, _AUDIT_ID, _FIRST_ARGUMENT, _SECOND_ARGUMENT = 0, 4, 16, 24
_ALLOW, _SIGSYS, _FAIL = 0x7FFF0000, 0x00030000, 0x00050000 | _BLOCKED_ERRNO
_SOCKET_TYPE_MASK: Final = 0xF
_PR_SET_SECCOMP, _PR_SET_NO_NEW_PRIVS, _SECCOMP_MODE_FILTER = 22, 38, 2


def _build_seccomp_program(architecture: _SeccompArchitecture) -> list[tuple[int, int, int, int]]:
    """Return the BPF instructions of the seccomp filter.

    Under the filter, opening a TCP socket raises SIGSYS, which ends the process with a traceback.
    All other blocked system calls only return an error. They must not end the process, because the
    C library makes them for harmless purposes, such as looking up a user.
    """

    def build_return_if_equal(value: int, action: int) -> list[tuple[int, int, int, int]]:
        return [(_JUMP_IF_EQUAL, 0, 1, value), (_RETURN, 0, 0, action)]

    def build_return_unless_equal(value: int, action: int) -> list[tuple[int, int, int, int]]:
        return [(_JUMP_IF_EQUAL, 1, 0, value), (_RETURN, 0, 0, action)]

    return [
        (_LOAD, 0, 0, _AUDIT_ID),
        *build_return_unless_equal(architecture.audit_id, _FAIL),
        (_LOAD, 0, 0, _NUMBER),
        *(each for number in architecture.blocked for each in build_return_if_equal(number, _FAIL)),
        *build_return_unless_equal(architecture.socket, _ALLOW),
        (_LOAD, 0, 0, _SECOND_ARGUMENT),
        (_AND, 0, 0, _SOCKET_TYPE_MASK),
        *build_return_unless_equal(socket.SOCK_STREAM, _FAIL),
        (_LOAD, 0, 0, _FIRST_ARGUMENT),
        *build_return_if_equal(socket.AF_UNIX, _ALLOW),
        (_RETURN, 0, 0, _SIGSYS),
    ]


def _install_seccomp_filter() -> bool:
    """Install the seccomp filter, and return whether that succeeded on this system."""
    architecture = _ARCHITECTURES.get(platform.machine())
    if sys.platform != "linux" or architecture is None or ctypes.sizeof(ctypes.c_void_p) != 8:  # noqa: PLR2004 - 64 bits
        return False
    program = _build_seccomp_program(architecture)
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in program))
    header = ctypes.create_string_buffer(struct.pack("HP", len(program), ctypes.addressof(code)))
    prctl = ctypes.CDLL(None).prctl
    prctl.argtypes = [ctypes.c_int, *[ctypes.c_ulong] * 4]
    return (
        prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
        and prctl(_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, ctypes.addressof(header), 0, 0) == 0
    )
