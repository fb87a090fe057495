"""Keeps a user's text in a CSV file from becoming a formula, in a way that readers can undo.

A writer puts an apostrophe before each part of a cell that a spreadsheet would run, and a reader
removes it. If such a part has apostrophes before it already, it gets one more. So `=1` is written
as `'=1`, `'=1` as `''=1`, and `'tis` as it is.
"""

from __future__ import annotations

import re
from typing import Final

# In some locales, spreadsheets begin a new cell after a semicolon or a tab, and a new row after a
# line break, even within quotes. So a part of a cell also begins there.
_BREAK: Final = r"[;\t\r\n]"
_BEFORE_SIGN: Final = r'[^\S\t\r\n]*+"*+[^\S\t\r\n]*+'
_SIGNED_NUMBER: Final = rf"[+-]\.?[0-9][0-9.,]*+(?:[eE][+-]?[0-9]++)?(?:{_BREAK}|\Z)"
_FORMULA: Final = rf"{_BEFORE_SIGN}(?!{_SIGNED_NUMBER})[=+@-]"
_GUARDED_PART: Final = rf"'++{_BEFORE_SIGN}[=+@-]"
# These two search a text with a semicolon before it. That is much faster than a pattern with `^`.
_BEFORE_FORMULA: Final = re.compile(rf"{_BREAK}(?={_FORMULA}|{_GUARDED_PART}|(?<=^;)'*+[\t\r])")
_GUARD: Final = re.compile(rf"({_BREAK})(?={_GUARDED_PART}|(?<=^;)'++[\t\r])'")

# Finds all texts that `guarded` changes, and a few others. Arrow can run it on whole columns.
MAY_NEED_GUARD: Final = r"^'*[\t\r]|(^|[;\t\r\n])[^0-9A-Za-z]*[=+@-]"
# For DuckDB's RE2, which has no lookahead: replacing the matches of each pattern with its groups
# does what `unguarded` does.
_SPACES_IN_RE2: Final = r"[\pZ\v\f\x1c-\x1f\x85]*"
GUARDS_IN_RE2: Final = (
    r"^()'('*[\t\r])",
    rf"""(^|[;\t\r\n])'('*{_SPACES_IN_RE2}"*{_SPACES_IN_RE2}[=+@-])""",
)


def guarded(text: str) -> str:
    """Return the text, with an apostrophe before each part that could be run as a formula."""
    return _BEFORE_FORMULA.sub(r"\g<0>'", f";{text}")[1:]


def unguarded(cell: str) -> str:
    """Return the text that `guarded` has turned into this cell."""
    return _GUARD.sub(r"\1", f";{cell}")[1:] if "'" in cell else cell
