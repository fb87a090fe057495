"""Runs a command in the process of the test.

A new process would take a quarter of a second of CPU time.
"""

from __future__ import annotations

import contextlib
import sys
import tempfile
from unittest import mock

from raftlog_cli.main import run


def run_here(*arguments: str, stdin: str = "", status: int = 0) -> tuple[str, str]:
    """Run a command, and check its exit status.

    Return its standard output and error, without what librdkafka logs.
    """
    found, output, errors = outcome_of(*arguments, stdin=stdin)
    assert found == status, (output, errors)
    assert "Traceback" not in errors
    return output, errors


def outcome_of(*arguments: str, stdin: str = "") -> tuple[int, str, str]:
    """Run a command, and return its exit status, standard output and standard error."""
    with contextlib.ExitStack() as stack:
        given, out, err = (
            stack.enter_context(tempfile.TemporaryFile("w+", encoding="utf-8")) for _ in range(3)
        )
        given.write(stdin)
        given.seek(0)
        with mock.patch.multiple(sys, stdin=given, stdout=out, stderr=err):
            found = run(list(arguments))
        out.seek(0)
        err.seek(0)
        return found, out.read(), err.read()
