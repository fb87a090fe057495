"""Planted bugs in the history of the metadata log."""

from __future__ import annotations

from typing import Any

from raftlog.node.core.metadata.events import Change
from tests.simulation.cluster.planting import around, mutant


@mutant("the history leaves out the changes of ISRs")
def history_without_isrs() -> Any:
    def wrong(right: Any, *args: Any) -> Any:
        return (event for event in right(*args) if event.kind != "isr")

    return around(Change, "events", wrong)
