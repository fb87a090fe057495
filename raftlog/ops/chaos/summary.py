"""Says in words what failed in a chaos run, which nodes took over, and what was lost."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from raftlog.base.text.display import counted

from .checking.histories import Anomaly, Verdict
from .faults import named
from .outcome import Outcome
from .program.instances import LAST_LINES
from .timeline import PROGRAM_LANE, REQUESTS_LANE, Fault, Resumption, Timeline, disk_lane, sample_at
from .watch import TopicView

WHY_ACKS_1_LOSES: Final = (
    "with acks=1, a leader of Kafka or with early.acks.enable acknowledges a record "
    "before its followers have it, so a failover can lose the record; that does not fail the "
    "check, unless a consumer has read the record"
)
ONLY_THE_CLUSTER: Final = "only the cluster was tested, with the run's own clients"
LOSS_IS_EXPECTED: Final = "the scenario expects this loss, and the anomalies that follow from it"


class Account(NamedTuple):
    """One fault in words."""

    failed: str
    takeover: str


def describe_round(timeline: Timeline, resumption: Resumption) -> Iterator[str]:
    """Return the lines about one round."""
    for fault in resumption.faults:
        yield from describe_fault(timeline, fault)
    yield describe_pause(resumption)


def describe_fault(timeline: Timeline, fault: Fault) -> Account:
    outage = fault.outage
    if outage.lane in (PROGRAM_LANE, REQUESTS_LANE):
        return Account(fault.text, "the fault was not one of a node")
    before = sample_at(timeline.states, outage.start_s).view
    # After the repair, the former leaders may lead again.
    end_s = math.inf if outage.end_s is None else outage.end_s
    after = sample_at(timeline.states, end_s).view

    failed = fault.text
    if fault.silenced:
        failed += f": {_roles(fault.silenced, before)}"
    elif any(outage.lane == disk_lane(node_id) for node_id in fault.struck):
        failed += f"; that node was {_roles(fault.struck, before)}"
    takeovers = [
        *_controller_takeover(fault, before, after),
        *_leader_takeover(fault, before, after),
    ]
    return Account(failed, "; ".join(takeovers) or _without_takeover(before, after))


def _roles(node_ids: Sequence[int], view: TopicView) -> str:
    roles = []
    if view.controller in node_ids:
        roles.append("the active controller")
    if led := sum(map(view.leads, node_ids)):
        roles.append(f"the leader of {counted(led, 'partition')}")
    return " and ".join(roles) or "only a follower"


def _is_successor(fault: Fault, *, old: int, new: int) -> bool:
    return new >= 0 and new != old and new not in fault.silenced


def _controller_takeover(fault: Fault, before: TopicView, after: TopicView) -> Iterator[str]:
    # Without a term, the controller of a view is only the broker that forwards requests.
    is_known = after.quorum_epoch >= 0
    if is_known and _is_successor(fault, old=before.controller, new=after.controller):
        yield f"node {after.controller} took over as active controller"
    elif before.controller in fault.silenced:
        yield "no node was seen to take over as active controller"


def _leader_takeover(fault: Fault, before: TopicView, after: TopicView) -> Iterator[str]:
    # A view has no partitions if no node has answered.
    moves = [
        (old.leader, new.leader)
        for old, new in zip(before.partitions, after.partitions, strict=False)
        if _is_successor(fault, old=old.leader, new=new.leader)
        and (old.leader in fault.silenced or (not fault.silenced and old.leader >= 0))
    ]
    if moves:
        successors = named(sorted({new for _, new in moves}))
        origin = "" if fault.silenced else f" from {named(sorted({old for old, _ in moves}))}"
        yield f"{successors} took over {counted(len(moves), 'partition')}{origin}"
    elif any(map(before.leads, fault.silenced)):
        yield "no node was seen to take over a partition"


def _without_takeover(before: TopicView, after: TopicView) -> str:
    left = {
        node_id
        for old, new in zip(before.partitions, after.partitions, strict=False)
        for node_id in set(old.isr) - set(new.isr)
    }
    return "no node took over" + (f"; {named(sorted(left))} fell out of sync" if left else "")


def describe_pause(resumption: Resumption) -> str:
    if resumption.is_of_pace:
        took_s = resumption.took_s
        until = "until its repair" if took_s is None else f"for {took_s:.0f} s"
        writes = f"the slow node set the pace of the writes {until}"
    elif resumption.took_s is None:
        writes = "writes did not resume"
    elif not resumption.is_from_repair:
        writes = f"writes paused for at most {resumption.took_s:.1f} s"
    else:
        writes = f"writes resumed {resumption.took_s:.1f} s after the repair"
    writes += f" (limit {resumption.limit_s:g} s)"
    if resumption.is_of_pace:
        writes += f", and they paused for at most {resumption.paused_s:.1f} s"
    if resumption.is_from_repair and resumption.took_s is not None and resumption.paused_s:
        writes += f", and had paused for {resumption.paused_s:.1f} s"

    if resumption.in_sync_s is None:
        replicas = "some replicas did not catch up"
    else:
        replicas = f"all replicas were in sync {resumption.in_sync_s:.1f} s after the repair"
    return f"{writes}; {replicas}"


def describe_latency(latency_s: float) -> str:
    return f"{latency_s:.1f} s" if latency_s >= 1 else f"{latency_s * 1000:.0f} ms"


def describe_expected(resumption: Resumption) -> str:
    """Say which expectations of a round were met. The string is empty if it had none."""
    clauses = []
    for is_met, label in ((True, "seen as expected"), (False, "expected, but missing")):
        names = dict.fromkeys(name for name, met in resumption.expected if met == is_met)
        if names:
            clauses.append(f"{label}: {', '.join(names)}")
    return "; ".join(clauses)


def describe_losses(verdict: Verdict) -> str:
    safe = verdict.acks_all
    risky = verdict.acks_1
    text = (
        f"lost: {safe.lost:,} of {safe.acknowledged:,} with acks=all, "
        f"{risky.lost:,} of {risky.acknowledged:,} with acks=1"
    )
    lost_writes = sum(anomaly.kind == "lost_write" for anomaly in verdict.anomalies)
    forbidden = safe.lost if verdict.may_lose_acks_1 else safe.lost + risky.lost
    if lost_writes > forbidden:
        which = "those with acks=all" if verdict.may_lose_acks_1 else "these"
        others = counted(lost_writes - forbidden, "other record")
        text += f"; lost_write counts {which}, and {others} that a consumer had read"
    return text


def describe_kinds(anomalies: Iterable[Anomaly]) -> str:
    kinds = Counter(anomaly.kind for anomaly in anomalies)
    return ", ".join(f"{count:,} x {kind}" for kind, count in kinds.items())


def describe_failure(outcome: Outcome) -> str:
    """Say why a run has failed: first the kinds of its anomalies, and last its time limits."""
    reasons = []
    if outcome.program is not None and outcome.program.failure is not None:
        reasons.append(outcome.program.failure)
    if outcome.unexpected_anomalies:
        reasons.append(describe_kinds(outcome.unexpected_anomalies))
    if others := [each for each in outcome.problems if each not in outcome.missed_limits]:
        more = f" (and {counted(len(others) - 1, 'more problem')})" if others[1:] else ""
        reasons.append(others[0].partition(LAST_LINES)[0] + more)
    if outcome.missed_limits:
        records = "" if reasons else "the records passed the check, but "
        reasons.append(f"{records}a time limit was missed{_describe_load(outcome)}")
    return "; ".join(reasons)


def _describe_load(outcome: Outcome) -> str:
    load = outcome.load
    if load is None or not load.is_overload:
        return ""
    return f" on an overloaded machine (load {load.average:.0f} on {counted(load.cores, 'core')})"
