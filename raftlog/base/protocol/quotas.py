"""The names in client quotas. Source: KIP-546, KIP-599, KIP-612."""

from __future__ import annotations

import enum
from typing import Final

USER: Final = "user"
CLIENT_ID: Final = "client-id"
IP: Final = "ip"


class QuotaKey(enum.StrEnum):
    """What is limited."""

    PRODUCE = "producer_byte_rate"  # Bytes per second.
    FETCH = "consumer_byte_rate"
    REQUEST = "request_percentage"  # A percentage of the event loop's time.
    MUTATION = "controller_mutation_rate"  # Partitions that are created or deleted per second.
    CONNECTION = "connection_creation_rate"  # New connections per second from an address.


OF_CLIENTS: Final = (QuotaKey.PRODUCE, QuotaKey.FETCH, QuotaKey.REQUEST, QuotaKey.MUTATION)
WHOLE_NUMBERS: Final = (QuotaKey.PRODUCE, QuotaKey.FETCH, QuotaKey.CONNECTION)
