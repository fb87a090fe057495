"""Statements in messages that the user should paste. Each stands on its own line.

Such a line is indented and ends with a semicolon. So it is still recognized after its message has
become a part of another one, or was stored in a report.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Final

INDENT: Final = "    "
TO_PASTE: Final = re.compile(rf"{INDENT}\S.*;")


def to_paste(*statements: str) -> str:
    """Return the end of a sentence such as "…: run". The statements lack their semicolons."""
    return "".join(f"\n{INDENT}{each};" for each in statements) + "\n"


def is_to_paste(line: str) -> bool:
    return TO_PASTE.fullmatch(line) is not None


def joined(messages: Iterable[str]) -> str:
    """Join messages with semicolons. One that follows a statement begins a new line instead."""
    return "; ".join(messages).replace(";\n; ", ";\n")


def lines_of(message: str) -> Iterator[str]:
    """Yield each statement as a line, and the text before and after it as one line each."""
    lines = message.replace("\r\n", "\n").split("\n")
    is_after_statement = False
    for is_statement, group in groupby(lines, is_to_paste):
        if is_statement:
            yield from group
        else:
            text = " ".join(filter(None, map(str.strip, group)))
            # A message that includes another one may continue with its own punctuation.
            if is_after_statement:
                text = text.lstrip('.,;" ')
            if text:
                yield text
        is_after_statement = is_statement


def tidied(message: str) -> str:
    """Return a message for printing. One without a statement stays as it is."""
    has_statement = any(map(is_to_paste, message.split("\n")))
    return "\n".join(lines_of(message)) if has_statement else message
