"""The types of groups: the class of a group's state, and that of the decisions about it.

What they must offer is in `group.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from raftlog.node.core.coordinators.groups.classic.group import ClassicGroup
from raftlog.node.core.coordinators.groups.classic.rebalance import Rebalance
from raftlog.node.core.coordinators.groups.consumer.decisions import ConsumerDecisions
from raftlog.node.core.coordinators.groups.consumer.group import ConsumerGroup
from raftlog.node.core.coordinators.groups.group import Decisions, Group
from raftlog.node.core.coordinators.groups.share.decisions import ShareDecisions
from raftlog.node.core.coordinators.groups.share.group import ShareGroup
from raftlog.node.core.coordinators.groups.streams.decisions import StreamsDecisions
from raftlog.node.core.coordinators.groups.streams.group import StreamsGroup

GROUP_TYPES: Final[Mapping[type[Group], Callable[[Any, Any], Decisions]]] = {
    ClassicGroup: Rebalance,
    ConsumerGroup: ConsumerDecisions,
    ShareGroup: ShareDecisions,
    StreamsGroup: StreamsDecisions,
}
