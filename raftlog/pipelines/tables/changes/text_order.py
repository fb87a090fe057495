"""The text that DuckDB's collation sorts as PostgreSQL does.

Both use the library ICU, but in different versions. PostgreSQL judges the locales and the
characters that are listed here in tests/pipelines/tables/captured/test_text_order.py.
"""

from __future__ import annotations

import re
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from raftlog.clients.records.captured.definitions import ColumnDefinition

COLLATION: Final = "en"
# These languages have Unicode's default order.
LOCALE: Final = r"(und|en|de|fr(?!.CA)|it|nl|pt)([-_][A-Z]{2})?"
# Versions of ICU disagree on curly quotation marks and on Chinese characters. And with a collation,
# DuckDB takes texts as equal that differ only in invisible characters, or in how an accent is
# encoded. No two texts of the characters below are equal in that way.
CHARACTERS: Final = (
    "\t\n\r -~\xa0-\xac\xae-\u013e\u0141-\u024f\u1e00-\u1ef9"  # Latin
    "\u0386\u0388-\u038a\u038c\u038e-\u03a1\u03a3-\u03ce"  # Greek
    "\u0400-\u045f\u0490\u0491"  # Cyrillic
    "\u05d0-\u05ea\u0621-\u063a\u0641-\u064a"  # Hebrew and Arabic
    "\uac00-\ud7a3"  # Korean
    "\u2010\u2012-\u2015\u2022\u2026\u20ac\u2122"  # Dashes and other signs
)
OTHER_CHARACTER: Final = re.compile(f"[^{CHARACTERS}]")
MAY_SORT: Final = re.compile(r"\border\b|min|max|[<>]|between", re.IGNORECASE)


def has_default_order(column: ColumnDefinition, default_collation: str) -> bool:
    """True if ICU sorts the column in Unicode's default order.

    The order of a libc locale, such as `en_US.UTF-8`, depends on the server's operating system.
    """
    is_icu = column.casing == "full"
    # A user may give any name to a collation, but the default one is named by its locale.
    is_default = column.collation == default_collation
    name = rf"{LOCALE}(\.(?i:utf-?8))?" if is_default else f"{LOCALE}-x-icu|unicode"
    return is_icu and column.is_deterministic and bool(re.fullmatch(name, column.collation))


def other_character(texts: pa.ChunkedArray) -> str:
    """Return the first character of these texts that is not listed, or "" if there is none."""
    index = pc.match_substring_regex(texts, OTHER_CHARACTER.pattern).index(True).as_py()
    found = OTHER_CHARACTER.search(texts[index].as_py()) if index >= 0 else None
    return found[0] if found else ""
