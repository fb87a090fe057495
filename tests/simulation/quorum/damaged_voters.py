"""Simulates a quorum whose files are damaged, with the same faults as `histories.py`.

At most a minority of the voters is damaged or without its log at a time, or one of two. A damaged
voter is killed at once, or runs on until a scrub or another fault comes.
"""

from __future__ import annotations

import json
import random
from collections.abc import Coroutine
from dataclasses import replace
from functools import partial
from typing import Any, Final

from checker import InvariantViolated
from faults import draw_conditions, slow_link
from file_damage import (
    BATCH_FIELDS,
    batch_positions,
    flipped,
    has_batches,
    make_unreadable,
    overwrite,
    undisturbed,
    zeroed,
)
from histories import History, named
from world import DIRECTORY, Node

from raftlog.base.ids import NO_UUID
from raftlog.base.slices import at_once
from raftlog.node.quorum.disk.state_file import STATE_FILE
from raftlog.node.quorum.disk.sync_mark import MARK_FILE
from raftlog.node.quorum.engine.guards import Guards
from raftlog.node.quorum.membership import identity
from raftlog.node.quorum.messages import Sizes
from raftlog.node.quorum.repair.lineage import file_names
from raftlog.node.quorum.repair.survey import survey
from raftlog.node.quorum.scrubbing import Scrub
from raftlog.node.storage.side_files.file_damage import DamagedFile

DAMAGES_PER_S: Final = 6.0
COPIES_PER_S: Final = 2.0
SCRUB_DELAY_S_MAX: Final = 0.4
KINDS: Final = ("bit", "header bit", "zeros", "cut", "missing", "older", "older vote", "unreadable")


def finish(coroutine: Coroutine[Any, Any, list[DamagedFile]]) -> list[DamagedFile]:
    """Run a coroutine that waits for nothing: a disk in memory answers at once."""
    try:
        while True:
            coroutine.send(None)
    except StopIteration as stop:
        return stop.value


def damage_in(node: Node) -> list[DamagedFile]:
    found = at_once(survey(node.files, DIRECTORY, is_thorough=True))
    return [*found.losses, *(repair.damage for repair in found.repairs)]


class DamagedVoters(History):
    """One simulated run. `damages` counts the damaged files."""

    def __init__(self, seed: int, *, guards: Guards | None = None) -> None:
        rng = random.Random(seed)
        super().__init__(
            seed, guards=guards, conditions=draw_conditions(rng, rng.choice((2, 3, 3, 3, 5)))
        )
        self.damages = 0
        self._copies: dict[tuple[int, str], bytes] = {}  # Older versions, by node and path.

    def run(self) -> DamagedVoters:
        self.every(COPIES_PER_S, self._copy_files)
        self.every(DAMAGES_PER_S, self._damage)
        super().run()
        return self

    def run_damaged_snapshot(self) -> DamagedVoters:
        """Damage the leader's snapshot just before a voter needs it."""
        sizes = Sizes(snapshot_bytes=1500, segment_bytes=300, chunk_bytes=1500)
        self.conditions = replace(
            slow_link(self.rng),
            voters=len(self.nodes),
            slow_bytes_per_s=None,
            large_entry=0.0,
            sizes=sizes,
        )
        self._begin()
        self.run_until(1.0)
        leader = self.nodes[self.checker.leaders[max(self.checker.leaders)]]
        follower = next(node for node in self.nodes.values() if node is not leader)
        self.run_until(2.0)
        self.is_healing = True  # No proposal leads to a new snapshot.
        self.run_until(2.5)
        path = leader.voter.snapshots.path_of(leader.voter.snapshots.latest.id)
        content = leader.files.read(path)
        overwrite(leader.files, path, flipped(content, self.rng.randrange(len(content))))
        self.is_healing = False
        self.wipe(follower)
        self.is_healing = True
        self.run_until(5.0)
        if follower.is_returning:
            raise InvariantViolated(f"node {follower.node_id} gets no intact snapshot")
        return self

    def _paths_of(self, node: Node) -> list[str]:
        names = file_names(node.files, DIRECTORY)
        return [
            f"{DIRECTORY}/{name}"
            for name in names
            if not name.endswith(".part") and node.files.size(f"{DIRECTORY}/{name}")
        ]

    def _copy_files(self) -> None:
        node = self.any_node()
        with undisturbed(node.files):
            for path in self._paths_of(node):
                if node.is_damaged and path.endswith(STATE_FILE):
                    continue  # `_damage` reads the term in the copy.
                if not path.endswith(identity.FILE):  # No voter can tell an older version of it.
                    self._copies[node.node_id, path] = node.files.read(path)

    def _damage(self) -> None:
        node = self.any_node()
        if self.is_healing or node.voter is None or node.is_damaged or not self.may_lose(node):
            return
        is_killed = self.rng.random() < 0.6
        kind = self.rng.choice(KINDS)
        with undisturbed(node.files):
            node.files.open(f"{DIRECTORY}/{MARK_FILE}").sync()  # A real node does it every 2 s.
            path = self.rng.choice(self._paths_of(node))
            if kind == "older vote":
                if not node.files.exists(f"{DIRECTORY}/{STATE_FILE}"):
                    return
                path = f"{DIRECTORY}/{STATE_FILE}"
                kind = "older"
            if kind == "missing" and not is_killed and not path.endswith(".checkpoint"):
                return  # The node would write to a file without a name.
            if kind == "missing" and path.endswith(identity.FILE) and not self._all_have_met(node):
                return  # Nobody could tell the node that its id is new.
            self._apply(node, path, kind)
        if kind == "unreadable":
            make_unreadable(node.files, path)
        is_older_term = (
            kind == "older"
            and path.endswith(STATE_FILE)
            and json.loads(node.files.read(path))["leaderEpoch"] < node.voter.journal._stored_term
        )
        must_be_found = is_older_term or kind in ("bit", "header bit", "unreadable")
        if must_be_found and all(damage.path != path for damage in damage_in(node)):
            raise InvariantViolated(f"damage to {path} of node {node.node_id} is not found: {kind}")
        node.is_damaged = True
        self.damages += 1
        if is_killed:
            self.crash(node, power=self.rng.random() < 0.5)
        else:
            self._scrub_soon(node)

    def _all_have_met(self, node: Node) -> bool:
        others = [other.identity for other in self.nodes.values() if other is not node]
        return all(other is not None and other.known(node.node_id) != NO_UUID for other in others)

    def _apply(self, node: Node, path: str, kind: str) -> None:
        files = node.files
        content = node.files.read(path)
        position = self.rng.randrange(len(content))
        if kind == "header bit" and has_batches(path):
            position = self.rng.choice(batch_positions(content)) + self.rng.randrange(
                BATCH_FIELDS["crc"]
            )
        elif kind == "cut" and has_batches(path) and self.rng.random() < 0.5:
            position = self.rng.choice(batch_positions(content))
        if kind in ("bit", "header bit"):
            overwrite(files, path, flipped(content, position, self.rng.randrange(8)))
        elif kind == "zeros":
            overwrite(files, path, zeroed(content, position))
        elif kind == "cut":
            overwrite(files, path, content[:position])
        elif kind == "older":
            overwrite(files, path, self._copies.get((node.node_id, path), content))
        elif kind == "missing":
            files.remove(path)
            files.sync_directory(DIRECTORY)

    def wipe(self, node: Node) -> None:
        super().wipe(node)
        self._copies = {
            key: content for key, content in self._copies.items() if key[0] != node.node_id
        }

    def _scrub_soon(self, node: Node) -> None:
        self.later(self.rng.uniform(0, SCRUB_DELAY_S_MAX), partial(self._scrub, node, node.life))

    def _scrub(self, node: Node, life: int) -> None:
        voter = node.voter
        known = node.identity
        if voter is None or known is None or node.life != life:
            return

        def scrub() -> None:
            side_files = {identity.FILE: lambda: known.content}
            found = finish(
                Scrub(node.files, DIRECTORY, voter, side_files=side_files, now_ms=0).run()
            )
            if voter.snapshots.is_latest_damaged or not all(damage.is_repaired for damage in found):
                self._scrub_soon(node)
            elif left := damage_in(node):
                raise InvariantViolated(f"a scrub of node {node.node_id} leaves damage: {left[0]}")
            else:
                node.is_damaged = False

        self.guarded(node, scrub)
        self.turn_soon(node)

    def started(self, node: Node) -> None:
        """A start does not read the older snapshots. The node is whole after the next scrub."""
        if node.is_damaged:
            self._scrub_soon(node)


run_damaged_voters = named(lambda seed, **given: DamagedVoters(seed, **given).run())
run_damaged_snapshot = named(
    lambda seed, **given: DamagedVoters(seed, **given).run_damaged_snapshot()
)
