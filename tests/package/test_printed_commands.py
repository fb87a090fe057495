"""Every command that is printed for copying is built by `shell_command`.

It quotes the arguments, so that no name can become code in a shell.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from raftlog_cli.main import COMMANDS

ROOT = Path(__file__).parents[2]
VALUE = "\0"
PROGRAMS = (
    rf"raftlog (?:{'|'.join(COMMANDS)}|-|{VALUE})|[\w/-]+\.sh |keytool |kcat -|chown |rm "
    r"-|prometheus --"
)
# A command begins a string or a line, or follows a backtick or a colon. It ends at a backtick, at
# the end of the line, or where a sentence continues.
UNQUOTED = re.compile(
    rf"(?:^ *|`|: |\$ )(?=(?:{PROGRAMS}))(?:(?![`\n]|[;,:.] ).)*{VALUE}", re.MULTILINE
)

NO_COMMANDS = {
    "raftlog/base/version.py": "names the version",
    "cli/command.py": "prints the examples of the help, which are constants",
    "raftlog/ops/chaos/faults.py": "names in its report what it has run",
}


def template(node: ast.AST) -> str:
    """The string that an expression makes, with VALUE for each part that is not a constant."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.JoinedStr(values=parts):
            return "".join(map(template, parts))
        case ast.FormattedValue(value=ast.Call(func=ast.Name(id="shell_command"))):
            return "QUOTED"
        case ast.BinOp(left=left, op=ast.Add(), right=right):
            return template(left) + template(right)
        case ast.BinOp(left=ast.Constant(value=str(text)), op=ast.Mod()):
            return re.sub(r"%[sd]", VALUE, text)
        case ast.Call(func=ast.Attribute(value=ast.Constant(value=str(text)), attr="format")):
            return re.sub(r"\{[^}]*\}", VALUE, text)
        case ast.Call(
            func=ast.Attribute(value=ast.Constant(value=" "), attr="join"),
            args=[ast.List(elts=words) | ast.Tuple(elts=words)],
        ):
            return " ".join(map(template, words))
        case ast.Call(
            func=ast.Attribute(attr="debug" | "info" | "warning" | "error"),
            args=[ast.Constant(value=str(text)), _, *_],
        ):
            return re.sub(r"%[sd]", VALUE, text)
    return VALUE


def unquoted_lines(source: str) -> Iterator[int]:
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.JoinedStr | ast.BinOp | ast.Call) and UNQUOTED.search(
            template(node)
        ):
            yield node.lineno


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ('f"raftlog groups describe {group} --members"', True),
        ('f"no such topic; create it with: raftlog topics create {name}"', True),
        ('"run `raftlog topics create " + name + "`"', True),
        ('"raftlog start -c {}".format(path)', True),
        ('log.error("run `raftlog start -c %s`", path)', True),
        ('" ".join(["raftlog", "start", "-c", path])', True),
        ('f"rm -r {place}/*-stray"', True),
        ('f"{path} is not prepared: run `raftlog quorum init` on {host}"', False),
        ("f\"start it with: {shell_command('raftlog', 'start', '-c', path)}\"", False),
    ],
)
def test_the_scan_finds_values_in_commands(source: str, *, is_found: bool) -> None:
    assert any(unquoted_lines(source)) == is_found


def test_no_value_is_formatted_into_a_command() -> None:
    sources = {
        path.relative_to(ROOT).as_posix(): path.read_text(encoding="utf-8")
        for top in ("cli", "raftlog")
        for path in (ROOT / top).rglob("*.py")
    }
    suspects = {
        name: source
        for name, source in sources.items()
        if name not in NO_COMMANDS and re.search(PROGRAMS.replace(VALUE, "{"), source)
    }
    assert (
        sorted(
            {
                f"{name}:{line}"
                for name, source in suspects.items()
                for line in unquoted_lines(source)
            }
        )
        == []
    )
