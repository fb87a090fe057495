"""Words in a node's error messages by which the tools tell causes apart.

These causes share their error code with others, and Kafka's protocol has no other field for them.
The tools also talk to nodes of other releases, so the words must not change.
"""

from __future__ import annotations

from typing import Final

# INVALID_REPLICATION_FACTOR: there are enough brokers, but they share machines.
TOO_FEW_MACHINES: Final = "machine(s)"
# A broker may get no new replicas.
CORDONED: Final = "cordoned"
# INVALID_CONFIG: the node does not know the name of a broker config.
UNKNOWN_BROKER_CONFIG: Final = "Unknown broker config"
