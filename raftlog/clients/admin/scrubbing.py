"""Starts a scrub on each broker, and polls their reports until all have ended."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from raftlog.base.backoff import Backoff
from raftlog.base.protocol.repair_requests import ScrubAction
from raftlog.base.protocol.scrub_report import ScrubReport
from raftlog.base.text.display import size_text
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotAuthorized, Unreachable
from raftlog.clients.connection.progress import OnProgress, Progress

from .arguments import choose
from .damage_results import REPAIRING, BrokerScrub, Damage, Scrub, of_open_damage, of_repair
from .queries.cluster import registered_brokers
from .queries.log_dirs import directories_of
from .queries.partitions import grouped, no_such_topic
from .queries.scrubs import IS_DOWN, required_report, running_brokers, send_scrub

POLL_MS_MIN: Final = 20
POLL_MS_MAX: Final = 500
WAS_RESTARTED: Final = "it was restarted during the scrub"


@dataclass(kw_only=True)
class _Running:
    """The scrub of one broker."""

    node_id: int
    topic: str | None
    number: int  # The number that the broker has given to this scrub.
    before: ScrubReport  # The broker's report from before the scrub.
    size_bytes: int
    offline_paths: Sequence[str]
    checked_bytes: int = 0

    def poll(self, brokers: Brokers) -> BrokerScrub | None:
        """Return the result, or None while the scrub is running."""
        try:
            report = required_report(brokers, self.node_id)
        except ClientError as error:
            return self._failed(f"it stopped answering during the scrub: {error}")
        progress = report.progress
        if progress.process_id != self.before.progress.process_id:
            return self._failed(WAS_RESTARTED)
        if progress.finished_number >= self.number:
            self.checked_bytes = self.size_bytes
            return self._result(report)
        # The broker may still be running an earlier scrub, whose progress does not count.
        is_next = progress.finished_number == self.number - 1
        if is_next and progress.is_running:
            self.checked_bytes = min(progress.checked_bytes, self.size_bytes)
        return None

    def _failed(self, error: str) -> BrokerScrub:
        return BrokerScrub(broker=self.node_id, checked_bytes=self.checked_bytes, error=error)

    def _result(self, report: ScrubReport) -> BrokerScrub:
        damage: list[Damage] = []
        unlisted_count = report.damage_count - len(report.damage)
        counts_before = {disk.path: disk.repair_count for disk in self.before.disks}
        for disk in report.disks:
            new_count = disk.repair_count - counts_before.get(disk.path, 0)
            listed = disk.repairs[-new_count:] if new_count > 0 else ()
            damage += [of_repair(self.node_id, repair) for repair in listed]
            unlisted_count += new_count - len(listed)
        damage += [of_open_damage(self.node_id, found) for found in report.damage]
        for path, reason in report.unrepaired_files.items():
            damage.append(Damage(broker=self.node_id, state=REPAIRING, reason=reason, path=path))
        return BrokerScrub(
            broker=self.node_id,
            checked_bytes=self.checked_bytes,
            damage=tuple(found for found in damage if self.topic in (None, found.topic)),
            unlisted_count=unlisted_count,
            error=self._why_incomplete(report),
        )

    def _why_incomplete(self, report: ScrubReport) -> str | None:
        online = {disk.path for disk in report.disks}
        failed_since = [disk.path for disk in self.before.disks if disk.path not in online]
        if offline := [*self.offline_paths, *failed_since]:
            return f"a log directory is offline: {', '.join(offline)}"
        if report.damage_count > len(report.damage):
            return f"it has {report.damage_count:,} damaged ranges, and can't list all"
        return None


def scrub(brokers: Brokers, topic: str | None, progress: OnProgress | None) -> Scrub:
    """See `Admin.scrub`."""
    results: dict[int, BrokerScrub] = {}
    running: list[_Running] = []
    node_ids = _brokers_with(brokers, topic)
    live = running_brokers(brokers)
    for node_id in node_ids:
        try:
            if node_id not in live:
                raise Unreachable(IS_DOWN)
            running.append(_start(brokers, node_id, topic))
        except NotAuthorized:
            raise
        except ClientError as error:
            results[node_id] = BrokerScrub(broker=node_id, error=str(error))
    results |= _wait(brokers, running, progress)
    return Scrub(tuple(results[node_id] for node_id in node_ids))


def _brokers_with(brokers: Brokers, topic: str | None) -> list[int]:
    """Return the brokers that have a replica of the topic, or all. Raises NotFound."""
    topics = brokers.retry(brokers.metadata).topics
    chosen = [each for each in topics if topic in (None, each.name)]
    if topic is not None and not chosen:
        raise no_such_topic(topic)
    node_ids = {
        node_id
        for each in chosen
        for partition in each.partitions
        for node_id in partition.replica_nodes
    }
    if topic is None:
        node_ids |= {broker.broker_id for broker in registered_brokers(brokers)}
    return sorted(node_ids)


def _start(brokers: Brokers, node_id: int, topic: str | None) -> _Running:
    before = required_report(brokers, node_id)
    partitions = None if topic is None else grouped(choose(brokers, topic))
    directories = directories_of(brokers, node_id, partitions)
    return _Running(
        node_id=node_id,
        topic=topic,
        number=send_scrub(brokers, node_id, ScrubAction.START, topic=topic or ""),
        before=before,
        size_bytes=sum(directory.size_bytes for directory in directories),
        offline_paths=[directory.directory for directory in directories if directory.error],
    )


def _wait(
    brokers: Brokers, scrubs: Sequence[_Running], progress: OnProgress | None
) -> dict[int, BrokerScrub]:
    results: dict[int, BrokerScrub] = {}
    total_bytes = sum(each.size_bytes for each in scrubs)
    backoff = Backoff(first_ms=POLL_MS_MIN, max_ms=POLL_MS_MAX)
    while len(results) < len(scrubs):
        time.sleep(backoff.next_pause_ms() / 1000)
        for each in scrubs:
            if each.node_id not in results and (result := each.poll(brokers)) is not None:
                results[each.node_id] = result
        if progress is not None:
            checked_bytes = sum(each.checked_bytes for each in scrubs)
            text = f"checked {size_text(checked_bytes)} of {size_text(total_bytes)}"
            progress(Progress(text, checked_bytes, total_bytes))
    return results
