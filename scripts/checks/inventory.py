"""Which test functions exist, and which of them stay outside continuous integration."""

from __future__ import annotations

import ast
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

OUTSIDE_CI: Final = Path("tests/outside_ci.txt")
SHORT: Final = Path("tests/short.txt")
DURATIONS: Final = Path("tests/durations.txt")


def listed_tests(path: Path) -> list[str]:
    """Return the folders, files and tests that a list such as OUTSIDE_CI names."""
    lines = [line.strip() for line in path.read_text(encoding="utf-8").splitlines()]
    return [line for line in lines if line.startswith("tests/")]


def is_among(test: str, entries: Sequence[str]) -> bool:
    """True if an entry is this test, or its function, class, file or folder."""
    return any(
        test == entry or test.startswith((f"{entry}/", f"{entry}::", f"{entry}["))
        for entry in entries
    )


def functions(root: Path) -> list[str]:
    """Return the node ids of all test functions.

    They are read from the source, so that a mistake in pytest's selection can't hide one.
    """
    return [
        function
        for path in sorted(root.glob("tests/**/test_*.py"))
        for function in _functions_in(
            ast.parse(path.read_bytes()), path.relative_to(root).as_posix()
        )
    ]


def _functions_in(parent: ast.Module | ast.ClassDef, parent_id: str) -> Iterator[str]:
    for node in parent.body:
        match node:
            case ast.ClassDef(name=name) if name.startswith("Test"):
                yield from _functions_in(node, f"{parent_id}::{name}")
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                if name.startswith("test_"):
                    yield f"{parent_id}::{name}"
