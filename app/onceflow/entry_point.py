"""The ``onceflow`` program.

Until `main` runs, Ctrl-C prints a traceback. So neither this module nor the package's ``__init__``
imports anything that takes time.
"""

from __future__ import annotations

_INTERRUPTED_EXIT_CODE = 130


def main() -> None:
    """Import and run the command line. Typer handles Ctrl-C only while it runs a command."""
    try:
        from onceflow import cli  # noqa: PLC0415 - Ctrl-C may interrupt it

        cli.main()
    except KeyboardInterrupt:
        raise SystemExit(_INTERRUPTED_EXIT_CODE) from None
