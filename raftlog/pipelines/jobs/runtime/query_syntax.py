"""Parses the queries of a file, so that a reload replaces no working query with a typo.

A short-lived process does that, because DuckDB and Arrow would stay in the memory of the runner.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Mapping
from typing import Final

from raftlog.clients.connection.errors import ClientError

COMMAND: Final = (sys.executable, "-P", "-m", "raftlog.pipelines.jobs.query.parse_only")
PARSE_S_MAX: Final = 30.0


def syntax_errors(queries: Mapping[str, str]) -> dict[str, str]:
    """Return why queries can't be parsed, by the names of their jobs. Raises ClientError."""
    if not queries:
        return {}
    try:
        done = subprocess.run(
            COMMAND, input=json.dumps(queries).encode(), capture_output=True, timeout=PARSE_S_MAX
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ClientError(f"the queries can't be checked: {error}") from None
    if done.returncode:
        last_line = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise ClientError(f"the queries can't be checked: {last_line or 'the parser has crashed'}")
    errors: dict[str, str] = json.loads(done.stdout)
    return errors
