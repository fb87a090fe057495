"""Run each kind of heavy client against a fresh node with 100 partitions and a memory limit.

"peak" is the node's largest resident memory, and "kept" is what it has above idle after the clients
have left. The rows of a follower show three nodes: the leader, a follower in sync, and the one that
catches up. The rows with stuck clients show the throughput of a healthy producer and consumer.
The peak can exceed the limit, because shared libraries count for the cgroup that read them first.
The exit status is 1 if a node of the working tree ends, or one of its clients fails or starves.
"""

from __future__ import annotations

import argparse
import fnmatch
import json
import sys
import tempfile
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final

from clusters.commit_cluster import CommitCluster
from clusters.memory_limit import memory_limit

from benchmarks.measures import MEBIBYTE
from benchmarks.memory_node import PORT_COUNT, Plan, Result
from benchmarks.memory_rows import ROWS
from raftlog.base.system import descriptors
from raftlog.clients.connection.errors import ClientError

LIMIT_MIB: Final = 256
WORKING_TREE: Final = "tree"
_LINE: Final = "{:<24} {:>5} {:<9} {:>12} {:>10} {:>9} {:>8} {:>6} {:>7}  {}"


def _usable_limit_bytes(limit_mib: int) -> int | None:
    """Return the limit if this machine can enforce it, and say which one applies."""
    if not limit_mib:
        print("the nodes run without a memory limit", file=sys.stderr)
        return None
    try:
        with memory_limit(limit_mib * MEBIBYTE):
            print(f"each node has a memory limit of {limit_mib} MiB", file=sys.stderr)
    except OSError as error:
        print(f"the nodes run WITHOUT a memory limit: no cgroup ({error})", file=sys.stderr)
        return None
    return limit_mib * MEBIBYTE


def _joined(values: Sequence[float]) -> str:
    return "/".join(str(round(value)) for value in values) or "-"


def _line(name: str, version: str, result: Result) -> str:
    notes = [result.ended.upper()] if result.ended else []
    if result.errors and not result.ended:
        notes.append(Counter(result.errors).most_common(1)[0][0])
    if result.held_by:
        notes.append(f"held by {result.held_by.partition(',')[0]}")
    figures = map(_joined, (result.peak_mib, result.kept_mib, result.mb_per_s, [result.hold_ms]))
    counts = len(result.errors), result.starved_count
    return _LINE.format(name, ROWS[name].size, version, *figures, *counts, "; ".join(notes))


def _run(names: Sequence[str], plans: Mapping[str, Plan], *, as_json: bool) -> bool:
    """Print each row when it ends. Return True if the working tree has passed all of them."""
    if not as_json:
        titles = "peak MiB", "kept MiB", "MB/s", "hold ms", "errors", "starved"
        print(_LINE.format("row", "size", "version", *titles, "").rstrip())
    has_passed = True
    for name in names:
        for version, plan in plans.items():
            try:
                result = ROWS[name].run(plan, ROWS[name].size)
            except (OSError, ClientError) as error:
                result = Result(errors=[f"the row could not be prepared: {error}"])
            if as_json:
                print(json.dumps({"row": name, "version": version, **asdict(result)}), flush=True)
            else:
                print(_line(name, version, result).rstrip(), flush=True)
            if version == WORKING_TREE and (result.ended or result.errors or result.starved_count):
                has_passed = False
    return has_passed


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="scripts/bench memory", description=__doc__, epilog=f"Rows: {', '.join(ROWS)}."
    )
    add = parser.add_argument
    add("--only", nargs="+", default=["*"], metavar="ROW", help="names, or patterns like '*-x10'")
    add("--commit", help="also run each row on this commit")
    add("--limit-mib", type=int, default=LIMIT_MIB, help=f"0 for none (default {LIMIT_MIB})")
    add("--seconds", type=float, default=3, help="then clients with progress stop (default 3)")
    add("--settle", type=float, default=30, help="most seconds to wait for 'kept' (default 30)")
    add("--port", type=int, help=f"the first of {PORT_COUNT} ports (default: free ones)")
    add("--json", action="store_true", help="print each row as a line of JSON")
    return parser


def main() -> int:
    parser = _parser()
    options = parser.parse_args()
    names = []
    for pattern in options.only:
        names += fnmatch.filter(ROWS, pattern) or parser.error(f"no row is named {pattern}")
    descriptors.raise_limit()
    plan = Plan(
        limit_bytes=_usable_limit_bytes(options.limit_mib),
        seconds=options.seconds,
        settle_s=options.settle,
        first_port=options.port,
    )
    plans = {WORKING_TREE: plan}
    with tempfile.TemporaryDirectory(prefix="raftlog-commit-") as directory:
        if options.commit:
            try:
                CommitCluster.check_out(options.commit, Path(directory, "tree"))
            except ClientError as error:
                print(f"bench: memory: {error}", file=sys.stderr)
                return 1
            plans[options.commit] = replace(plan, tree=CommitCluster.tree)
        return 0 if _run(names, plans, as_json=options.json) else 1


if __name__ == "__main__":
    sys.exit(main())
