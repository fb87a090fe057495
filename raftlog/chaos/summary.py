"""Says in words which nodes a chaos run killed, which took over, and how long writes paused."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from raftlog.text.display import counted

from .faults import named
from .timeline import Kill, Resumption, Timeline
from .watch import TopicView


def describe_round(timeline: Timeline) -> Iterator[str]:
    """Return the lines about a run that had one round."""
    (resumption,) = timeline.resumptions
    for kill in timeline.kills:
        yield from _describe_kill(kill, _last_view_without(kill, timeline))
    yield _describe_pause(resumption)


def _last_view_without(kill: Kill, timeline: Timeline) -> TopicView:
    """Return the last view before the killed nodes were started. They may then lead again."""
    end_s = kill.outage.end_s
    for sample in reversed(timeline.samples):
        if end_s is None or sample.at_s < end_s:
            return sample.view
    return TopicView()


def _describe_kill(kill: Kill, after: TopicView) -> Iterator[str]:
    roles = []
    takeovers = []
    if kill.before.controller in kill.node_ids:
        roles.append("the active controller")
        takeovers.append(_describe_takeover(kill, [after.controller], "as active controller"))

    if led := sum(map(kill.before.leads, kill.node_ids)):
        roles.append(f"the leader of {counted(led, 'partition')}")
        # A view has no partitions if no node has answered.
        pairs = zip(kill.before.partitions, after.partitions, strict=False)
        leaders = [new.leader for old, new in pairs if old.leader in kill.node_ids]
        moved = len(_survivors(kill, leaders))
        what = counted(moved, "partition") if moved else "a partition"
        takeovers.append(_describe_takeover(kill, leaders, what))

    yield f"killed {named(kill.node_ids)}: {' and '.join(roles) or 'only a follower'}"
    if takeovers:
        yield "; ".join(takeovers)


def _survivors(kill: Kill, leaders: Sequence[int]) -> list[int]:
    return [node_id for node_id in leaders if node_id >= 0 and node_id not in kill.node_ids]


def _describe_takeover(kill: Kill, leaders: Sequence[int], what: str) -> str:
    if successors := sorted(set(_survivors(kill, leaders))):
        return f"{named(successors)} took over {what}"
    return f"no node was seen to take over {what}"


def _describe_pause(resumption: Resumption) -> str:
    if resumption.took_s is None:
        writes = "writes did not resume"
    elif resumption.is_from_repair:
        writes = f"writes resumed {resumption.took_s:.1f} s after the repair"
    else:
        writes = f"writes paused for at most {resumption.took_s:.1f} s"

    if resumption.in_sync_s is None:
        replicas = "some replicas did not catch up"
    else:
        replicas = f"all replicas were in sync {resumption.in_sync_s:.1f} s after the repair"
    return f"{writes} (limit {resumption.limit_s:g} s); {replicas}"
