"""`Admin`'s methods that move replicas between brokers and disks. The work is done in moves/."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from raftlog.base.codes import Code
from raftlog.base.ids import TopicPartition
from raftlog.clients.connection.errors import ClientError, NotFound
from raftlog.clients.connection.outages import outlast
from raftlog.clients.connection.progress import OnProgress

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
    removed. A method that waits for moves also waits for the end of an outage, which it reports to
    `progress`.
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
        """Spread replicas, leaders and data evenly over the brokers and racks, and return the plan.

        The plan has few moves, and only a few partitions move at a time. Afterwards, the throttle
        is removed and the preferred leaders are elected.

        Any exception, including KeyboardInterrupt, also removes the throttle; the few moves in
        progress continue. If the process is killed, the throttle stays until the next call, which
        also does the remaining moves.

        Args:
            throttle: The limit on each broker, in bytes per second: a number, a size such as
                `"20MiB"`, or None for no limit. What clients write to the moving partitions is
                added to it.
            wait: If False, start all moves at once and return. The throttle then stays until the
                next call or `cancel_reassignments`.
            dry_run: Only return the plan, and change nothing.
            on_plan: Called with the plan before anything changes. It can raise an exception to
                stop.
            progress: Called with a `Progress` during the wait.

        Raises:
            ClientError: A broker is down.
        """
        brokers = self._brokers
        rate_bytes = rate_of(throttle)
        found = survey(brokers)
        found.check_all_run()
        # A cordon from `decommission_broker` is lifted below. An operator's cordon stays.
        returning = cordons.leaving(brokers, found.cordoned)
        target = plan_moves(
            found.assignment,
            found.racks,
            sizes=found.sizes,
            cordoned=found.cordoned - returning,
            machines=found.machines,
        )
        warnings = []
        for node in sorted(found.cordoned):
            if node in returning:
                warnings.append(f"broker {node} was decommissioned, and gets partitions again")
            else:
                warnings.append(f"broker {node} is cordoned: it gets no replicas")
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
        """Empty a broker, wait until it has stopped, unregister it, and return the plan.

        A running broker of raftlog gets no new partitions until the next `rebalance`. The broker
        may be down if all its partitions have another leader. Interruptions work as in `rebalance`.

        Args:
            broker: The id of the broker.
            only_empty: Only move its partitions to the other brokers.
            throttle: As for `rebalance`.
            dry_run: Only return the plan, and change nothing.
            on_plan: Called with the plan before anything changes. It can raise an exception to
                stop.
            progress: Called with a `Progress` during the wait. It also says when to stop the
                broker. That wait has no time limit.

        Raises:
            NotFound: The broker is unknown.
            ClientError: Another broker is down, too few brokers remain, or the node is a voter and
                `only_empty` is False.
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

        # Cordon the broker first, so that it gets no new partitions while it is being emptied.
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
        """Return a plan for `reassign` that spreads partitions evenly over brokers.

        The plan has few moves. This method changes nothing.

        Args:
            partitions: Topics, patterns or partitions, as for `list_partitions`.
            to_brokers: The ids of the brokers to use. The default is all running brokers.
            replication_factor: The new number of replicas. By default, each partition keeps its
                own.

        Raises:
            NotFound: A topic or partition does not exist, or a pattern matches nothing.
            InvalidArgument: There are too few brokers or machines.
            ClientError: One of the brokers is not running.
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
        """Move partitions to other brokers, all at once, and return the moves that were started.

        The throttle is removed after the wait, unless other partitions are still moving. With
        `wait=False`, or after an exception, the moves continue with their throttle, and
        `verify_reassignments` removes it.

        Args:
            plan: The new brokers of each partition, such as `{("orders", 0): [2, 3]}`.
            log_dirs: The directories to use on each broker, such as
                `{2: {"/disk/a": [("orders", 0)]}}`.
            throttle: The limit on each broker, in bytes per second: a number, a size such as
                `"20MiB"`, or None for no limit.
            wait: Wait until the moves have ended.
            dry_run: Only check the plan and return its moves.
            progress: Called with a `Progress` during the wait.
            on_error: Called with each partition that fails, and its error. Without it, the first
                error is raised after all have been tried.

        Raises:
            NotFound: A partition does not exist.
            Refused: The controller rejects the brokers of a partition.
            ClientError: After the wait, a partition is not on its planned brokers.
        """
        target = assignment_from(plan)
        directories = directories_from(log_dirs)
        rate_bytes = rate_of(throttle)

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
            misplaced = {
                TopicPartition(each.topic, each.partition): ClientError(each.problem)
                for each in ended
                if each.problem
            }
            successes(misplaced, on_error)
            return [move for key, move in moves.items() if key not in misplaced]
        return list(moves.values())

    def verify_reassignments(
        self, plan: Plan | None = None, *, wait: bool = False, progress: OnProgress | None = None
    ) -> PlanStatus:
        """Compare the cluster with a plan, and remove the throttle if no partition is moving.

        Args:
            plan: As for `reassign`. The default is the moves in progress.
            wait: First wait until no partition of the plan is moving. An interruption does not stop
                the moves.
            progress: Called with a `Progress` during the wait.
        """
        target = (
            {key: move.target for key, move in list_ongoing(self._brokers).items()}
            if plan is None
            else assignment_from(plan)
        )
        if not wait:
            return reassigning.verify(self._brokers, target)
        watch_moves(self._brokers, target, progress)
        return outlast(lambda: reassigning.verify(self._brokers, target), progress)

    def list_reassignments(self, partitions: Partitions | None = None) -> list[Move]:
        """Return the moves in progress.

        Args:
            partitions: Topics, patterns or partitions, as for `list_partitions`. The default is
                all.

        Raises:
            NotFound: A topic or partition does not exist, or a pattern matches nothing.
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
        """Cancel moves in progress, and return them.

        Each partition returns to the `replicas` of its `Move`. If this cancels the last move, the
        throttle is removed.

        Args:
            partitions: Topics, patterns or partitions, as for `list_partitions`. The default is
                all.
            on_error: Called with each partition that fails, and its error. Without it, the first
                error is raised after all have been tried.

        Raises:
            NotFound: A topic or partition does not exist, or a pattern matches nothing.
        """
        ongoing = list_ongoing(self._brokers)
        wanted = (
            set(ongoing)
            if partitions is None
            else reassigning.to_cancel(self._brokers, choices_of(partitions), ongoing)
        )
        problems = cancel_ongoing(self._brokers, wanted)
        is_all_cancelled = all(key in wanted and problems.get(key) is None for key in ongoing)
        if (wanted or partitions is None) and is_all_cancelled:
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
        """Start to move a broker's replicas to another log directory, and return their partitions.

        `describe_log_dirs` shows each new replica as a future replica until it is complete.

        Args:
            broker: The id of the broker.
            directory: The log directory of this broker that gets the replicas.
            partitions: Topics, patterns or partitions, as for `list_partitions`. The default is
                all.
            on_error: Called with each partition that fails, and its error. Without it, the first
                error is raised after all have been tried.

        Raises:
            NotFound: The broker has no such directory, or a partition does not exist.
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
