"""Recognises the requests of other nodes by their client id.

Any client can send such an id. So it may only decide who goes first, and never who is allowed.
"""

from __future__ import annotations

import re
from typing import Final

# The client ids of raftlog's nodes and of Apache Kafka's.
_NODE_CLIENT_ID: Final = re.compile(
    r"raftlog-.+-\d+|broker-\d+(-.+)?|raft-(client-)?\d+|\d+|raftlog-volume"
)


def is_node(client_id: str | None) -> bool:
    return client_id is not None and _NODE_CLIENT_ID.fullmatch(client_id) is not None
