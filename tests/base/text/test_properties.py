"""Property files: as Java reads them, and as Python and kcat read .conf files."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from raftlog.base.text.jaas import jaas_problem, parse_jaas, quoted
from raftlog.base.text.properties import (
    edit_properties,
    format_properties,
    parse_conf,
    parse_properties,
    read_properties,
)


def test_the_syntax_of_java() -> None:
    text = r"""
# a comment \
! another
 node.id = 1
listeners: PLAINTEXT\://h\:2,\
           CONTROLLER://h:1
broker.rack\=x a\tb
log.dirs=a\\b\u0041
empty=
word
  with blanks
twice==x
node.id=2
smile=\uD83D\uDE00
"""
    expected = {
        "node.id": "2",
        "listeners": "PLAINTEXT://h:2,CONTROLLER://h:1",
        "broker.rack=x": "a\tb",
        "log.dirs": "a\\bA",
        "empty": "",
        "word": "",
        "with": "blanks",
        "twice": "=x",
        "smile": "😀",
    }
    assert parse_properties(text) == expected
    for line_end in ("\r\n", "\r"):
        assert parse_properties(text.replace("\n", line_end)) == expected


@pytest.mark.parametrize(
    ("text", "pairs"),
    [
        ("a=1\\", {"a": "1"}),  # The file ends in a line that would go on.
        ("a=1,\\\n  2,\\\n\t3", {"a": "1,2,3"}),
        ("a=1\\\n#2", {"a": "1#2"}),
        ("a=1\\\n\nb=2", {"a": "1", "b": "2"}),
        ("a=1\\\\\nb=2", {"a": "1\\", "b": "2"}),
        ("a=1\u2028\x85\x0b2", {"a": "1\u2028\x85\x0b2"}),  # Only \n and \r end a line.
        ("a = b c \n", {"a": "b c"}),
        ("=1", {"": "1"}),
        ("\\", {}),
        ("", {}),
    ],
)
def test_line_ends_and_blanks(text: str, pairs: dict[str, str]) -> None:
    assert parse_properties(text) == pairs


def test_a_wrong_escape_is_refused_with_its_line() -> None:
    with pytest.raises(
        ValueError, match=r"line 2: \\u needs four hexadecimal digits; write \\\\ for a backslash"
    ):
        parse_properties("a=1\ndir=C:\\users")
    with pytest.raises(ValueError, match=r"line 1: .* half of a character"):
        parse_properties("a=\\ud800")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "latin-1"])
def test_encodings(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "client.properties"
    path.write_bytes("bootstrap.servers=h:1\r\n# Büro\r\nclient.id=Käse\r\n".encode(encoding))
    assert read_properties(path) == {"bootstrap.servers": "h:1", "client.id": "Käse"}


def test_a_comment_in_latin_1_does_not_change_values_in_utf_8(tmp_path: Path) -> None:
    path = tmp_path / "server.properties"
    for mark in (b"", b"\xef\xbb\xbf"):
        path.write_bytes(mark + b"# B\xfcro\nbroker.rack=" + "Büro".encode())
        assert read_properties(path) == {"broker.rack": "Büro"}


def test_a_conf_file_has_no_escapes(tmp_path: Path) -> None:
    path = tmp_path / "client.conf"
    path.write_text("# comment\n\n sasl.password = a\\b:c=d\\\nsasl.username=x")
    assert read_properties(path) == {"sasl.password": "a\\b:c=d\\", "sasl.username": "x"}
    path.write_text("sasl.jaas.config=M required \\\n password=x;")
    assert read_properties(path) == {"sasl.jaas.config": "M required password=x;"}
    path.write_text("a=1\nsecret\n")
    with pytest.raises(ValueError, match=r"client\.conf, line 2: .* name=value") as caught:
        read_properties(path)
    assert "secret" not in str(caught.value)
    assert parse_conf("a\\=b=c") == {"a": "b=c"}


def test_what_is_written_is_read_again() -> None:
    rng = random.Random(3)
    for _ in range(500):
        value = "".join(rng.choices("ab \\=:#!\t\n\r\fuü😀\"'", k=rng.randrange(12))).strip()
        assert parse_properties(format_properties({"name": value, "last": "1"})) == {
            "name": value,
            "last": "1",
        }, repr(value)
        text = "Module required password=" + quoted(value) + ";"
        assert parse_jaas(text) == {"password": value}


def test_jaas_values() -> None:
    assert parse_jaas("M required a='b \"c' d=\"it's\" e=f'g;") == {
        "a": 'b "c',
        "d": "it's",
        "e": "f'g",
    }
    assert parse_jaas(r'M required a="\101\n\"\\";') == {"a": 'A\n"\\'}
    assert jaas_problem("M required a=b;") is None
    assert jaas_problem("M required a=b") == "The semicolon at the end is missing"
    for text in ("", " ", "M a=b;", 'M required a="b;'):
        assert str(jaas_problem(text)).startswith("Expected: LoginModule required"), text


@pytest.mark.parametrize(
    ("text", "changes", "edited"),
    [
        ("# why\nb : 1\n\na=2\n! end", {"a": "3", "b": "1"}, "# why\nb : 1\n\na=3\n! end"),
        ("a=1\r\nb=2", {"c": "3", "a": "x\\y"}, "a=x\\\\y\r\nb=2\r\nc=3\r\n"),
        ("a=1\nb=1,\\\n  2\na=2\n", {"a": "3", "b": "4"}, "a=1\nb=4\na=3\n"),
        ("a=1\n#a=5\nb=2\na=2\n", {"a": None, "c": None}, "#a=5\nb=2\n"),
        ("a=1\\", {"b": "2"}, "a=1\\\n\nb=2\n"),
        ("", {"a": ""}, "a=\n"),
    ],
)
def test_an_edit_changes_only_its_own_lines(
    text: str, changes: dict[str, str | None], edited: str
) -> None:
    assert edit_properties(text, changes) == edited
    assert parse_properties(edited) == {
        name: value
        for name, value in (parse_properties(text) | changes).items()
        if value is not None
    }
