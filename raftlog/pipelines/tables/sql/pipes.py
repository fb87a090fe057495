"""Copies the CSV that a query reads from a pipe.

DuckDB reads a CSV file more than once, and would take the emptied pipe as a file without rows.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from contextlib import ExitStack
from pathlib import Path

from raftlog.clients.connection.errors import file_errors

from . import text as sql_text


def is_pipe(path: str) -> bool:
    """True for a file that can be read only once."""
    return os.path.exists(path) and not os.path.isfile(path) and not os.path.isdir(path)


def with_copied_pipes(text: str, stack: ExitStack) -> str:
    """Return the query with the paths of copies, which `stack` deletes. Raises ClientError."""
    tokens = sql_text.tokens_of(text)
    copies: dict[str, Path] = {}
    edits = []
    for place, token in enumerate(tokens):
        call = "".join(each.text.lower() for each in tokens[max(place - 2, 0) : place])
        is_csv = call in ("read_csv(", "read_csv_auto(") or token.name.lower().endswith(".csv")
        if not (token.is_string and is_csv and is_pipe(token.name)):
            continue
        if token.name not in copies:
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="raftlog-sql-"))
            copy = copies[token.name] = Path(folder, os.path.basename(token.name))
            with file_errors(token.name), open(token.name, "rb") as pipe, copy.open("wb") as file:
                shutil.copyfileobj(pipe, file)
        path = sql_text.quoted_string(str(copies[token.name]))
        edits.append(sql_text.Edit(token.start, token.end, path))
    return sql_text.edited(text, edits)
