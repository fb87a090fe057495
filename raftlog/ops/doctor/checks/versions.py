"""PURE notes on the versions that the brokers run.

Different versions are a note and not a warning. They are normal during a rolling upgrade, and a
script that waits for the exit status 0 before it upgrades the next node would never finish.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from ..facts import Facts
from ..findings import listed, verb

KAFKA: Final = "Apache Kafka"


def all_run(facts: Facts, release: str) -> bool:
    """True unless `version_notes` names another release."""
    reports = (facts.health or {}).values() if facts.is_raftlog else ()
    return all(report.release == release for report in reports)


def is_upgrading(facts: Facts) -> bool:
    """True if all brokers that answer are raftlog, but not of the same release."""
    releases = {report.release for report in (facts.health or {}).values()}
    return len(releases) > 1 and all(releases)


def version_notes(facts: Facts) -> Iterator[str]:
    """Say what the brokers that answer run, if at least one of them is raftlog."""
    if not facts.is_raftlog or not facts.broker_settings or facts.health is None:
        return
    brokers_by_release: dict[str, list[int]] = defaultdict(list)
    for node in sorted(facts.broker_settings):
        report = facts.health.get(node)
        if report is None:  # The broker has stopped since it sent its settings.
            continue
        brokers_by_release[report.release or KAFKA].append(node)

    if len(brokers_by_release) > 1:
        yield "the brokers run different versions:"
    for release, nodes in brokers_by_release.items():
        # All ids are named, because an operator needs to know which brokers are left to upgrade.
        ids = ", ".join(map(str, nodes))
        yield verb(len(nodes), f"broker {ids} runs {release}", f"brokers {ids} run {release}")

    voters = () if facts.quorum is None else facts.quorum.voters
    unasked = [voter.node_id for voter in voters if voter.node_id not in (facts.brokers or {})]
    if unasked:
        yield f"for the version of {listed(unasked, 'controller')}, see the first line of the log"
