"""`Admin`'s methods for the archive of a raftlog cluster.

The brokers do the work. This module sends them orders and polls their reports. A restore point is a
recorded state of the whole cluster, to which it can be restored.

`free_archive` keeps the topics and records that the cluster deletes after its preview: each order
carries the preview's id. Its steps are:

1. Get a preview from each broker, and show it to the caller.
2. Record a new restore point. If the store is too full for that, first delete what the newest
   restore point does not need, and try again.
3. Delete what the preview has listed.
4. Archive again, so that there is a restore point from after the deletions.
5. Delete the old restore points again, because they may lack records after these deletions.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from raftlog.base.protocol import archive_questions
from raftlog.base.protocol.archive_questions import ArchiveAnswer
from raftlog.base.protocol.archive_report import FULL, REFUSED, ArchiveReport
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.progress import OnProgress, Progress

from .checked_calls import seconds_of
from .connected import Connected
from .queries.archive import archive_reports, ask, ask_owner, order

PAUSE_S: Final = 0.25
REPEAT_S: Final = 5.0  # An order is repeated, because a partition may have got another leader.
ROOM_WAIT_S: Final = 75.0  # The brokers report a full store until their next attempt has worked.
WAIT_S_DEFAULT: Final = 300.0
WAIT_S_MAX: Final = 7 * 86_400


class ArchiveAdmin(Connected):
    """Works with the archive. Only raftlog's brokers have one."""

    def archive_now(
        self, *, wait_s: float = WAIT_S_DEFAULT, on_progress: OnProgress | None = None
    ) -> None:
        """Archive everything that was committed before this call, and wait until that is done.

        Args:
            wait_s: The longest time to wait. After it, the uploads continue in the background.
            on_progress: Called with a `Progress` during the wait.

        Raises:
            ClientError: The cluster has no archive or may not write to it, the store is full, or
                `wait_s` has passed. The message says what is still waiting.
        """
        wait_s = seconds_of(wait_s, "wait_s", minimum=0, maximum=WAIT_S_MAX)
        self._archive_now(wait_s, on_progress, room_wait_s=0)

    def free_archive(
        self,
        *,
        dry_run: bool = False,
        wait_s: float = WAIT_S_DEFAULT,
        on_progress: OnProgress | None = None,
        on_plan: Callable[[list[str]], object] | None = None,
    ) -> list[str]:
        """Make room in the archive, and return one line for each item that is given up.

        This deletes the old restore points, the deleted topics and the deleted records. None of
        them can be restored afterwards. Before and after the deletion, it does what `archive_now`
        does.

        It also works if the store is full. Then it first deletes what the newest restore point
        does not need, so that there is room for another one.

        Args:
            dry_run: Only return the lines, and delete nothing.
            wait_s: The longest time to wait for each step.
            on_progress: Called with a `Progress` during the wait.
            on_plan: Called with the lines before anything is deleted. It can raise an exception to
                stop. What the cluster deletes after this preview stays in the archive.

        Raises:
            ClientError: The cluster has no archive or may not write to it, a broker reports an
                error, or a step takes longer than `wait_s`.
        """
        wait_s = seconds_of(wait_s, "wait_s", minimum=0, maximum=WAIT_S_MAX)
        previews = {
            node: self._answer(node, archive_questions.FREEABLE, wait_s)
            for node in self._writable_archive()
        }
        # Every broker lists the same restore points, so remove the duplicate lines.
        plan = list(dict.fromkeys(line for preview in previews.values() for line in preview.lines))
        if on_plan is not None:
            on_plan(list(plan))
        if dry_run:
            return plan
        if not plan:
            self._archive_now(wait_s, on_progress, room_wait_s=0)
            return []

        lines: list[str] = []
        is_full = _is_full(self._writable_archive())
        if is_full or not self._has_archived(wait_s, on_progress, given_up=lines):
            lines += self._order_all(previews, archive_questions.FREE_UNNEEDED, wait_s)
            if lines:
                self._has_archived(wait_s, on_progress, given_up=lines)

        lines += self._order_all(previews, archive_questions.FREE, wait_s)
        self._archive_now(wait_s, on_progress, room_wait_s=math.inf)
        # The restore point that was the newest one may lack records now.
        self._order_all(previews, archive_questions.FREE_RESTORE_POINTS, wait_s)
        return lines

    def _has_archived(
        self, wait_s: float, on_progress: OnProgress | None, *, given_up: Sequence[str]
    ) -> bool:
        """Record a restore point before the deletions. Return False if the store is too full.

        The newest restore point may need deleted input records, because it lacks the output that
        was computed from them. Raises ClientError.
        """
        try:
            self._archive_now(wait_s, on_progress, room_wait_s=ROOM_WAIT_S if given_up else 0)
        except ClientError as error:
            if _is_full(self._writable_archive()):
                return False
            done = (
                f"Only this was given up: {'; '.join(given_up)}"
                if given_up
                else "Nothing was given up"
            )
            raise ClientError(f"{error}. {done}") from None
        return True

    def _order_all(
        self, previews: Mapping[int, ArchiveAnswer], what: str, wait_s: float
    ) -> list[str]:
        """Send an order to each broker in turn, and return the lines about what they deleted."""
        lines: list[str] = []
        for node, preview in previews.items():
            order(self._brokers, node, f"{what} {preview.preview_id}")
            lines += self._answer(node, archive_questions.FREED, wait_s).lines
        return lines

    def _answer(self, node: int, question: str, wait_s: float) -> ArchiveAnswer:
        """Return a broker's final answer to a question. Raises ClientError if there is none."""
        answer = ask(self._brokers, node, question, wait_s=wait_s)
        if answer is None:
            raise ClientError(f"broker {node} has no archive")
        if answer.is_pending:
            raise ClientError(f"broker {node} is still at work after {wait_s:g} s")
        if answer.error:
            raise ClientError(f"broker {node}: {answer.error}")
        return answer

    def _archive_now(
        self, wait_s: float, on_progress: OnProgress | None, *, room_wait_s: float
    ) -> None:
        """Order uploads, and poll until the archive has everything from before this call.

        A full store is an error only after `room_wait_s`.
        """
        reports = self._writable_archive()
        start_s = monotonic_s()
        ordered_s = start_s - REPEAT_S
        while True:
            if monotonic_s() - ordered_s >= REPEAT_S:
                ordered_s = monotonic_s()
                for node in reports:
                    order(self._brokers, node, archive_questions.NOW)
            time.sleep(PAUSE_S)

            # Read the clock before the reports. Then unarchived data that is at most this old
            # was written after the start, and need not be waited for.
            elapsed_s = monotonic_s() - start_s
            reports = self._writable_archive()
            fatal_kinds = (REFUSED, FULL) if elapsed_s >= room_wait_s else (REFUSED,)
            _check_problems(reports, fatal_kinds)
            reason = self._without_leader() or _still_waiting(reports, age_ms_max=1000 * elapsed_s)
            reason = reason or self._unconfirmed_store()
            if reason is None:
                return
            if elapsed_s >= wait_s:
                raise ClientError(f"the archive is not complete after {wait_s:g} s: {reason}")
            if on_progress is not None:
                on_progress(Progress(reason, completed=0))

    def _writable_archive(self) -> dict[int, ArchiveReport]:
        """Return the report of each broker. Raises ClientError unless all write to an archive."""
        found = {}
        for node, report in self._brokers.retry(lambda: archive_reports(self._brokers)).items():
            if report is None:
                raise ClientError(f"broker {node} has no archive; see `raftlog docs backup`")
            if report.is_read_only:
                raise ClientError(f"broker {node} only reads the archive: archive.read.only is set")
            found[node] = report
        if not found:
            raise ClientError("no broker is running")
        return found

    def _unconfirmed_store(self) -> str | None:
        """Check the store, and return its problem, or None.

        Brokers with nothing to upload notice a lost store only after a while.
        """
        answer = ask_owner(self._brokers)
        if answer is None:
            return None
        if answer.is_pending:
            return "the store does not answer"
        return answer.error or None

    def _without_leader(self) -> str | None:
        """Return a message about the first partition that has no leader, or None."""
        for topic in self._brokers.retry(self._brokers.metadata).topics:
            for partition in topic.partitions:
                if partition.leader_id < 0:
                    return f"{topic.name}-{partition.partition_index} has no leader"
        return None


def _is_full(reports: Mapping[int, ArchiveReport]) -> bool:
    return any(problem.kind == FULL for report in reports.values() for problem in report.problems)


def _check_problems(reports: Mapping[int, ArchiveReport], fatal_kinds: Sequence[str]) -> None:
    """Raise ClientError for a problem that does not end by itself."""
    for node, report in reports.items():
        for problem in report.problems:
            if problem.kind in fatal_kinds:
                advice = (
                    ". `raftlog cluster archive --free` makes room" if problem.kind == FULL else ""
                )
                raise ClientError(f"broker {node} can't archive: {problem.error}{advice}")


def _still_waiting(reports: Mapping[int, ArchiveReport], *, age_ms_max: float) -> str | None:
    """Return why the archive may lack something that is older than `age_ms_max`, or None."""
    for node, report in reports.items():
        age_ms = max(report.unarchived_ms, report.state_behind_ms, report.moment_behind_ms)
        if report.is_age_known and age_ms <= age_ms_max:
            continue
        if report.problems:
            return f"broker {node}: {report.problems[0].work} failed: {report.problems[0].error}"
        if not report.is_claimed:
            return f"broker {node} has just started, and waits up to 75 s before it uploads"
        if report.slowest is not None and report.slowest.is_held:
            return f"an open transaction holds back the records of {report.slowest.partition}"
        if report.slowest is not None:
            return f"broker {node} is uploading {report.slowest.partition}"
        holders = [each.moment_holder for each in reports.values() if each.moment_holder]
        return holders[0] if holders else "the cluster is recording a restore point"
    return None
