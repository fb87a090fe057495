"""Send each advertised API its largest ordinary request, and measure how long it holds the node.

One node stores 10,000 partitions in 2,000 topics, 2,000 groups and 50,000 producers, and checks
each request against its ACLs. A second run has a tenth of that, and shows how the cost grows. All
times are CPU time of the node.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from dataclasses import asdict, replace
from operator import attrgetter
from typing import Final

from benchmarks import sweep_cluster, sweep_groups, sweep_topics
from benchmarks.holds import LOGGED_MS_MIN
from benchmarks.sweep_node import Cost, Size, SweptNode, swept_node
from raftlog.base.protocol.apis import api_name
from raftlog.base.system import descriptors
from raftlog.clients.connection.errors import ClientError

HOLD_MS_MAX: Final = 25
GROWTH_MAX: Final = 12  # Of the cost, at ten times the size.
# A smaller cost says nothing about growth: the node's timers take as much.
NOISE_MS: Final = 2

# In this order: each step uses what the earlier ones have stored.
STEPS: Final = (
    sweep_topics.create_topics,
    sweep_topics.grant_rights,
    sweep_topics.write_records,
    sweep_topics.read_records,
    sweep_topics.describe_topics,
    sweep_topics.change_configs,
    sweep_topics.move_partitions,
    sweep_groups.commit_offsets,
    sweep_groups.classic_group,
    sweep_groups.consumer_group,
    sweep_groups.share_group,
    sweep_groups.share_states,
    sweep_groups.streams_group,
    sweep_groups.transactions,
    sweep_groups.delete_groups,
    sweep_topics.delete_topics,
    sweep_topics.revoke_rights,
    sweep_cluster.other_broker,
    sweep_cluster.users,
    sweep_cluster.requests_of_fixed_size,
)


def sweep(node: SweptNode) -> None:
    """Run all steps. Raises ClientError if one is refused, or if an advertised API has none."""
    for step in STEPS:
        step(node)
    missing = node.advertised() - {cost.api for cost in node.costs}
    if missing:
        raise ClientError(f"the sweep has no request for {', '.join(map(api_name, missing))}")


def _costs(size: Size, run_count: int) -> list[Cost]:
    """Return the longest hold and the lowest cost of each request in all runs.

    The node's timers, such as those of its checkpoints, add to a different request in each run.
    """
    runs = []
    for _ in range(run_count):
        with swept_node(size) as node:
            sweep(node)
        runs.append(node.costs)
    return [
        replace(max(costs, key=attrgetter("hold_ms")), total_ms=min(c.total_ms for c in costs))
        for costs in zip(*runs, strict=True)
    ]


def _print_table(full: Sequence[Cost], tenth: Sequence[Cost]) -> None:
    print(f"{'request':<62} {'hold':>8} {'cost':>10} {'at a tenth':>11} {'growth':>7}")
    missed_count = 0
    for cost, small in zip(full, tenth, strict=True):
        growth = cost.total_ms / max(small.total_ms, NOISE_MS)
        misses = []
        if cost.hold_ms > HOLD_MS_MAX:
            misses.append(f"held by {cost.held_by}")
        if growth > GROWTH_MAX:
            misses.append("grows too fast")
        missed_count += bool(misses)
        request = f"{api_name(cost.api)}: {cost.what}" if cost.what else api_name(cost.api)
        hold = f"{cost.hold_ms:.0f}" if cost.hold_ms > LOGGED_MS_MIN else f"≤ {LOGGED_MS_MIN}"
        print(
            f"{request:<62} {hold:>5} ms {cost.total_ms:>7.0f} ms {small.total_ms:>8.0f} ms "
            f"{growth:>7.1f}  {'; '.join(misses)}".rstrip()
        )
    print(
        f"{missed_count} of {len(full)} requests hold the loop for more than {HOLD_MS_MAX} ms, "
        f"or cost more than {GROWTH_MAX} times as much as at a tenth of the size"
    )


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench sweep", description=__doc__)
    parser.add_argument("--scale", type=float, default=1, help="of all sizes (default 1)")
    parser.add_argument("--runs", type=int, default=2, help="at each size (default 2)")
    parser.add_argument("--json", action="store_true", help="print the costs as JSON")
    options = parser.parse_args()
    descriptors.raise_limit()
    size = Size().scaled(options.scale)
    try:
        tenth = _costs(size.scaled(0.1), options.runs)
        full = _costs(size, options.runs)
    except ClientError as error:
        print(f"bench: sweep: {error}", file=sys.stderr)
        return 1
    if options.json:
        print(json.dumps({"full": list(map(asdict, full)), "tenth": list(map(asdict, tenth))}))
    else:
        _print_table(full, tenth)
    return 0


if __name__ == "__main__":
    sys.exit(main())
