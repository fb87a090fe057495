"""The losses at which a capture stops, and what accepting one means."""

from __future__ import annotations

from collections.abc import Mapping

from raftlog.jobs.runtime.work import PossibleLoss

from .state import Position, State, TableState


class Loss(PossibleLoss):
    """Changes are missing in topics, or would be repeated. A new snapshot repairs the topics."""

    def __init__(self, problem: str, tables: Mapping[str, TableState] | None = None) -> None:
        """`tables` are the affected ones. None means that the stream itself can't continue."""
        which = "all tables" if tables is None else ", ".join(tables)
        super().__init__(
            f"{problem}. With --accept-loss, the capture copies {which} again, "
            "after an event that truncates what the topics have"
        )
        self.problem = problem
        self.tables = tables

    def accept(self, state: State) -> None:
        """Stop following the affected tables, so that each gets a new snapshot."""
        if self.tables is None:
            state.position = Position()
        else:
            state.tables = {**self.tables, **state.tables}
        for name in list(self.tables or state.tables):
            state.change_table(name, is_followed=False)
