"""Says why a reader may show fewer records than its user expects.

The causes are a condition that can't match, an open transaction, and a start at an
offset that a partition does not have.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Final

from raftlog.base.ids import TopicPartition
from raftlog.base.system.clocks import monotonic_s
from raftlog.base.text.display import counted
from raftlog.base.text.spelling import Spelling, as_option
from raftlog.clients.connection.errors import InvalidArgument

from .record_reader.field_checks import FieldChecks

# A reader that follows has no end. It reports a cause that has lasted this long.
FIELD_PATIENCE_S: Final = 2.0
TRANSACTION_PATIENCE_S: Final = 10.0


class ReadingNotes:
    """The notes of one reader. Each kind is reported once."""

    def __init__(
        self,
        checks: FieldChecks,
        *,
        spell: Spelling,
        on_field: Callable[[str], None],
        on_transaction: Callable[[str], None],
    ) -> None:
        self._checks = checks
        self._spell = spell
        self._on_field = on_field
        self._on_transaction = on_transaction
        self._field_due_s: float | None = None
        self._has_warned = False
        self._transactions_due_s = 0.0
        self._hidden_before: Mapping[TopicPartition, int] = {}

    def look(self, hidden: Mapping[TopicPartition, int]) -> None:
        """Report the causes that last. A reader that follows calls this regularly.

        `hidden` has the offset from which an open transaction hides the records of a partition.
        """
        now_s = monotonic_s()
        if self._field_due_s is None:
            if self._checks.record_count:
                self._field_due_s = now_s + FIELD_PATIENCE_S
        elif now_s >= self._field_due_s:
            # Later records may show a mistake, at which a group stops committing.
            is_mistake = self._checks.has_mistake()
            self._field_due_s = float("inf") if is_mistake else now_s + FIELD_PATIENCE_S
            if (is_mistake or not self._has_warned) and (problem := self._field_problem()):
                self._has_warned = True
                self._on_field(problem)

        if now_s >= self._transactions_due_s:
            lasting = dict(hidden.items() & self._hidden_before.items())
            self._hidden_before = dict(hidden)
            self._transactions_due_s = float("inf") if lasting else now_s + TRANSACTION_PATIENCE_S
            self._note_transactions(lasting)

    def finish(self, hidden: Mapping[TopicPartition, int]) -> None:
        """Report the causes at the end. Raises InvalidArgument for a mistake in a condition."""
        self._note_transactions(hidden)
        if problem := self._field_problem():
            if self._checks.has_mistake():
                raise InvalidArgument(problem)
            self._on_field(problem)

    def _field_problem(self) -> str | None:
        finding = self._checks.finding()
        return finding and f"{self._spell('where')}: {finding.text}"

    def _note_transactions(self, hidden: Mapping[TopicPartition, int]) -> None:
        if not hidden:
            return
        option = (
            "--isolation read-uncommitted" if self._spell is as_option else "read_committed=False"
        )
        self._on_transaction(f"{transaction_note(hidden)}, and {option} reads past it")


def transaction_note(hidden: Mapping[TopicPartition, int]) -> str:
    """Return the note of any reader that ends at these offsets, before an open transaction."""
    key = min(hidden)
    return (
        f"an open transaction hides the records of {key} from offset {hidden[key]} on"
        f"{_and_others(len(hidden) - 1)}; `raftlog transactions list` shows it"
    )


def start_notes(
    offset: int, starts: Mapping[TopicPartition, int], *, follows: bool
) -> Iterator[str]:
    """Yield a note if a reader that was asked for `offset` begins elsewhere, at `starts`."""
    if later := [key for key in sorted(starts) if starts[key] > offset]:
        yield (
            f"offset {offset} was deleted in {later[0]}"
            f"{_and_others(len(later) - 1)}; beginning at the start, offset {starts[later[0]]}"
        )
    # Without following, the reader gets no record from before the offset.
    if follows and (earlier := [key for key in sorted(starts) if starts[key] < offset]):
        yield (
            f"offset {offset} is beyond the end in {earlier[0]}{_and_others(len(earlier) - 1)}; "
            f"beginning at the end, offset {starts[earlier[0]]}"
        )


def _and_others(count: int) -> str:
    return f", and in {counted(count, 'more partition')}" if count else ""
