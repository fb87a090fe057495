"""The process that parses queries for a reload. runtime/query_syntax.py starts it.

It reads a JSON object of queries, and prints one with the errors of those that can't be parsed.
"""

from __future__ import annotations

import json
import re
import sys
from typing import Final

from raftlog.base.extras import needed_for
from raftlog.clients.connection.errors import ClientError

HYPHENATED_TABLE: Final = re.compile(r"(?i)\b(?:from|join)\s+([\w.]+-[\w.-]+)")


def _error_in(text: str) -> str | None:
    with needed_for("raftlog sql", extra="tables"):
        import duckdb

        from raftlog.pipelines.tables.sql.tables import tables_in

    try:
        with duckdb.connect() as database:
            # The topics are not known here. These names only lead to the advice to quote them.
            tables_in(database, text, HYPHENATED_TABLE.findall(text), is_confined=False)
    except (duckdb.Error, ClientError) as error:
        return str(error).partition("\n")[0]  # The other lines repeat the query.
    return None


if __name__ == "__main__":
    found = {name: _error_in(text) for name, text in json.load(sys.stdin).items()}
    json.dump({name: error for name, error in found.items() if error}, sys.stdout)
