"""An error is one line that keeps its paths and commands, also for a damaged file."""

from __future__ import annotations

from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

import pytest
from raftlog_cli.main import run
from raftlog_cli.terminal.output import print_error, print_text

from raftlog.clients.connection.errors import ClientError
from raftlog.ops.local.up.last_start import FILE, read_last_start

NESTED = b'{"x":' + b"[" * 100_000


def test_spaces_in_a_command_stay(capsys: pytest.CaptureFixture[str]) -> None:
    print_error("failed:\r\n\n   run: raftlog disk accept '/my  disk\u00a0a'\n")
    assert (
        capsys.readouterr().err == "raftlog: failed: run: raftlog disk accept '/my  disk\u00a0a'\n"
    )


def test_a_deeply_nested_record_of_the_last_start_is_damaged(tmp_path: Path) -> None:
    (tmp_path / FILE).write_bytes(NESTED)
    with pytest.raises(ClientError, match="is damaged"):
        read_last_start(tmp_path)


@pytest.mark.parametrize("content", [NESTED, b"[]"], ids=["nested", "list"])
def test_dump_calls_such_a_file_damaged(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], content: bytes
) -> None:
    (tmp_path / "aside.json").write_bytes(content)
    assert run(["log", "dump", str(tmp_path / "aside.json")]) == 1
    assert "damaged at byte 0" in capsys.readouterr().err


def test_an_error_follows_the_output_in_a_log_of_both(tmp_path: Path) -> None:
    log = tmp_path / "log"
    with (
        log.open("a", encoding="utf-8") as output,
        log.open("a", encoding="utf-8", buffering=1) as errors,
        redirect_stdout(output),
        redirect_stderr(errors),
    ):
        print_text("the changes")
        print_error("confirm them")
    assert log.read_text(encoding="utf-8") == "the changes\nraftlog: confirm them\n"
