"""The progress of commands that move partitions."""

from __future__ import annotations

import contextlib
import io

from raftlog_cli.command import CommandSession
from raftlog_cli.moves import showing_progress

from raftlog.clients.connection.progress import Progress


def test_a_request_to_the_user_reaches_a_pipe_while_the_command_waits() -> None:
    pipe = io.BytesIO()
    output = io.TextIOWrapper(pipe, encoding="utf-8", newline="\n")
    with contextlib.redirect_stdout(output), showing_progress(CommandSession("")) as show:
        show(Progress("broker 4 is empty: stop it now"))
        assert pipe.getvalue() == b"broker 4 is empty: stop it now\n"
