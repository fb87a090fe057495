"""Few partitions for the internal topics, for nodes that run as processes.

By default each has 50. Creating, flushing and moving them costs more than most tests do.
"""

from __future__ import annotations

from typing import Final

from raftlog.base.config.variables import variable_of

FEW_PARTITIONS: Final = {
    "offsets.topic.num.partitions": "3",
    "share.coordinator.state.topic.num.partitions": "3",
    "transaction.state.log.num.partitions": "3",
}
FEW_PARTITIONS_VARIABLES: Final = {
    variable_of(name): value for name, value in FEW_PARTITIONS.items()
}
