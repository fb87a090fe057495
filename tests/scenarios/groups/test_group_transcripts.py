"""Transcripts of groups: commands, `----`, output.

REWRITE_TRANSCRIPTS=1 writes the actual output into them.
"""

from __future__ import annotations

import dataclasses
import os
import pathlib
from collections import Counter

import pytest
from group_world import GROUP, Client, World, subscription

from raftlog.base.errors import ApiError, ErrorCode
from raftlog.base.protocol.batches import decode_records
from raftlog.base.protocol.consumer_protocol import encode_assignment, read_assignment
from raftlog.node.core.coordinators.groups.classic.group import ClassicGroup
from raftlog.node.core.coordinators.groups.classic.requests import JoinReply, MemberIdentity
from raftlog.node.core.coordinators.groups.codec import decode
from raftlog.node.core.coordinators.groups.consumer.group import ConsumerGroup
from raftlog.node.core.coordinators.groups.offsets import CommitRequest, TopicOffset
from raftlog.node.core.coordinators.groups.views import list_groups
from raftlog.node.core.coordinators.steps import completed

TRANSCRIPTS = sorted(pathlib.Path(__file__).parent.glob("*.txt"))


class Transcript:
    """Runs the commands of a transcript, one method each."""

    def __init__(self) -> None:
        self.world = World()
        self._read = 0

    def execute(self, line: str) -> list[str]:
        command, *words = line.split()
        names = [word for word in words if "=" not in word]
        options = dict(word.split("=", 1) for word in words if "=" in word)
        said = getattr(self, f"do_{command}")(names, options) or []
        answers = self.world.answers
        self.world.answers = []
        return [*said, *(self._answer(name, reply) for name, reply in answers)]

    def _answer(self, name: str, reply: object) -> str:
        if isinstance(reply, JoinReply):
            if reply.error is not ErrorCode.none:
                return f"{name}: join {reply.error.name} {reply.member_id}".rstrip()
            members = ",".join(member.member_id for member in reply.members)
            skip = " skip" if reply.skip_assignment else ""
            told = (
                f"generation={reply.generation} protocol={reply.protocol} leader={reply.leader} "
                f"members={members}{skip}"
            )
            return f"{name}: joined {reply.member_id} {told}"
        if reply.error is not ErrorCode.none:
            return f"{name}: sync {reply.error.name}"
        if consumers := _read_consumers(reply.assignment):
            return f"{name}: assigned {consumers}"
        return f"{name}: assigned {reply.assignment.decode()!r}"

    def do_limits(self, names, options):
        self.world = World(
            group_max_size=int(options.get("size", 1000)),
            group_initial_rebalance_delay_ms=int(options.get("delay", 0)),
            offsets_retention_minutes=int(options.get("retention_minutes", 10)),
        )

    def do_join(self, names, options):
        topics = options.get("topics", "t").split(",")
        owned = _partitions(options["owned"]) if "owned" in options else None
        protocols = tuple(
            (name, subscription(*topics, owned=owned))
            for name in options.get("protocols", "range").split(",")
        )
        for name in names:
            self.world.join(
                name,
                protocols=protocols,
                instance=options.get("instance"),
                session_ms=int(options.get("session", 10_000)),
                rebalance_ms=int(options.get("rebalance", 60_000)),
                version=int(options.get("version", 9)),
                protocol_type=options.get("type", "consumer"),
            )

    # -- the consumer protocol

    def do_consumer_limits(self, names, options):
        known = self.world.settings
        self.world.settings = dataclasses.replace(
            known,
            group_consumer_max_size=int(options.get("size", known.group_consumer_max_size)),
            group_consumer_session_timeout_ms=int(
                options.get("session", known.group_consumer_session_timeout_ms)
            ),
            group_consumer_migration_policy=options.get(
                "policy", known.group_consumer_migration_policy
            ),
        )

    def do_topics(self, names, options):
        """Set the topics and their numbers of partitions."""
        self.world.set_topics({name: int(count) for name, count in options.items()})

    def do_beat(self, names, options):
        """Send heartbeats of the consumer protocol.

        `full` sends all fields; with `owned=keep` the member does not revoke partitions yet.
        """
        sent = {}
        if "rebalance" in options:
            sent["rebalance_timeout_ms"] = int(options["rebalance"])
        for option, field in (("assignor", "server_assignor"), ("rack", "rack_id")):
            if option in options:
                sent[field] = options[option]
        if "version" in options:
            sent["version"] = int(options["version"])
        is_full = True if "full" in names else None
        return [self._beat(name, options, dict(sent), is_full) for name in names if name != "full"]

    def _beat(self, name, options, sent, is_full):
        one = self.world.consumer(name)
        one.member_id = options.get("id", one.member_id)
        one.instance = options.get("instance", one.instance)
        if "topics" in options:
            one.topics = sent["topics"] = tuple(sorted(filter(None, options["topics"].split(","))))
        if "regex" in options:
            one.regex = sent["regex"] = options["regex"]
        epoch = int(options["epoch"]) if "epoch" in options else None
        reply = self.world.beat(
            name, is_full=is_full, epoch=epoch, is_slow=options.get("owned") == "keep", **sent
        )
        if reply is None:
            return f"{name}: waits"
        if isinstance(reply, ApiError):
            return f"{name}: {reply.code.name}: {reply}"
        given = "" if reply.assignment is None else f" assigned={self._names(reply.assignment)}"
        return f"{name}: epoch={reply.member_epoch}{given}"

    def _names(self, partitions):
        names = self.world.image.topic_names
        return (
            ",".join(
                sorted(
                    f"{names.get(topic_id, '?')}-{number}"
                    for topic_id, numbers in partitions.items()
                    for number in numbers
                )
            )
            or "-"
        )

    def do_quit(self, names, options):
        """Let consumers leave. `static`: they will return."""
        epoch = -2 if "static" in names else -1
        return [
            line
            for name in names
            if name != "static"
            for line in self.do_beat([name], {"epoch": str(epoch)})
        ]

    def do_crash(self, names, options):
        """Restart a consumer. It knows nothing and may get another member id."""
        for name in names:
            one = self.world.consumer(name)
            one.epoch = 0
            one.owned = {}
            one.told = None
            one.member_id = options.get("id", one.member_id)

    def do_resolve(self, names, options):
        return ["resolved " + " ".join(self.world.resolve())]

    def do_members(self, names, options):
        """Show each member's epoch, state, owned and revoked partitions, and target."""
        group = self.world.shard.require_type(GROUP, ConsumerGroup)
        said = [f"{group.state.value} epoch={group.epoch} target={group.target_epoch}"]
        for member_id, member in group.members.items():
            current = member.current
            revoking = f" revoking={self._names(current.revoking)}" if current.revoking else ""
            kind = " classic" if member.is_classic else ""
            target = self._names(group.targets.get(member_id, {}))
            state = current.state.name.lower()
            said.append(
                f"{member_id}{kind}: epoch={current.epoch} {state} "
                f"owns={self._names(current.assigned)}{revoking} target={target}"
            )
        return said

    def do_list(self, names, options):
        states = frozenset(options.get("states", "").split(",")) - {""}
        types = frozenset(options.get("types", "").split(",")) - {""}
        return [
            " ".join(listed.values())
            for listed in list_groups(self.world.shard, states=states, types=types)
            if listed
        ] or ["none"]

    def do_fetch(self, names, options):
        """Fetch offsets as a member."""
        try:
            completed(
                self.world.shard.fetch(
                    GROUP,
                    self.world.image,
                    member_id=options.get("member"),
                    epoch=int(options.get("epoch", -1)),
                )
            )
        except ApiError as error:
            return [f"fetch {error.code.name}"]
        return ["fetch none"]

    def do_commit_as(self, names, options):
        offset = TopicOffset(options.get("topic", "t"), 0, int(options["offset"]), -1, "")
        version = int(options.get("version", 9))
        code = self.world.commit_as(names[0], int(options["epoch"]), offset, version=version)
        return [f"commit {_name(code)}"]

    def do_log(self, names, options):
        """Show the types of the records written since the last call."""
        written = [
            decode(record.key or b"", record.value)
            for record in decode_records(b"".join(self.world.log[self._read :]))
        ]
        self._read = len(self.world.log)
        kinds = [
            type(record.key).__name__.removesuffix("Key")
            + ("" if record.value is not None else " deleted")
            for record in written
            if record
        ]
        return [f"{count} {kind}" for kind, count in Counter(kinds).items()]

    def do_restart(self, names, options):
        """Restart a classic member. It forgets its member id."""
        for name in names:
            self.world.client(name).restart()

    def do_sync(self, names, options, assignments=None, instance=None):
        generation = options.pop("generation", None)
        instance = options.pop("instance", instance)
        assignments = assignments or {name: text.encode() for name, text in options.items()}
        for name in names:
            number = None if generation is None else int(generation)
            self.world.sync(name, instance=instance, assignments=assignments, generation=number)

    def do_assign(self, names, options):
        """Let the leader send assignments in the consumer format."""
        instance = options.pop("instance", None)
        self.do_sync(names, {}, {name: _encoded(text) for name, text in options.items()}, instance)

    def do_heartbeat(self, names, options):
        generation = int(options["generation"]) if "generation" in options else None
        codes = [
            self.world.heartbeat(name, instance=options.get("instance"), generation=generation)
            for name in names
        ]
        return [f"{name}: heartbeat {_name(code)}" for name, code in zip(names, codes, strict=True)]

    def do_leave(self, names, options):
        leaving = [MemberIdentity(self.world.client(name).member_id, None) for name in names]
        leaving += [
            MemberIdentity("", instance)
            for instance in options.get("instances", "").split(",")
            if instance
        ]
        return ["left " + " ".join(map(_name, self.world.leave(*leaving) or [None]))]

    def do_commit(self, names, options):
        name = names[0] if names else None
        generation = int(options["generation"]) if "generation" in options else None
        code = self.world.commit(
            name,
            int(options["offset"]),
            topic=options.get("topic", "t"),
            metadata=options.get("metadata", ""),
            generation=generation,
        )
        return [f"commit {_name(code)}"]

    def do_send(self, names, options):
        """Let a producer commit an offset in its transaction.

        It uses the identity of a member of either protocol, or no identity.
        """
        member = self.world.clients.get(options.get("member", ""), Client(""))
        request = CommitRequest(
            member_id=options.get("id", member.member_id),
            group_instance_id=options.get("instance"),
            generation=int(options.get("generation", member.generation)),
            offsets=(
                TopicOffset(
                    options.get("topic", "t"),
                    0,
                    int(options["offset"]),
                    -1,
                    options.get("metadata", ""),
                ),
            ),
        )
        return [f"send {_name(self.world.commit_in_transaction(int(names[0]), request))}"]

    def do_end(self, names, options):
        """End a producer's transaction: `commit` or `abort`."""
        self.world.end_transaction(
            int(names[0]), committed={"commit": True, "abort": False}[names[1]]
        )

    def do_offset(self, names, options):
        topic = options.get("topic", "t")
        unstable = (
            " unstable" if (topic, 0) in self.world.shard.offsets.pending.of_group(GROUP) else ""
        )
        return [f"offset {self.world.committed(topic)}{unstable}"]

    def do_wait(self, names, options):
        self.world.wait(int(names[0]))

    def do_clock(self, names, options):
        """Set the wall clock some minutes ahead of the right time, or back."""
        self.world.ahead_ms = int(names[0]) * 60_000

    def do_hold(self, names, options):
        self.world.hold = True

    def do_settle(self, names, options):
        self.world.hold = False
        self.world.settle(ErrorCode[names[0]] if names else ErrorCode.none)

    def do_failover(self, names, options):
        self.world.failover()

    def do_delete(self, names, options):
        return [f"delete {_name(self.world.delete())}"]

    def do_delete_offset(self, names, options):
        return [_name(self.world.delete_offset(options.get("topic", "t")))]

    def do_expire(self, names, options):
        """Look for offsets past their retention now, not only at the next regular check."""
        self.world.shard.retention_checks_ms.clear()
        self.world.expire()

    def do_group(self, names, options):
        found = self.world.shard.find(GROUP)
        if found is None:
            return ["no group"]
        if isinstance(found, ConsumerGroup):
            return self.do_members(names, options)
        group = self.world.shard.require_type(GROUP, ClassicGroup)
        return [
            f"{group.state.value} {group.protocol_type or '-'} {' '.join(group.members)}".rstrip()
        ]


def _name(code: ErrorCode | None) -> str:
    """None: the request waits until earlier records are committed."""
    return "waits" if code is None else code.name


def _partitions(text: str) -> dict[str, list[int]]:
    """Return the partitions of `t-0,t-1` by topic."""
    found: dict[str, list[int]] = {}
    for name in text.split(","):
        topic, _, number = name.rpartition("-")
        found.setdefault(topic, []).append(int(number))
    return found


def _encoded(text: str) -> bytes:
    return encode_assignment(_partitions(text), version=0)


def _read_consumers(assignment: bytes) -> str:
    """Return the partitions of an assignment in the consumer format, or ""."""
    if not assignment.startswith(b"\0") or len(assignment) < 6:
        return ""
    partitions = read_assignment(assignment)
    return (
        ",".join(
            sorted(
                f"{topic}-{number}" for topic, numbers in partitions.items() for number in numbers
            )
        )
        or "-"
    )


def play(text: str) -> str:
    """Run the transcript. Return it with the actual output."""
    transcript = Transcript()
    blocks = []
    for block in text.strip("\n").split("\n\n"):
        commands = block.split("\n----")[0]
        said = [
            line
            for command in commands.splitlines()
            if not command.startswith("#")
            for line in transcript.execute(command)
        ]
        blocks.append("\n".join([commands, "----", *said]))
    return "\n\n".join(blocks) + "\n"


@pytest.mark.parametrize("path", TRANSCRIPTS, ids=lambda path: path.stem)
def test_transcript(path: pathlib.Path) -> None:
    text = path.read_text()
    played = play(text)
    if os.environ.get("REWRITE_TRANSCRIPTS"):
        path.write_text(played)
    assert played == text
