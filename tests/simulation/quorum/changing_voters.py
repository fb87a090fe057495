"""Simulates a quorum whose voters change while it works, with the same faults as `histories.py`.

Five nodes run. Some of them are the voters of the settings. First these are written to the log,
then an operator adds and removes voters again and again, through whichever node leads.
"""

from __future__ import annotations

import random
from collections.abc import Set
from dataclasses import replace
from typing import Final

from checker import InvariantViolated
from faults import draw_conditions, slow_link
from histories import HEALING_S_MAX, History, named
from world import ELECTION_MS, Node, member

from raftlog.base.errors import ApiError
from raftlog.base.ids import NO_UUID
from raftlog.node.quorum.engine.guards import Guards
from raftlog.node.quorum.membership.voter_changes import VoterChanges
from raftlog.node.quorum.voter import Voter
from raftlog.node.quorum.voter_set import VoterSet

NODES: Final = 5
ASK_AGAIN_S: Final = 0.005
DWELL_S: Final = 0.2  # Between two steps of the directed run.
CHANGES_PER_S: Final = 6.0
# A leader keeps its term this long, although one of two followers is cut off.
TOGETHER_S: Final = 0.2
# Time for all to notice that a node has lost its disk, or that the voters change.
SETTLING_S: Final = 0.15
KEEP_ALIVES_PER_S: Final = 2.0
# A new voter may lack what was committed later than this before it is added.
LAG_S_MAX: Final = 6 * ELECTION_MS / 1000
# A leader that is no voter any more must have resigned after this time.
LEFT_S_MAX: Final = 2 * ELECTION_MS / 1000


class ChangingVoters(History):
    """One simulated run. `changed` counts the committed changes."""

    def __init__(self, seed: int, *, guards: Guards | None = None) -> None:
        rng = random.Random(seed)
        conditions = draw_conditions(rng, NODES)
        super().__init__(seed, guards=guards, conditions=conditions)
        self.first_voters = frozenset(rng.sample(sorted(self.nodes), rng.choice((1, 2, 3, 3))))
        self.changed = 0
        self._asked_s = -SETTLING_S  # When the operator last asked for a change.
        self._left_s: dict[int, float] = {}  # Since when a node leads without being a voter.

    def run(self) -> ChangingVoters:
        self.every(CHANGES_PER_S, self._change)
        self.every(10, self._check_leaders)
        self.every(KEEP_ALIVES_PER_S, self._keep_alive)
        super().run()
        return self

    def _heal(self) -> None:
        self.every(10, lambda: self._convert() if self.is_healing else None)
        super()._heal()

    def run_directed(self) -> ChangingVoters:
        """Grow from one voter to five and shrink to another one, under load but without faults.

        The new voters have empty disks.
        """
        self._begin_calmly({1})
        self.run_until(LAG_S_MAX + DWELL_S)
        for ids in (
            [1],
            [1, 2],
            [1, 2, 3],
            [1, 2, 3, 4],
            [1, 2, 3, 4, 5],
            [2, 3, 4, 5],
            [3, 4, 5],
            [4, 5],
            [5],
        ):
            if 1 < len(ids) == ids[-1]:
                self.wipe(self.nodes[ids[-1]])
                self.run_until(self.now_s + SETTLING_S)
            self._move_to(frozenset(ids))
        self._heal()
        return self

    def run_removed_leader(self) -> ChangingVoters:
        """Remove the leader of three voters while one of the others can't be reached.

        The removal must wait for that one.
        """
        leader, other, _ = self._begin_with_three()
        self._ask(self.nodes[leader], self._voter(leader), {1, 2, 3} - {leader})
        self._cut_off({other}, TOGETHER_S)
        self.run_until(self.now_s + 2 * LEFT_S_MAX)
        self._heal()
        return self

    def run_isolated_leader(self) -> ChangingVoters:
        """Ask a leader that is cut off to remove the others, one after the other.

        It must not go on alone.
        """
        leader, *others = self._begin_with_three()
        self._ask(self.nodes[leader], self._voter(leader), {leader, others[0]})
        self._cut_off({leader}, DWELL_S / 4)
        self._ask(self.nodes[leader], self._voter(leader), {leader})
        self._cut_off({leader}, 3 * ELECTION_MS / 1000)
        self._heal()
        return self

    def _begin_with_three(self) -> list[int]:
        """Let voters 1 to 3 work for a while, with the voters in the log.

        Return them, the leader first.
        """
        self._begin_calmly({1, 2, 3})
        ids = frozenset({1, 2, 3})
        self._move_to(ids)
        return sorted(ids, key=lambda node_id: not self._voter(node_id).raft.is_leader)

    def _begin_calmly(self, first_voters: set[int]) -> None:
        self.first_voters = frozenset(first_voters)
        self.conditions = replace(
            slow_link(self.rng), voters=NODES, slow_bytes_per_s=None, proposals_per_s=100
        )
        self.every(10, self._check_leaders)
        self._begin()

    def _cut_off(self, group: set[int], duration_s: float) -> None:
        """Block all links between a group and the other nodes for a while."""
        cut = {(a, b) for a in self.nodes for b in self.nodes if (a in group) != (b in group)}
        self.network.blocked |= cut
        self.run_until(self.now_s + duration_s)
        self.network.blocked -= cut

    def _voter(self, node_id: int) -> Voter:
        voter = self.nodes[node_id].voter
        assert voter is not None
        return voter

    # --- the operator -----------------------------------------------------------------------------

    def _change(self) -> None:
        """Add or remove one node, through any node that takes itself for the leader."""
        leaders = [
            node
            for node in self.nodes.values()
            if node.voter is not None and node.voter.raft.is_leader
        ]
        if self.is_healing or not leaders or self.now_s - self.wiped_s < SETTLING_S:
            return
        self._asked_s = self.now_s
        node = self.rng.choice(leaders)
        assert node.voter is not None
        ids = node.voter.journal.voters.in_force.ids
        self._ask(node, node.voter, ids ^ {self.rng.choice(sorted(self.nodes))})

    def _convert(self) -> None:
        """Write the voters to the log, if this was not possible before.

        Only then can the other nodes connect.
        """
        for node in self.nodes.values():
            if (
                node.voter is not None
                and node.voter.raft.is_active
                and not node.voter.journal.voters.in_force.kraft_version
            ):
                self._ask(node, node.voter, self.first_voters)

    def _move_to(self, ids: frozenset[int]) -> None:
        """Ask for the voters `ids` until a leader has committed them, and go on for a moment."""
        ends_s = self.now_s + HEALING_S_MAX
        while not self._has_moved_to(ids):
            if self.now_s > ends_s:
                raise InvariantViolated(f"the voters are not {set(ids)} after {HEALING_S_MAX} s")
            self.run_until(self.now_s + ASK_AGAIN_S)
        self.run_until(self.now_s + DWELL_S)

    def _has_moved_to(self, ids: frozenset[int]) -> bool:
        """Ask for the next step to the voters `ids`. Return True if a leader has committed them."""
        for node in self.nodes.values():
            if node.voter is not None and node.voter.raft.is_active:
                voters = node.voter.journal.voters.in_force
                if (
                    voters.ids == ids
                    and voters.kraft_version
                    and node.voter.journal.has_committed_voters
                    and node.node_id in ids
                ):
                    return True
                self._ask(node, node.voter, ids)
        return False

    def _ask(self, node: Node, voter: Voter, ids: Set[int]) -> None:
        before = voter.journal.voters.in_force

        def decide(changes: VoterChanges) -> VoterSet:
            if not before.kraft_version:
                return changes.converted()
            for node_id in sorted(ids - before.ids):
                return changes.added(member(node_id))
            for node_id in sorted(before.ids - ids):
                return changes.removed(node_id, NO_UUID)
            return before

        def answer(result: int | ApiError) -> None:
            if not isinstance(result, ApiError) and ids != before.ids:
                self.changed += 1
                self.checker.check_copies(result, (voter.journal.voters.in_force,))

        def change() -> None:
            try:
                voter.change_voters(decide, answer=answer)
            except ApiError:
                return
            for node_id in ids - before.ids if before.kraft_version else ():
                self._check_caught_up(node_id)

        self.guarded(node, change)
        self.turn_soon(node)

    # --- checks -----------------------------------------------------------------------------------

    def _check_caught_up(self, node_id: int) -> None:
        """A node that becomes a voter must have what was committed a while ago."""
        journal = self.nodes[node_id].journal
        before_s = self.now_s - LAG_S_MAX
        needed = max(
            (
                end
                for value, end in self.checker.acknowledged.items()
                if self.checker.acknowledged_s[value] < before_s
            ),
            default=0,
        )
        if journal is None or journal.end_offset < needed:
            raise InvariantViolated(
                f"node {node_id} becomes a voter with its log up to "
                f"{journal and journal.end_offset} of {needed}"
            )

    def _check_leaders(self) -> None:
        """A leader that was removed must resign when this is committed."""
        for node in self.nodes.values():
            raft = node.voter.raft if node.voter is not None else None
            if (
                raft is None
                or not raft.is_leader
                or raft.is_voter
                or not node.voter.journal.has_committed_voters
            ):
                self._left_s.pop(node.node_id, None)
            elif self.now_s - self._left_s.setdefault(node.node_id, self.now_s) > LEFT_S_MAX:
                raise InvariantViolated(
                    f"node {node.node_id} still leads, although it is no voter any more"
                )

    def _keep_alive(self) -> None:
        """Send something on all connections, so that a lost frame is noticed.

        Nodes that do not lead may have nothing to say.
        """
        for node in self.nodes.values():
            for peer in list(node.peers) if node.voter is not None else ():
                self.network.send(node, node.life, peer, {"type": "keepalive"})

    # --- faults -----------------------------------------------------------------------------------

    def is_one_of_two(self, node: Node) -> bool:
        return any(
            len(voters.ids) == 2 and node.node_id in voters.ids for voters in self._voter_sets()
        )

    def may_lose(self, node: Node) -> bool:
        """True if only a minority of all voter sets in use would lack its disk, or one of two.

        The only voter of the settings would begin a new cluster. A disk that is lost just while
        another voter of three is removed stops the
        quorum: both voters that are left are needed to commit the removal.
        """
        if self.first_voters == {node.node_id} or self.now_s - self._asked_s < SETTLING_S:
            return False
        lost = {other.node_id for other in self.nodes.values() if other.is_returning} | {
            node.node_id
        }
        sets = {voters.ids for voters in self._voter_sets()}
        is_pair = len(sets) == 1 and all(len(ids) == 2 for ids in sets)
        return all(len(lost & ids) <= (1 if is_pair else (len(ids) - 1) // 2) for ids in sets)

    def _voter_sets(self) -> list[VoterSet]:
        histories = [
            node.journal.voters for node in self.nodes.values() if node.journal is not None
        ]
        return [
            voters
            for history in histories
            for voters in (history.in_force, history.before)
            if voters.members
        ]


run_changing_voters = named(lambda seed, **given: ChangingVoters(seed, **given).run())
run_growing_and_shrinking = named(
    lambda seed, **given: ChangingVoters(seed, **given).run_directed()
)
run_removed_leader = named(lambda seed, **given: ChangingVoters(seed, **given).run_removed_leader())
run_isolated_leader = named(
    lambda seed, **given: ChangingVoters(seed, **given).run_isolated_leader()
)
