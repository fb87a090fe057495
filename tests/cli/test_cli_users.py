"""Passwords that are read from a pipe."""

from __future__ import annotations

import io
import sys
from pathlib import Path

import pytest
from raftlog_cli.commands.security.users import read_password

from raftlog.base.text.jaas import parse_jaas
from raftlog.base.text.properties import parse_properties
from raftlog.clients.connection.errors import ClientError
from raftlog.ops.local.security.client_files import FileLogin, client_file_text


def test_client_properties_are_the_same_for_java(tmp_path: Path) -> None:
    """Java reads them as Latin-1."""
    path = tmp_path / "own.properties"
    login = FileLogin("x²😀", '"ﬁ\\', "SCRAM-SHA-512")
    path.write_text(client_file_text(path, {}, login), encoding="utf-8")
    options = parse_jaas(parse_properties(path.read_text("latin-1"))["sasl.jaas.config"])
    assert path.read_bytes().isascii()
    assert options == {"username": "x²😀", "password": '"ﬁ\\'}


def given(content: bytes, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(content), encoding="ascii"))
    return read_password("anna")


def test_passwords_from_a_pipe_are_utf_8(monkeypatch: pytest.MonkeyPatch) -> None:
    for content in ("x²😀 ﬁ\n", "x²😀 ﬁ\r\n", "\ufeffx²😀 ﬁ"):
        assert given(content.encode(), monkeypatch) == "x²😀 ﬁ"
    with pytest.raises(ClientError, match="is not in UTF-8"):
        given("grün\n".encode("latin-1"), monkeypatch)
    with pytest.raises(ClientError, match="is empty"):
        given(b"\n", monkeypatch)
