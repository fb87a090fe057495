"""The interface of `Cluster` that the other modules of the test kit use.

They can't import `Cluster` itself, because it imports them.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Protocol

from raftlog.base.ids import NodeId
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.server.node import Node


class RunningCluster(Protocol):
    """See `Cluster`."""

    @property
    def bootstrap_servers(self) -> str: ...

    node_ids: list[NodeId]

    @property
    def running_nodes(self) -> list[Node]: ...

    def newest_image(self) -> MetadataImage: ...

    def node_at(self, port: int) -> NodeId | None: ...

    def run[Result](self, function: Callable[[], Result]) -> Result: ...

    def call[Result](self, work: Coroutine[Any, Any, Result]) -> Result: ...

    def on_reset(self, undo: Callable[[], object]) -> None: ...
