"""Administrative commands.

Each is given once, repeated, cancelled, or interrupted by the end of the node that carries it out.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final, NamedTuple

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.messages import ApiKey, Fields
from raftlog.node.network.peers import PeerUnreachable
from tests.simulation.cluster.archive.plans import configs_of
from tests.simulation.cluster.clients import REQUEST_MS_MAX, Gone
from tests.simulation.cluster.operating.losses import Place
from tests.simulation.cluster.operating.machines import MOUNTS, Machines, node_of
from tests.simulation.cluster.operating.plans import OperatorPlan
from tests.simulation.cluster.operating.traffic import Visitor

ORDERS: Final = "orders"  # Three replicas.
PAIRS: Final = "pairs"  # Two replicas.
SCRATCH: Final = "scratch"  # It is deleted and created again.
OTHER_CASE: Final = "Orders"
PREFERRED: Final = 0
UNCLEAN: Final = 1

Step = Callable[[], Awaitable[object]]


class Command(NamedTuple):
    give: Step
    cancel: Step | None = None
    machine: int | None = None  # The one that carries it out. None: the active controller.


class Commands(Visitor):
    """Sends commands, and first tells the checker what each one may remove.

    A request without a response may still be carried out.
    """

    def __init__(self, cluster: Machines, plan: OperatorPlan, name: str) -> None:
        super().__init__(name, cluster)
        self._plan = plan

    def draw(self, kind: str, machine: int, rng: random.Random) -> Command | None:
        """Return a command of this kind, or None if the plan has no use for it."""
        places = self.cluster.places()
        place = rng.choice(list(places))
        match kind:
            case "reassign":
                target = rng.sample(
                    range(1, self._plan.nodes + 1), 2 if place.topic == PAIRS else 3
                )
                return Command(
                    lambda: self.reassign(place, target), lambda: self.reassign(place, None)
                )
            case "move between disks":
                host = self.cluster.machine_of(rng.choice(places[place].replicas))
                there, back = rng.sample(MOUNTS, 2)
                return Command(
                    lambda: self.move(place, host, there),
                    lambda: self.move(place, host, back),
                    host,
                )
            case "elect preferred leaders":
                return Command(lambda: self.elect(places, PREFERRED))
            case "elect uncleanly" if self._plan.consents:
                return Command(self.consent)
            case "create a topic":
                topic = (
                    OTHER_CASE
                    if self._plan.ignores_case and rng.random() < 0.7
                    else rng.choice((SCRATCH, SCRATCH, ORDERS))
                )
                return Command(
                    lambda: self.create(topic),
                    None if topic == ORDERS else lambda: self.delete(topic),
                )
            case "delete a topic":
                topic = OTHER_CASE if OTHER_CASE in self.cluster.newest.topics else SCRATCH
                return Command(lambda: self.delete(topic), lambda: self.create(topic))
            case "delete records":
                offset = rng.randint(1, 30)
                return Command(lambda: self.delete_records(place, offset))
            case "unregister":
                return Command(
                    lambda: self._send(
                        f"unregister {node_of(machine)}",
                        ApiKey.UNREGISTER_BROKER,
                        {"broker_id": node_of(machine)},
                    )
                )
        return None

    async def create(self, topic: str) -> None:
        configs = {"min.insync.replicas": str(self._plan.min_isr)} | configs_of(self._plan)
        wanted = {
            "name": topic,
            "num_partitions": 1 if topic == SCRATCH else 2,
            "replication_factor": 2 if topic == PAIRS else 3,
            "configs": [{"name": name, "value": value} for name, value in configs.items()],
        }
        await self._send(
            f"create {topic}", ApiKey.CREATE_TOPICS, {"topics": [wanted], "timeout": REQUEST_MS_MAX}
        )

    async def delete(self, topic: str) -> None:
        if (known := self.cluster.newest.topics.get(topic)) is not None:
            self.cluster.losses.deleted_topics.add(known.topic_id)
            fields = {
                "topics": [{"name": None, "topic_id": known.topic_id}],
                "timeout": REQUEST_MS_MAX,
            }
            await self._send(f"delete {topic}", ApiKey.DELETE_TOPICS, fields)

    async def delete_records(self, place: Place, offset: int) -> None:
        state = self.cluster.places().get(place)
        # The request has no topic id.
        if state is not None and state.leader > 0 and place.topic in (ORDERS, PAIRS):
            below = self.cluster.losses.deleted_below
            below[place] = max(below[place], offset)
            fields = {
                "topics": [
                    {
                        "name": place.topic,
                        "partitions": [{"partition_index": place.partition, "offset": offset}],
                    }
                ],
                "timeout": 1000,
            }
            await self._send(
                f"delete {place} below {offset}",
                ApiKey.DELETE_RECORDS,
                fields,
                self.cluster.machine_of(state.leader),
            )

    async def reassign(self, place: Place, target: list[int] | None) -> None:
        topics = [
            {
                "name": place.topic,
                "partitions": [{"partition_index": place.partition, "replicas": target}],
            }
        ]
        said = f"reassign {place} to {target or 'what it was'}"
        await self._send(
            said,
            ApiKey.ALTER_PARTITION_REASSIGNMENTS,
            {"topics": topics, "timeout": REQUEST_MS_MAX},
        )

    async def move(self, place: Place, machine: int, mount: str) -> None:
        fields = {
            "dirs": [
                {"path": mount, "topics": [{"name": place.topic, "partitions": [place.partition]}]}
            ]
        }
        await self._send(
            f"move {place} to {mount} of machine {machine}",
            ApiKey.ALTER_REPLICA_LOG_DIRS,
            fields,
            machine,
        )

    async def consent(self) -> None:
        """Ask for unclean elections in all leaderless partitions, whichever replicas are away."""
        leaderless = [place for place, state in self.cluster.places().items() if state.leader < 0]
        self.cluster.losses.consents.update(leaderless)
        await self.elect(leaderless, UNCLEAN)

    async def elect(self, places: Iterable[Place], election_type: int) -> None:
        for place in places:
            topics = [{"topic": place.topic, "partitions": [place.partition]}]
            fields = {
                "election_type": election_type,
                "topic_partitions": topics,
                "timeout": REQUEST_MS_MAX,
            }
            answer = await self._send(
                f"elect {'uncleanly' if election_type else 'the preferred leader'} in {place}",
                ApiKey.ELECT_LEADERS,
                fields,
            )
            for topic in (
                answer.replica_election_results
                if answer is not None and election_type == UNCLEAN
                else ()
            ):
                result = topic.partition_result[0]
                self.cluster.note(
                    f"election in {place}: {ErrorCode(result.error_code).name} "
                    f"{result.error_message or ''}"
                )

    async def _send(
        self, said: str, api_key: ApiKey, fields: dict[str, Any], machine: int | None = None
    ) -> Fields | None:
        self.cluster.note(f"command: {said}")
        with contextlib.suppress(Gone, PeerUnreachable):
            return await (
                self.ask_anyone(api_key, fields)
                if machine is None
                else self.ask(self.cluster.port_of(machine), api_key, fields)
            )
        return None


async def carry_out(
    command: Command, rng: random.Random, interrupt: Callable[[int | None], Awaitable[None]]
) -> None:
    """Give a command in one of the ways that people do.

    `interrupt` kills a machine, or the active controller, and starts it again.
    """
    way = rng.choice(
        (
            "once",
            "repeated",
            "cancelled",
            "cancelled and repeated",
            "interrupted",
            "interrupted and repeated",
        )
    )
    steps: list[Step] = [command.give]
    if way.startswith("cancelled") and command.cancel is not None:
        steps.append(command.cancel)
    if way.startswith("interrupted"):
        steps.append(lambda: interrupt(command.machine))
    if way.endswith("repeated"):
        steps.append(command.give)
    begun = []
    for step in steps:  # The next step does not wait for a response.
        begun.append(asyncio.ensure_future(step()))
        await asyncio.sleep(rng.choice((0.005, 0.02, 0.2, 2.0)) * rng.random())
    await asyncio.gather(*begun)
