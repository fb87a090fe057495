"""Reads the times that users type into the pages."""

from __future__ import annotations

from datetime import UTC

from raftlog.base.text.times import parse_time
from raftlog.clients.connection.errors import as_invalid_argument


def parse_typed_time(text: str, field: str) -> int:
    """Return a time in milliseconds. Raises InvalidArgument, which names the field.

    The pages show UTC, so a time without a zone is UTC, whatever the zone of the server is.
    """
    with as_invalid_argument(field):
        return parse_time(text, zone=UTC)
