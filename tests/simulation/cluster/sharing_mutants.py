"""Planted bugs in share partitions: on their leaders, and in what they store."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any
from unittest import mock

from raftlog.node.broker.sharing.leader import SharePartitionLeader
from raftlog.node.core.sharing import records_in_flight
from raftlog.node.core.sharing.records_in_flight import (
    Acknowledgement,
    Backoff,
    Delivery,
    RecordsInFlight,
    RecordState,
)
from tests.simulation.cluster.planting import around
from tests.simulation.cluster.planting import mutant as planted
from tests.simulation.cluster.reclaim_runs import run_reclaiming

mutant = partial(planted, needs_sharing=True)


@mutant("acknowledgements are answered before they are stored")
def acknowledgements_not_stored() -> Any:
    async def wrong(right: Any, self: SharePartitionLeader, ranges: Any) -> None:
        self.later = asyncio.ensure_future(asyncio.sleep(1))  # type: ignore[attr-defined]
        self.later.add_done_callback(lambda _: asyncio.ensure_future(right(self, ranges)))  # type: ignore[attr-defined]

    return around(SharePartitionLeader, "_write_once", wrong)


@mutant("locks end earlier than members are told")
def locks_end_early() -> Any:
    def wrong(
        right: Any, self: RecordsInFlight, batches: Any, member: str, rules: Any, **more: Any
    ) -> Any:
        return right(
            self,
            batches,
            member,
            records_in_flight.Rules(lock_ms=300, deliveries_max=10, locks_max=2000),
            **more,
        )

    return around(RecordsInFlight, "acquire", wrong)


@mutant("locked records are delivered to others")
def locked_records_are_available() -> Any:
    return mock.patch.object(
        Delivery,
        "is_available",
        property(lambda self: self.state in (RecordState.AVAILABLE, RecordState.ACQUIRED)),
    )


@mutant("a new leader forgets which records are finished")
def finished_records_forgotten_by_a_new_leader() -> Any:
    return around(
        RecordsInFlight, "__init__", lambda right, self, start, stored=(): right(self, start)
    )


@mutant("a new leader begins after the last record that was delivered")
def delivered_records_skipped_by_a_new_leader() -> Any:
    return around(
        RecordsInFlight,
        "snapshot",
        lambda right, self, ranges: right(self, ranges)._replace(start=self.end, batches=()),
    )


@mutant("released records count as finished")
def released_records_are_finished() -> Any:
    return _decided_as(Acknowledgement.RELEASE, Acknowledgement.ACCEPT)


@mutant("rejected records are delivered again")
def rejected_records_come_again() -> Any:
    return _decided_as(Acknowledgement.REJECT, Acknowledgement.RELEASE)


def _decided_as(said: Acknowledgement, meant: Acknowledgement) -> Any:
    def wrong(right: Any, kind: Acknowledgement, *args: Any) -> Any:
        return right(meant if kind is said else kind, *args)

    return around(records_in_flight, "_decided", wrong)


@mutant("locks do not end")
def locks_do_not_end() -> Any:
    return mock.patch.object(SharePartitionLeader, "_expire", lambda self: None)


@mutant("renewed locks end as before")
def renewals_ignored() -> Any:
    return around(records_in_flight, "_renewed", lambda _, deadline_ms, delivery: delivery)


@mutant("when a member leaves, the others lose their records as well")
def records_of_all_members_released() -> Any:
    def wrong(
        right: Any, self: RecordsInFlight, rules: Any, *, now_ms: int, member: str | None = None
    ) -> Any:
        return right(self, rules, now_ms=now_ms if member is None else 2**62)

    return around(RecordsInFlight, "release", wrong)


@mutant("released records are overlooked")
def released_records_overlooked() -> Any:
    return mock.patch.object(RecordsInFlight, "next_offset", lambda self, *_: self.end)


@mutant("a back-off does not grow with the deliveries")
def backoffs_do_not_grow() -> Any:
    return around(Backoff, "wait_ms", lambda right, self, _, chance: right(self, 1, chance))


@mutant("a back-off does not end")
def backoffs_do_not_end() -> Any:
    return mock.patch.object(
        RecordsInFlight, "end_backoffs", lambda self, now_ms: self._backoffs.clear()
    )


@planted("a new leader gives running jobs to the first worker that asks", own_run=run_reclaiming)
def running_jobs_not_reserved() -> Any:
    return mock.patch.object(RecordsInFlight, "reserve", lambda self, until_ms: None)
