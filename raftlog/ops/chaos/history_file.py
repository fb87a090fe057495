"""Checks a history that was recorded in a file, by a chaos run or by any other program."""

from __future__ import annotations

from pathlib import Path

from raftlog.base.text.compression import lines_in
from raftlog.base.text.decoding import NotText, decode_line
from raftlog.clients.connection.errors import file_errors

from .checking import histories


def check_history(path: Path, *, may_lose_acks_1: bool = True) -> histories.Verdict:
    """Read a file of JSON lines, which may be compressed, and look for anomalies.

    Raises ClientError, RaftlogError.
    """
    with file_errors(path, NotText), path.open("rb") as file:
        operations = histories.parse(
            decode_line(line, f"{path}, line {number}")
            for number, line in enumerate(lines_in(file, str(path)), 1)
        )
    return histories.check(operations, may_lose_acks_1=may_lose_acks_1)
