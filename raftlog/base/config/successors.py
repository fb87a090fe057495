"""Translates the topic configs of older Kafka releases into those that are valid today.

Source: KIP-937, KIP-1030, KIP-1161.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

TIME_DIFFERENCE: Final = "message.timestamp.difference.max.ms"
TIME_LIMITS: Final = ("message.timestamp.before.max.ms", "message.timestamp.after.max.ms")
NO_TIME_LIMIT: Final = str(2**63 - 1)
RETENTION_LIMITS: Final = ("retention.ms", "retention.bytes")
SEGMENT_BYTES_MIN: Final = 1024  # That of log.segment.bytes. Kafka before 4.0 takes 14.


def with_successors(configs: Mapping[str, str]) -> dict[str, str]:
    """Return configs under which a topic accepts and keeps the same records as under these."""
    found = dict(configs)
    if (difference := found.pop(TIME_DIFFERENCE, None)) is not None:
        # Kafka 3.6 to 3.9 has all three. A successor counts there only if it sets a limit.
        for name in TIME_LIMITS:
            if found.get(name, NO_TIME_LIMIT) == NO_TIME_LIMIT:
                found[name] = difference
    if "cleanup.policy" in found:
        policies = (each.strip() for each in found["cleanup.policy"].split(","))
        found["cleanup.policy"] = ",".join(dict.fromkeys(policies))
    for name in found.keys() & RETENTION_LIMITS:
        found[name] = str(max(int(found[name]), -1))  # For Kafka, any negative value is no limit.
    if "segment.bytes" in found:
        found["segment.bytes"] = str(max(int(found["segment.bytes"]), SEGMENT_BYTES_MIN))
    return found
