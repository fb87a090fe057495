"""Nodes that log each hold of their event loop from 5 ms on.

A node's own measurement misses up to 10 ms, and its metrics have only buckets.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Final

from clusters.local_cluster import LocalCluster, Node

# A measurement begins at a tick, so it misses up to this much. Many kernels have no finer timer.
TICK_MS: Final = 4
LOGGED_MS_MIN: Final = 5
TARGET: Final = "< 20 ms"
# The kernel sends no tick to a process that computes only between its own ticks. A LoopWatch takes
# three missing ticks for one long call of C code, although the loop may have turned hundreds of
# times. So a timer, which can't run during a hold, tells it that the loop turns.
_PROGRAM: Final = f"""
import runpy, time
try:
    from raftlog.node.server.metrics import loop_watch
except ImportError:  # `--commit` may name one from before this folder.
    from raftlog.server.metrics import loop_watch

class Watch(loop_watch.LoopWatch):
    def __enter__(self):
        self._turned()
        return super().__enter__()

    def _turned(self):
        self._ticked_s = time.thread_time()
        self._loop.call_later(loop_watch.TICK_S, self._turned)

loop_watch.LoopWatch = Watch
loop_watch.TICK_S = {TICK_MS / 1000}
loop_watch.WARNING_S = {LOGGED_MS_MIN / 1000}
runpy.run_module("raftlog_cli", run_name="__main__")
"""
_HELD: Final = re.compile(rb"the event loop was held for (\d+) ms(?:, mostly by (.*?)\. Clients)?")


class WatchedCluster(LocalCluster):
    """A LocalCluster of such nodes."""

    def command(self, node: Node) -> list[str]:
        return [sys.executable, "-P", "-c", _PROGRAM, "start", "-c", str(node.config)]


class Holds:
    """The holds that the nodes of a WatchedCluster log from now on. They are CPU time."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._starts: dict[Path, int] = {
            node.log: node.log.stat().st_size if node.log.exists() else 0
            for node in cluster.nodes.values()
        }

    def longest(self) -> tuple[float, str]:
        """Return the longest hold of any node in ms, and the function that took most of it.

        If all holds were shorter than LOGGED_MS_MIN, return that value.
        """
        texts = [log.read_bytes()[start:] for log, start in self._starts.items() if log.exists()]
        return max(
            ((float(ms), where.decode()) for text in texts for ms, where in _HELD.findall(text)),
            default=(LOGGED_MS_MIN, ""),
        )

    def longest_ms(self) -> float:
        return self.longest()[0]
