"""Runs of a simulated quorum: with all faults, behind a slow link, and with a replaced leader.

A run that fails raises `InvariantViolated` with the seed that repeats it.
"""

from __future__ import annotations

import logging
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from itertools import combinations
from typing import Any, Final

from checker import InvariantViolated
from faults import LARGE_BYTES, Conditions, draw_conditions, slow_link
from world import ELECTION_MS, Node, World

from raftlog.base.errors import ApiError
from raftlog.node.quorum.disk.journal import Journal
from raftlog.node.quorum.engine.guards import Guards

FAULTS_S: Final = 4.0
HEALING_S_MAX: Final = 5.0
CATCH_UP_S_MAX: Final = 20.0  # A large entry takes a second on the slow link.
DELETION_S_MAX: Final = 15.0  # It takes up to two snapshots.
# Runs with snapshots after so little check that they lead to deletion.
DELETION_BYTES_MAX: Final = 1500
SLOW_SINCE_S: Final = 2.0  # When voter 1 is back behind its slow link.
SLOW_UNTIL_S: Final = 6.0


class History(World):
    """One simulated run. Call `run`; raises InvariantViolated."""

    def __init__(
        self,
        seed: int,
        *,
        guards: Guards | None = None,
        voters: int | None = None,
        conditions: Conditions | None = None,
    ) -> None:
        rng = random.Random(seed)
        super().__init__(rng, conditions or draw_conditions(rng, voters), guards)
        self._values = 0

    def run(self) -> History:
        self._begin()
        self.run_until(FAULTS_S)
        self._heal()
        if self.conditions.sizes.snapshot_bytes <= DELETION_BYTES_MAX:
            self._expect_deletion()
        return self

    def run_slow_link(self) -> History:
        """Let voter 1 return behind a slow link, without entries that the others have deleted.

        The others must keep their leader, and voter 1 must get the snapshot and all entries after
        it.
        """
        self._return_behind_slow_link()
        self.checker.last_epoch = max(self.checker.leaders)
        self.run_until(SLOW_UNTIL_S)
        newest = max(self.checker.acknowledged.values())
        self.is_healing = True  # No more proposals.
        self.run_until(self.now_s + CATCH_UP_S_MAX, lambda: self.nodes[1].high_watermark >= newest)
        if self.nodes[1].high_watermark < newest:
            raise InvariantViolated(
                f"voter 1 is at offset {self.nodes[1].high_watermark} of {newest} "
                "behind a slow link"
            )
        return self

    def run_replaced_leader(self) -> History:
        """Cut the leader off from the others while it sends a snapshot to voter 1.

        Afterwards all must delete their logs as before.
        """
        self._return_behind_slow_link()
        self.run_until(
            SLOW_UNTIL_S,
            lambda: any(
                node.voter is not None and node.voter._transfers.in_use
                for node in self.nodes.values()
            ),
        )
        leader = self.checker.leaders[max(self.checker.leaders)]
        cut = {
            pair
            for peer in self.nodes
            if peer not in (1, leader)
            for pair in ((leader, peer), (peer, leader))
        }
        self.network.blocked |= cut
        self.run_until(self.now_s + 3 * ELECTION_MS / 1000)
        self.network.blocked -= cut
        self.run_until(self.now_s + 1)
        self._expect_deletion()
        return self

    def _return_behind_slow_link(self) -> None:
        self._begin()
        self.run_until(0.5)
        self.crash(self.nodes[1])
        self.run_until(SLOW_SINCE_S)

    def _begin(self) -> None:
        for node in self.nodes.values():
            self.start(node)
        for a, b in combinations(self.nodes, 2):
            self.later(self.rng.uniform(0, 0.05), lambda a=a, b=b: self.network.connect(a, b))
        self.every(
            self.conditions.proposals_per_s,
            lambda: None if self.is_healing else self._propose(self.any_node()),
        )
        self.faults.begin()
        self.every(3, self.checker.logs_match)

    def _heal(self) -> None:
        self.is_healing = True
        self.network.blocked.clear()
        for node in self.nodes.values():
            node.is_full = False
            if node.voter is None:
                self.start(node)
            if self.conditions.slow_bytes_per_s is not None:
                self.network.lose(1, node.node_id)  # What is still on its way would arrive late.
        acknowledged = len(self.checker.acknowledged)

        def propose_again() -> None:
            for node in self.nodes.values():
                self._propose(node)
            self.later(0.1, propose_again)

        propose_again()

        def converged() -> bool:
            if len(self.checker.acknowledged) == acknowledged:
                return False
            newest = max(self.checker.acknowledged.values())
            return all(
                node.voter is not None and not node.is_returning and node.high_watermark >= newest
                for node in self.nodes.values()
            )

        self.run_until(self.now_s + HEALING_S_MAX, converged)
        if not converged():
            raise InvariantViolated(
                f"no progress in {HEALING_S_MAX} s after all faults were healed"
            )
        self.checker.logs_match()
        for node in self.nodes.values():
            assert node.replica is not None
            counts = Counter(node.replica.values)
            wrong = [value for value in self.checker.acknowledged if counts[value] != 1]
            if wrong:
                raise InvariantViolated(
                    f"node {node.node_id} lacks or repeats {len(wrong)} acknowledged records"
                )

    def _expect_deletion(self) -> None:
        """Check that all voters delete the old part of their logs after their next snapshots."""
        newest = max(self.checker.acknowledged.values())
        journals = [node.voter.journal for node in self.nodes.values() if node.voter is not None]
        self.run_until(
            self.now_s + DELETION_S_MAX,
            lambda: all(journal.start_offset >= newest for journal in journals),
        )
        starts = [journal.start_offset for journal in journals]
        if min(starts) < newest:
            raise InvariantViolated(
                f"the logs begin at {starts}, although all before offset {newest} is in snapshots"
            )

    def _propose(self, node: Node) -> None:
        if node.voter is None or node.replica is None or not node.replica.leadership.active:
            return
        epoch = node.replica.leadership.epoch
        for _ in range(self.rng.choice((1, 1, 3))):
            self._values += 1
            value = b"%06d:%d:" % (self._values, epoch) + b"x" * self.rng.choice((0, 20, 150))
            if self.conditions.large_entry and self.rng.random() < self.conditions.large_entry:
                value += b"x" * LARGE_BYTES
            voter = node.voter
            journal = node.voter.journal

            def answer(
                result: int | ApiError, value: bytes = value, journal: Journal = journal
            ) -> None:
                if not isinstance(result, ApiError):
                    voters = journal.voters
                    changed_at = journal.bounds(max(voters.index, journal.first_index))[1]
                    self.checker.acknowledge(
                        value,
                        result,
                        (voters.in_force,)
                        if result > changed_at
                        else (voters.in_force, voters.before),
                    )

            try:
                voter.propose([value], epoch=epoch, answer=answer)
            except ApiError:
                return
        self.turn_soon(node)


def named[Run: "History"](run: Callable[..., Run]) -> Callable[..., Run]:
    """Let a run say its seed if it fails. Each exception of the tested code is a failure."""

    def run_seed(seed: int, **given: Any) -> Run:
        loggers = [
            logging.getLogger(name)
            for name in ("raftlog.node.quorum", "raftlog.node.storage", "pysyncobj")
        ]
        levels = [logger.level for logger in loggers]
        for logger in loggers:
            # Truncations and damaged log ends are normal here.
            logger.setLevel(logging.CRITICAL + 1)
        try:
            return run(seed, **given)
        except InvariantViolated as error:
            raise InvariantViolated(f"seed {seed}: {error}") from error
        except Exception as error:
            raise InvariantViolated(f"seed {seed}: {type(error).__name__}: {error}") from error
        finally:
            for logger, level in zip(loggers, levels, strict=True):
                logger.setLevel(level)

    return run_seed


run_history = named(lambda seed, **given: History(seed, **given).run())
run_slow_link = named(
    lambda seed, **given: History(
        seed, conditions=slow_link(random.Random(seed)), **given
    ).run_slow_link()
)


@named
def run_replaced_leader(seed: int, **given: Any) -> History:
    conditions = replace(
        slow_link(random.Random(seed)),
        voters=5,
        proposals_per_s=100,
        slow_bytes_per_s=20_000,
        large_entry=0.0,
    )
    return History(seed, conditions=conditions, **given).run_replaced_leader()
