"""The losses at which a capture stops, and what accepting one means."""

from __future__ import annotations

from collections.abc import Mapping

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.pipelines.jobs.runtime.consent import Consent, Incident, event_of
from raftlog.pipelines.jobs.runtime.work import PossibleLoss

from .state import Position, State, TableState


class Loss(PossibleLoss):
    """Changes are missing in topics, or would be repeated. A new snapshot repairs the topics."""

    def __init__(
        self, problem: str, tables: Mapping[str, TableState] | None = None, *, facts: object = None
    ) -> None:
        """`tables` are the affected ones. None means that the stream itself can't continue.

        `facts` identify the loss, if its text says too little or changes while the capture waits.
        """
        super().__init__(problem)
        self.problem = problem
        self.tables = tables
        self._facts = facts or problem

    def stop(self, consent: Consent) -> PossibleLoss:
        """Return the error for the user, with the advice."""
        which = "all tables" if self.tables is None else ", ".join(self.tables)
        return PossibleLoss(
            f"{self.problem}. With {consent.command_for('accept-loss')}, the capture copies "
            f"{which} again, after an event that truncates what the topics have"
        )

    def doubt(self, state: State) -> Incident:
        """Identify the loss by what accepting it replaces: the first LSN, or the last records."""
        tables = (self.tables or {}).values()
        lasts = {table.topic: state.last_records.get(table.topic, {}) for table in tables}
        capture_id = state.identity and state.identity.capture_id
        return Incident(event_of(capture_id, state.position.first_lsn, lasts, self._facts))

    def accept(self, state: State) -> None:
        """Stop following the affected tables, so that each gets a new snapshot."""
        if self.tables is None:
            state.position = Position()
        else:
            state.tables = {**self.tables, **state.tables}
        for name in list(self.tables or state.tables):
            state.change_table(name, is_followed=False)


class InvalidSlot(Loss):
    """This loss can be accepted only after the user has dropped the slot."""

    def stop(self, consent: Consent) -> PossibleLoss:
        return PossibleLoss(f"{self.problem}and continue with {consent.command_for('accept-loss')}")


class TablesOmitted(PossibleLoss, InvalidArgument):
    """The options leave out tables that are followed. In a plain command, that is likely a slip."""
