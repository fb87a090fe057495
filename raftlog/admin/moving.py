"""`Admin`'s methods that move replicas between brokers and disks. The work is done in moves/."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from raftlog.client.errors import ClientError, NotFound
from raftlog.client.progress import OnProgress
from raftlog.codes import Code
from raftlog.ids import TopicPartition

from .arguments import OnError, Partitions, choices_of, choose, one_name, successes, whole_number
from .by_partition import ByPartition
from .choosing import Plan, assignment_from, broker_ids, directories_from, node_id_of, rate_of
from .connected import Connected
from .moves import balance, cordons, leaving, reassigning
from .moves.placement import plan_moves
from .moves.results import Move, MovePlan, PlanStatus, describe_plan, ongoing_move, planned_move
from .moves.survey import survey, survey_partitions
from .moves.watch import watch_moves
from .queries.cluster import find_voters
from .queries.log_dirs import directories_of, move_to_directories
from .queries.reassignments import cancel_ongoing, list_ongoing
from .queries.throttles import THROTTLE_DEFAULT, Throttles


class MoveAdmin(Connected):
    """Moves replicas while clients keep working.

    A `throttle` limits the moves on each broker, in bytes per second: a number, a size such as
    `"20MiB"`, or None for no limit. Throttles that the operator has set are never changed or
    removed.
    """

    def rebalance(
        self,
        *,
        throttle: int | str | None = THROTTLE_DEFAULT,
        wait: bool = True,
        dry_run: bool = False,
        on_plan: Callable[[MovePlan], object] | None = None,
        progress: OnProgress | None = None,
    ) -> MovePlan:
        """Distribute replicas, leaders and data evenly over the brokers and racks, with few moves.

        Returns the plan.

        Moves a few partitions at a time, at `throttle` bytes per second on each broker (None for no
        limit) plus what clients write. Then it removes the throttle and elects the preferred
        leaders. Any exception, including KeyboardInterrupt, also removes the throttle; the few
        moves in progress continue. If the process is killed, the throttle stays until the next
        call, which also does the remaining moves.

        With `wait=False`, all moves start at once, and the throttle stays until the next call or
        `cancel_reassignments`. `on_plan` gets the plan before anything changes, and can raise an
        exception to stop. Raises ClientError if a broker is down.
        """
        brokers = self._brokers
        rate_bytes = rate_of(throttle)
        found = survey(brokers)
        found.check_all_run()
        returning = cordons.leaving(brokers, found.cordoned)
        target = plan_moves(
            found.assignment,
            found.racks,
            sizes=found.sizes,
            cordoned=found.cordoned - returning,
            machines=found.machines,
        )
        warnings = [
            f"broker {node} "
            + (
                "was decommissioned, and gets partitions again"
                if node in returning
                else "is cordoned: it gets no replicas"
            )
            for node in sorted(found.cordoned)
        ]
        plan = describe_plan(brokers, found, target, rate_bytes=rate_bytes, warnings=warnings)
        if on_plan is not None:
            on_plan(plan)
        if dry_run:
            return plan
        cordons.lift(brokers, returning)
        if wait:
            balance.carry_out(brokers, found, target, rate_bytes=rate_bytes, progress=progress)
        else:
            balance.start_all(brokers, found, target, rate_bytes=rate_bytes)
        return plan

    def decommission_broker(
        self,
        broker: int,
        *,
        only_empty: bool = False,
        throttle: int | str | None = THROTTLE_DEFAULT,
        dry_run: bool = False,
        on_plan: Callable[[MovePlan], object] | None = None,
        progress: OnProgress | None = None,
    ) -> MovePlan:
        """Move all partitions of a broker to the others, wait until it has stopped, and unregister
        it.

        Returns the plan.

        The wait has no time limit: `progress` says when to stop the broker. A running broker of
        raftlog gets no new partitions until the next `rebalance`. With `only_empty`, only the
        partitions are moved. The broker may be down if all its partitions have another leader.

        The other arguments and interruptions work as in `rebalance`. Raises NotFound for an unknown
        broker. Raises ClientError if another broker is down, if too few brokers remain, or if the
        node is a voter and `only_empty` is False.
        """
        brokers = self._brokers
        node_id = node_id_of(broker)
        rate_bytes = rate_of(throttle)
        found = survey(brokers)
        leaving.find_broker(brokers, found, node_id)
        if not only_empty and node_id in find_voters(brokers):
            raise leaving.StillVoter(node_id)
        target = leaving.plan_without(found, node_id)
        # The move of a partition without a leader would never end.
        if node_id not in found.racks and not dry_run:
            leaving.check_replaceable(brokers, found, node_id, by_new_node=False)
        plan = describe_plan(brokers, found, target, rate_bytes=rate_bytes)
        if on_plan is not None:
            on_plan(plan)
        if dry_run:
            return plan
        if not only_empty and node_id in found.racks:
            cordons.cordon(brokers, node_id)
        leaving.empty(brokers, found, node_id, rate_bytes=rate_bytes, progress=progress)
        if not only_empty:
            leaving.unregister_when_stopped(
                brokers, node_id, rate_bytes=rate_bytes, progress=progress
            )
        return plan

    def plan_reassignment(
        self,
        partitions: Partitions,
        *,
        to_brokers: Iterable[int] | None = None,
        replication_factor: int | None = None,
    ) -> ByPartition[tuple[int, ...]]:
        """Return a plan for `reassign` that distributes these partitions evenly over `to_brokers`,
        with few moves.

        Nothing is changed.

        By default, all running brokers are used, and each partition keeps its number of replicas.
        Raises NotFound for a missing partition, InvalidArgument if there are too few brokers or
        machines, and ClientError if one is not running.
        """
        nodes = None if to_brokers is None else broker_ids(to_brokers)
        if replication_factor is not None:
            whole_number(replication_factor, "replication_factor", minimum=1)
        chosen = choose(self._brokers, partitions)
        found = survey(self._brokers)
        running = {node: rack for node, rack in found.racks.items() if node not in found.silent}
        if missing := [node for node in nodes or () if node not in running]:
            raise ClientError(
                f"broker {missing[0]} is not available; "
                f"available are {', '.join(map(str, running))}"
            )
        if nodes is None:
            found.check_all_answer()
        racks = running if nodes is None else {node: running[node] for node in nodes}
        current = {key: found.assignment[key] for key in chosen if key in found.assignment}
        machines = {node: machine for node, machine in found.machines.items() if node in racks}
        plan = plan_moves(
            current,
            racks,
            replication_factor=replication_factor,
            cordoned=found.cordoned.intersection(racks),
            machines=machines,
        )
        return ByPartition(plan)

    def reassign(
        self,
        plan: Plan,
        *,
        log_dirs: Mapping[int, Mapping[str, Sequence[tuple[str, int]]]] | None = None,
        throttle: int | str | None = None,
        wait: bool = True,
        dry_run: bool = False,
        progress: OnProgress | None = None,
        on_error: OnError[TopicPartition] | None = None,
    ) -> list[Move]:
        """Move partitions to the brokers in `plan`, such as `{("orders", 0): [2, 3]}`.

        Returns the moves that were started.

        All moves start at once. `log_dirs` can choose the directory on each broker, as in
        `{2: {"/disk/a": [("orders", 0)]}}`. `throttle` limits each broker to this many bytes per
        second. It is removed after the wait, unless other partitions are still moving. With
        `wait=False`, or after an exception, the moves continue with their throttle, and
        `verify_reassignments` removes it.

        All partitions are tried. Then the first failure is raised, such as NotFound, or each one is
        passed to `on_error`.
        """
        target, directories, rate_bytes = (
            assignment_from(plan),
            directories_from(log_dirs),
            rate_of(throttle),
        )
        found = survey_partitions(self._brokers)
        changes = found.changes(target)
        problems: Mapping[TopicPartition, ClientError | None]
        if dry_run:
            problems = reassigning.foreseen(self._brokers, found, changes)
        else:
            problems = reassigning.start(
                self._brokers,
                found,
                target,
                directories=directories,
                rate_bytes=rate_bytes,
                progress=progress,
            )
        outcomes = {
            key: problems.get(key) or planned_move(key, found.assignment.get(key, ()), changes[key])
            for key in sorted(changes)
        }
        moves: dict[TopicPartition, Move] = successes(outcomes, on_error)
        if wait and not dry_run:
            accepted = {
                key: replicas for key, replicas in target.items() if problems.get(key) is None
            }
            ended = self.verify_reassignments(accepted, wait=True, progress=progress).partitions
            astray = {
                TopicPartition(each.topic, each.partition): ClientError(each.problem)
                for each in ended
                if each.problem
            }
            successes(astray, on_error)
            return [move for key, move in moves.items() if key not in astray]
        return list(moves.values())

    def verify_reassignments(
        self, plan: Plan | None = None, *, wait: bool = False, progress: OnProgress | None = None
    ) -> PlanStatus:
        """Compare the cluster with a plan, by default with the moves in progress.

        If no partition is moving, remove the throttle.

        With `wait`, first wait until no partition of the plan is moving. An interruption does not
        stop the moves.
        """
        target = (
            {key: move.target for key, move in list_ongoing(self._brokers).items()}
            if plan is None
            else assignment_from(plan)
        )
        if wait:
            watch_moves(self._brokers, target, progress)
        return reassigning.verify(self._brokers, target)

    def list_reassignments(self, partitions: Partitions | None = None) -> list[Move]:
        """Return the moves in progress, of these topics or partitions or of all.

        Raises NotFound if one does not exist.
        """
        chosen = None if partitions is None else set(choose(self._brokers, partitions))
        return [
            ongoing_move(key, move)
            for key, move in sorted(list_ongoing(self._brokers).items())
            if chosen is None or key in chosen
        ]

    def cancel_reassignments(
        self,
        partitions: Partitions | None = None,
        *,
        on_error: OnError[TopicPartition] | None = None,
    ) -> list[Move]:
        """Cancel the moves in progress, of these topics or partitions or of all, and return them.

        Each partition returns to its `replicas`.

        If this cancels the last move, the throttle is removed. The first failure is raised, or each
        one is passed to `on_error`.
        """
        ongoing = list_ongoing(self._brokers)
        wanted = (
            set(ongoing)
            if partitions is None
            else reassigning.to_cancel(self._brokers, choices_of(partitions), ongoing)
        )
        problems = cancel_ongoing(self._brokers, wanted)
        if (wanted or partitions is None) and all(
            key in wanted and problems.get(key) is None for key in ongoing
        ):
            Throttles(self._brokers).remove({key.topic for key in wanted})
        return [
            ongoing_move(key, ongoing[key])
            for key in sorted(successes(problems, on_error))
            if key in ongoing
        ]

    def move_replicas(
        self,
        broker: int,
        *,
        directory: str,
        partitions: Partitions | None = None,
        on_error: OnError[TopicPartition] | None = None,
    ) -> list[TopicPartition]:
        """Start to move replicas of a broker to another of its log directories, by default all.

        Returns the partitions that are moving.

        `describe_log_dirs` shows each copy as a future replica until it is complete. Raises
        NotFound if the broker has no such directory. The first failure of a partition is raised, or
        each one is passed to `on_error`.
        """
        directories = directories_of(self._brokers, node_id_of(broker), None)
        known = [each.directory for each in directories]
        if one_name(directory, "directory") not in known:
            raise NotFound(
                Code.LOG_DIR_NOT_FOUND,
                f"{directory} is not a log directory of broker {broker}: it has {', '.join(known)}",
            )
        elsewhere = {
            (replica.topic, replica.partition)
            for each in directories
            if each.directory != directory
            for replica in each.replicas
        }
        moving = [
            key for key in choose(self._brokers, partitions, internal=True) if key in elsewhere
        ]
        problems = move_to_directories(self._brokers, broker, {directory: moving})
        return list(successes({key: problems[key] for key in moving}, on_error))
