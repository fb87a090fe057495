"""Transcripts of the controller: commands, `----`, output.

REWRITE_TRANSCRIPTS=1 writes the actual output into them.
"""

from __future__ import annotations

import asyncio
import os
import pathlib

import pytest
from controller_world import World, alter_partition, create_topics, fields, topic

from raftlog.base.errors import ApiError, ErrorCode
from raftlog.node.core.metadata.features import SUPPORTED_FEATURES
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage
from raftlog.node.core.metadata.replay import apply_batch
from raftlog.node.quorum.states import VoterProgress
from raftlog.testing.simulation.virtual_time import run

TRANSCRIPTS = sorted(pathlib.Path(__file__).parent.glob("*.txt"))
SETTLE_MS = 20  # Virtual. Longer than any delay before a commit, shorter than any grace period.


def ids(text: str) -> tuple[int, ...]:
    return tuple(int(word) for word in text.split(",") if word)


class Transcript:
    """Runs the commands of a transcript, one method each.

    `said` collects the responses in the order in which they arrive.
    """

    def __init__(self) -> None:
        self.world = World()
        self.said: list[str] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._shown: dict[tuple[str, int], object] = {}

    async def execute(self, line: str) -> None:
        command, *words = line.split()
        names = [word for word in words if "=" not in word]
        options = dict(word.split("=", 1) for word in words if "=" in word)
        await getattr(self, f"do_{command}")(names, options)
        await asyncio.sleep(SETTLE_MS / 1000)

    def _say_later(self, label, asked, show) -> None:
        async def later() -> None:
            code, reply = await asked
            self.said.append(
                f"{label}: {show(reply)}" if code is ErrorCode.none else f"{label}: {code.name}"
            )

        task = asyncio.get_running_loop().create_task(later())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _changes(self) -> list[str]:
        """Return the partitions that have changed since the last call."""
        now = {
            (name, p): partition
            for name, item in self.world.image.topics.items()
            for p, partition in item.partitions.items()
        }
        lines = []
        for key, partition in sorted(now.items()):
            if self._shown.get(key) != partition:
                state = " recovering" if partition.recovery_state else ""
                state += f" elr={','.join(map(str, partition.elr))}" if partition.elr else ""
                state += (
                    f" last={','.join(map(str, partition.last_known_elr))}"
                    if partition.last_known_elr
                    else ""
                )
                state += (
                    f" adding={','.join(map(str, partition.adding))}" if partition.adding else ""
                )
                state += (
                    f" removing={','.join(map(str, partition.removing))}"
                    if partition.removing
                    else ""
                )
                isr = ",".join(map(str, partition.isr))
                replicas = ",".join(map(str, partition.replicas))
                lines.append(
                    f"{key[0]}-{key[1]} leader={partition.leader} isr={isr} replicas={replicas} "
                    f"epochs={partition.leader_epoch}/{partition.partition_epoch}{state}"
                )
        lines += [f"{name}-{p} gone" for name, p in sorted(self._shown.keys() - now.keys())]
        self._shown = dict(now)
        return lines

    async def do_settings(self, names, options):
        self.world = World(
            **{
                name: int(value) if value.isdigit() else value == "true"
                for name, value in options.items()
            }
        )

    async def do_elect_controller(self, names, options):
        self.world.log.elect(self.world.controllers[int(names[0])] if names else None)

    async def do_up(self, names, options):
        await self.world.up(*map(int, names), rack=options.get("rack"))

    async def do_start(self, names, options):
        """Start a new process of a broker. `clean=yes`: the one before was stopped cleanly."""
        for name in names:
            self.world.process(
                int(name), options.get("rack"), is_clean=options.get("clean") == "yes"
            )

    async def do_register(self, names, options):
        changes = dict(options)
        for name in names:
            broker = self.world.brokers[int(name)]
            if "directories" in changes:
                changes["log_dirs"] = (broker.directory,) * int(changes.pop("directories"))
            if "metadata_version" in changes:
                level = int(changes.pop("metadata_version"))
                ranges = {**SUPPORTED_FEATURES, "metadata.version": (level, level)}
                changes["features"] = [
                    fields(name=name, min_supported_version=low, max_supported_version=high)
                    for name, (low, high) in ranges.items()
                ]
            self._say_later(
                f"register {name}",
                self.world.register(broker, **changes),
                lambda reply: f"epoch={reply['broker_epoch']}",
            )

    async def do_heartbeat(self, names, options):
        flags = {
            name: True for name in ("fence", "shut_down", "behind") if options.get(name) == "yes"
        }

        def show(reply):
            told = [
                name for name in ("is_caught_up", "is_fenced", "should_shut_down") if reply[name]
            ]
            return " ".join(told) or "-"

        for name in names:
            broker = self.world.brokers[int(name)]
            if "offline" in options:
                flags["offline"] = (broker.directory,)
            self._say_later(f"heartbeat {name}", self.world.heartbeat(broker, **flags), show)

    async def do_disconnect(self, names, options):
        for name in names:
            self.world.brokers[int(name)].connection.close()

    async def do_reconnect(self, names, options):
        for name in names:
            self.world.brokers[int(name)].connection = type(
                self.world.brokers[int(name)].connection
            )()

    async def do_peer_closed(self, names, options):
        for callback in self.world.log.peer_callbacks:
            callback(int(names[0]))

    async def do_raft_hears(self, names, options):
        """From now on these voters respond to the active controller's Raft messages."""
        for name in names:
            now_ms = self.world.clock.wall_ms()
            self.world.log.voters[int(name)] = VoterProgress(int(name), 0, now_ms, now_ms)

    async def do_wait(self, names, options):
        await asyncio.sleep((int(names[0]) - SETTLE_MS) / 1000)

    async def do_create(self, names, options):
        assign = options.pop("assign", None)
        validate_only = options.pop("validate_only", "no") == "yes"
        partitions = int(options.pop("partitions", -1))
        factor = int(options.pop("factor", -1))
        assignments = None if assign is None else [ids(part) for part in assign.split(";")]
        asked = [
            topic(
                name, partitions=partitions, factor=factor, assignments=assignments, configs=options
            )
            for name in names
        ]
        self._say_later(
            "create",
            self.world.ask(19, create_topics(*asked, validate_only=validate_only)),
            self._results("topics"),
        )

    @staticmethod
    def _results(key):
        def show(reply):
            return "; ".join(
                (
                    f"{item['name']} {ErrorCode(item['error_code']).name} "
                    f"{item.get('error_message') or ''}"
                ).strip()
                for item in reply[key]
            )

        return show

    async def do_delete(self, names, options):
        request = fields(topic_names=tuple(names), topics=(), timeout=1000)
        self._say_later("delete", self.world.ask(20, request), self._results("responses"))

    async def do_add_partitions(self, names, options):
        assign = options.get("assign")
        assignments = (
            None
            if assign is None
            else tuple(fields(broker_ids=ids(part)) for part in assign.split(";"))
        )
        asked = fields(name=names[0], count=int(options["count"]), assignments=assignments)
        request = fields(
            topics=(asked,), timeout=1000, validate_only=options.get("validate_only") == "yes"
        )
        self._say_later("add partitions", self.world.ask(37, request), self._results("results"))

    async def do_alter(self, names, options):
        broker = self.world.brokers[int(names[0])]
        name, partition = names[1].rsplit("-", 1)
        isr = ids(options.pop("isr"))
        changes = {key: int(value) for key, value in options.items()}
        request = alter_partition(
            broker, self.world.active.image, name, int(partition), isr, **changes
        )

        def show(reply):
            item = reply["topics"][0]["partitions"][0]
            if item["error_code"] != 0:
                return ErrorCode(item["error_code"]).name
            epochs = f"{item['leader_epoch']}/{item['partition_epoch']}"
            return (
                f"leader={item['leader_id']} isr={','.join(map(str, item['isr']))} epochs={epochs}"
            )

        self._say_later(f"alter {names[1]}", self.world.ask(56, request), show)

    async def do_reassign(self, names, options):
        """Reassign partitions, as in `t-0=4,5 t-1=`.

        No replicas: cancel the reassignment. `factor=fixed`: keep the replication factor.
        """
        fixed = options.pop("factor", None) == "fixed"
        topics: dict[str, list[object]] = {}
        for name, replicas in options.items():
            asked = fields(
                partition_index=int(name.rsplit("-", 1)[1]),
                replicas=None if replicas == "" else ids(replicas.replace("-", "")),
            )
            topics.setdefault(name.rsplit("-", 1)[0], []).append(asked)
        request = fields(
            topics=tuple(
                fields(name=name, partitions=tuple(partitions))
                for name, partitions in topics.items()
            ),
            allow_replication_factor_change=not fixed,
            timeout=1000,
        )

        def show(reply):
            return "; ".join(
                (
                    f"{item['name']}-{part['partition_index']} "
                    f"{ErrorCode(part['error_code']).name} {part['error_message'] or ''}"
                ).strip()
                for item in reply["responses"]
                for part in item["partitions"]
            )

        self._say_later("reassign", self.world.ask(45, request), show)

    async def do_reassignments(self, names, options):
        """List the reassignments in progress, all or of the named partitions."""
        wanted = tuple(
            fields(name=name.rsplit("-", 1)[0], partition_indexes=(int(name.rsplit("-", 1)[1]),))
            for name in names
        )

        def show(reply):
            return "; ".join(
                f"{item['name']}-{part['partition_index']} "
                f"replicas={','.join(map(str, part['replicas']))} "
                f"adding={','.join(map(str, part['adding_replicas']))} "
                f"removing={','.join(map(str, part['removing_replicas']))}"
                for item in reply["topics"]
                for part in item["partitions"]
            )

        self._say_later(
            "reassignments", self.world.ask(46, fields(topics=wanted or None, timeout=1000)), show
        )

    async def do_brokers_report(self, names, options):
        """Brokers that start from now on say that they report their logs."""
        self.world.are_logs_reported = True

    async def do_report(self, names, options):
        """Report a replica's log: `report 1 t-0 log=EPOCH/END`.

        The options are `durable=yes`, `doubtful=yes` and `uncommitted=EPOCH/START,...`.

        `epochs=EPOCH/START,...` also has committed epochs, which an earlier release leaves out.
        `committed=OFFSET` is the high watermark. An earlier release does not report it: that is -1.
        """
        broker = self.world.brokers[int(names[0])]
        name, _, index = names[1].rpartition("-")
        topic = self.world.image.topics[name]
        last_epoch, end_offset = map(int, options["log"].split("/"))
        listed = options.get("epochs") or options.get("uncommitted", "")
        epochs = [tuple(map(int, entry.split("/"))) for entry in listed.split(",") if entry]
        first_uncommitted = min((start for _, start in epochs), default=end_offset)
        log = fields(
            topic_id=topic.topic_id,
            partition_index=int(index),
            leader_epoch=topic.partitions[int(index)].leader_epoch,
            last_epoch=last_epoch,
            end_offset=end_offset,
            was_durable="durable" in options,
            is_doubtful="doubtful" in options,
            last_epochs=[fields(epoch=epoch, start_offset=start) for epoch, start in epochs],
            high_watermark=int(options.get("committed", first_uncommitted)),
        )
        code, _ = await self.world.ask(
            32002, fields(broker_id=broker.node_id, broker_epoch=broker.epoch, logs=(log,))
        )
        assert code is ErrorCode.none

    async def do_elect_leaders(self, names, options):
        wanted = tuple(
            fields(topic=name.rsplit("-", 1)[0], partitions=(int(name.rsplit("-", 1)[1]),))
            for name in names[1:]
        )
        request = fields(
            election_type={"preferred": 0, "unclean": 1}[names[0]],
            topic_partitions=wanted or None,
            timeout=1000,
        )

        def show(reply):
            return "; ".join(
                f"{item['topic']}-{part['partition_id']} {ErrorCode(part['error_code']).name}"
                for item in sorted(
                    reply["replica_election_results"], key=lambda item: item["topic"]
                )
                for part in item["partition_result"]
            )

        self._say_later("elect", self.world.ask(43, request), show)

    async def do_preview(self, names, options):
        """`preview t-0` asks whom an unclean election would elect."""
        topic, _, index = names[0].rpartition("-")
        request = fields(topic_partitions=(fields(topic=topic, partitions=(int(index),)),))

        def show(reply):
            return " ".join(str(winner["broker_id"]) for winner in reply["winners"]) or "nobody"

        self._say_later("preview", self.world.ask(32006, request), show)

    async def do_config(self, names, options):
        configs = tuple(
            fields(name=name, value=value or None, config_operation=0 if value else 1)
            for name, value in options.items()
        )
        resource = fields(resource_type=2, resource_name=names[0], configs=configs)
        request = fields(resources=(resource,), validate_only=False)

        def show(reply):
            item = reply["responses"][0]
            return f"{ErrorCode(item['error_code']).name} {item['error_message'] or ''}".strip()

        self._say_later("config", self.world.ask(44, request), show)

    async def do_configs(self, names, options):
        self.said.append(f"{names[0]} {dict(self.world.image.topic_configs(names[0]))}")

    async def do_producer_ids(self, names, options):
        broker = self.world.brokers[int(names[0])]
        request = fields(broker_id=broker.node_id, broker_epoch=broker.epoch)
        self._say_later(
            "producer ids",
            self.world.ask(67, request),
            lambda reply: f"{reply['producer_id_start']}+{reply['producer_id_len']}",
        )

    async def do_unregister(self, names, options):
        self._say_later(
            f"unregister {names[0]}",
            self.world.ask(64, fields(broker_id=int(names[0]))),
            lambda reply: "done",
        )

    async def do_hold(self, names, options):
        """Leave new entries uncommitted."""
        self.world.log.hold = True

    async def do_release(self, names, options):
        self.world.log.hold = False
        self.world.log.refuses = False
        self.world.log.release()

    async def do_refuse(self, names, options):
        """Let the log refuse new entries."""
        self.world.log.refuses = True

    async def do_entries(self, names, options):
        """Show the number of records in each entry of this epoch, except the bootstrap entry."""
        counts = [
            len(batch.records)
            for batch in self.world.log.batches
            if batch.epoch == self.world.log.epoch and batch.records
        ]
        self.said.append("entries " + " ".join(map(str, counts[1:])))

    async def do_brokers(self, names, options):
        for node_id, broker in sorted(self.world.image.brokers.items()):
            state = "fenced" if broker.fenced else "unfenced"
            leaving = " leaving" if broker.in_controlled_shutdown else ""
            self.said.append(f"broker {node_id} epoch={broker.epoch} {state}{leaving}")


def check_equal_images(world: World) -> None:
    """Check that all controllers have the same image, and that a snapshot gives it too."""
    first, second = (controller.image for controller in world.controllers.values())
    assert first == second
    copy, _ = apply_batch(
        MetadataImage(), first.snapshot_records(), offset=first.offset, epoch=first.epoch
    )
    assert copy == first
    assert not world.log.open or world.log.hold
    if not world.log.hold and world.log.active is not None:
        assert world.active._decisions.image is world.active.image


async def play(text: str) -> str:
    """Run the transcript. Return it with the actual output: responses, then changed partitions."""
    transcript = Transcript()
    blocks = []
    for block in text.strip("\n").split("\n\n"):
        commands = block.split("\n----")[0]
        transcript.said.clear()
        for command in commands.splitlines():
            if not command.startswith("#"):
                await transcript.execute(command)
        blocks.append("\n".join([commands, "----", *transcript.said, *transcript._changes()]))
        check_equal_images(transcript.world)
    return "\n\n".join(blocks) + "\n"


@pytest.mark.parametrize("path", TRANSCRIPTS, ids=lambda path: path.stem)
def test_transcript(path: pathlib.Path) -> None:
    text = path.read_text()
    played = run(play(text))
    if os.environ.get("REWRITE_TRANSCRIPTS"):
        path.write_text(played)
    assert played == text


def test_a_request_without_an_active_controller_fails() -> None:
    async def main() -> None:
        world = World()
        with pytest.raises(ApiError):
            world.handle(
                world.controllers[1], 19, create_topics(topic("t", partitions=1, factor=1))
            )
        delta = MetadataDelta()
        assert delta.empty

    run(main())
