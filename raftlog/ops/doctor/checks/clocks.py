"""PURE checks of the nodes' clocks, against each other and against the clock of this machine."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from raftlog.base.protocol.clocks import TOLERANCE_MS, ClockReport
from raftlog.base.text.display import duration_text

from ..facts import Clock, Facts
from ..findings import Finding, Fix, Level, listed

SYNCHRONIZE: Final = "timedatectl set-ntp true"
ORDINARY_STOP_MS: Final = 4 * 24 * 3_600_000  # A long weekend.
UNCONFIRMED_DELAY_MS_MAX: Final = 3_600_000


def check_clocks(facts: Facts) -> Iterator[Finding]:
    """Report clocks that differ from the other nodes' or this machine's, and delayed deletion."""
    reports = facts.clock_reports or {}
    is_confirmed = any(report.is_confirmed for report in reports.values())
    if outvoted := _outvoted(reports):
        yield _outvoted_finding(outvoted) if is_confirmed else _dispute_finding(outvoted)
    yield from _delays(reports)
    # A broker may have been seen twice: by its report, and by the records of its groups.
    clocks = {clock.node: clock for clock in facts.clocks or ()}.values()
    if differing := [clock for clock in clocks if abs(clock.ahead_ms) > TOLERANCE_MS]:
        meaning = "Timestamps, retention and the expiry of logins and offsets go by the clocks."
        if is_confirmed:
            meaning += (
                " Most machines of the cluster agree on its time, so check this machine first."
            )
        yield Finding(
            Level.WARNING,
            f"clocks differ from the one of this machine: {_differences(differing)}",
            meaning,
            (Fix(SYNCHRONIZE, "on the machine whose clock is wrong"),),
            tuple(clock.node for clock in differing),
        )


def _delays(reports: Mapping[int, ClockReport]) -> Iterator[Finding]:
    """Report delays of deletion by age, except for those of an ordinary morning."""
    delayed = {
        node: report
        for node, report in sorted(reports.items())
        if report.delay_ms > ORDINARY_STOP_MS
        or (report.lacks_majority and report.delay_ms > UNCONFIRMED_DELAY_MS_MAX)
    }
    if not delayed:
        return
    delay = duration_text(max(report.delay_ms for report in delayed.values()) / 1000)
    if any(report.lacks_majority for report in delayed.values()):
        meaning = (
            "No majority of the machines has confirmed the time. So all data expires that much "
            "later, until a majority votes or the broker has run for up to a day."
        )
    else:
        meaning = (
            "In case the clock is wrong, older data ages by that time only after the broker has "
            "run for an hour. New data ages normally."
        )
    yield Finding(
        Level.WARNING,
        f"deletion by age on {listed(list(delayed), 'broker')} ignores {delay} "
        "of stops, sleep or jumps of the clock",
        f"{meaning} If the clock is right, nothing needs to be done.",
        (Fix(SYNCHRONIZE, "if the clock is wrong"),),
        tuple(f"broker {node}" for node in delayed),
    )


def _outvoted(reports: Mapping[int, ClockReport]) -> list[Clock]:
    """Return the clocks that differ from the cluster's time. A node's own report is preferred."""
    ahead_ms = {
        node: difference_ms
        for broker, report in reports.items()
        for node, difference_ms in report.ahead_ms.items()
        if node == broker or node not in reports
    }
    return [Clock(f"node {node}", ahead_ms[node]) for node in sorted(ahead_ms)]


def _outvoted_finding(clocks: Sequence[Clock]) -> Finding:
    nodes = tuple(clock.node for clock in clocks)
    return Finding(
        Level.WARNING,
        f"clocks differ from those of the other machines: {_differences(clocks)}",
        "The nodes use the majority's time, so nothing expires early. Certificates, OAuth tokens "
        "and clients on that machine still go by its own clock.",
        (Fix(SYNCHRONIZE, f"on the machine of {listed(nodes)}"),),
        nodes,
    )


def _dispute_finding(clocks: Sequence[Clock]) -> Finding:
    return Finding(
        Level.WARNING,
        (
            "the clocks of the machines differ, and no majority tells which is right: "
            f"{_differences(clocks)}"
        ),
        "The nodes delete by the earlier clock, and write timestamps by the later one.",
        (Fix(SYNCHRONIZE, "on each machine"),),
        tuple(clock.node for clock in clocks),
    )


def _differences(clocks: Sequence[Clock]) -> str:
    texts = []
    for clock in clocks:
        direction = "ahead" if clock.ahead_ms > 0 else "behind"
        texts.append(f"{clock.node} is {duration_text(abs(clock.ahead_ms) / 1000)} {direction}")
    return listed(texts)
