"""Asks a capture for new snapshots: `raftlog jobs snapshot`. This needs no psycopg."""

from __future__ import annotations

import secrets
import time
from collections.abc import Sequence

from raftlog.base.codes import Code
from raftlog.base.protocol.batches import Compression, Record
from raftlog.clients.admin.queries.records import PartitionClient
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import InvalidArgument, NotFound

from .options import matches, qualified
from .state import request_partition
from .topics import read_state


def request_snapshots(brokers: Brokers, name: str, patterns: Sequence[str]) -> list[str]:
    """Store a request for each table that matches, and return these tables. Raises ClientError.

    A request can't add a table. Otherwise a client with WRITE on the topic could read any table.
    """
    state = read_state(brokers, name)
    if state.identity is None:
        raise NotFound(Code.UNKNOWN_TOPIC_OR_PARTITION, f"there is no capture {name}")
    followed = [each for each, table in state.tables.items() if table.is_followed]
    chosen: dict[str, None] = {}
    for pattern in map(qualified, patterns):
        found = [each for each in followed if matches(each, pattern)]
        if not found:
            raise InvalidArgument(
                f"the capture {name} does not follow {pattern}; "
                "to add a table, start the capture with its name"
            )
        chosen |= dict.fromkeys(found)
    now_ms = int(time.time() * 1000)
    request_id = secrets.token_hex(8).encode()
    records = [
        Record(place, now_ms, each.encode(), request_id) for place, each in enumerate(chosen)
    ]
    PartitionClient(brokers, request_partition(name)).write(records, Compression.NONE)
    return list(chosen)
