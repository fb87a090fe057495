"""One run: load, the loss of all nodes, the restore, and the verdict.

See `scripts/chaos-restore --help`.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import psutil
from clusters.local_cluster import HOST, NodeEnded, wait_until
from confluent_kafka import KafkaException, Producer

from raftlog import Admin, ClientError
from raftlog.base.errors import ObjectMissing
from raftlog.clients.children.processes import (
    kill_processes,
    raftlog_command,
    start_process,
    stop_processes,
)
from raftlog.node.core.archive.progress import positions_of
from raftlog.node.storage.archive.archived_backups import read_reports
from raftlog.node.storage.archive.archived_cluster import read_state
from raftlog.node.storage.archive.archived_restore_points import (
    list_restore_points,
    read_restore_point,
)
from raftlog.node.storage.stores.opening import open_url
from raftlog.ops.local.ports import free_ports
from total_loss.clients import (
    PARTITION_COUNT,
    TIMEOUT_S,
    TOPICS,
    TRANSACTIONAL_IDS,
    ask_registry,
    now_ms,
)
from total_loss.compare import Comparison, Event, read_all

# A transaction on this topic stays open, and its producer outlives the cluster.
HELD: Final = "held"
# It is not tiered, because the transaction would then hold all restore points back.
QUIET_EXTRA_S: Final = 2.0
PAUSE_S: Final = 0.5
PROBLEMS_SHOWN: Final = 20
SETTINGS: Final = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
    "offsets.topic.num.partitions": 2,
    "transaction.state.log.num.partitions": 2,
    "group.initial.rebalance.delay.ms": 0,
    "log.retention.check.interval.ms": 1000,
    "log.cleaner.backoff.ms": 1000,
}


class Run:
    """The restored cluster has the ports of the lost one."""

    def __init__(self, options: argparse.Namespace, directory: Path) -> None:
        self.options = options
        self.directory = directory
        self.port = (
            options.base_port or free_ports(3 * max(options.nodes, options.restored_nodes) + 1)[0]
        )
        self.registry_port = self.port + 3 * max(options.nodes, options.restored_nodes)
        self.servers = f"{HOST}:{self.port}"
        self.registry_url = f"http://{HOST}:{self.registry_port}"
        self.archive = directory / "archive"

    @contextmanager
    def _cluster(self, name: str, *more: str) -> Iterator[subprocess.Popen[bytes]]:
        settings = {**SETTINGS, "archive.interval.ms": round(self.options.interval * 1000)}
        # A node that gets no processor for a while is not taken for dead.
        if self.options.unhurried:
            settings["broker.session.timeout.ms"] = round(TIMEOUT_S * 1000)
        arguments = [
            "--dir",
            str(self.directory / name),
            "--no-console",
            "--registry",
            "--registry-port",
            str(self.registry_port),
            *more,
        ]
        log = self.directory / f"{name}.log"
        process = start_process(
            raftlog_command(
                "up", *arguments, *(f"--set={key}={value}" for key, value in settings.items())
            ),
            log,
        )

        def is_ready() -> bool:
            if process.poll() is not None:
                raise NodeEnded(f"raftlog up has ended: {log.read_text(encoding='utf-8')}")
            with suppress(OSError):
                return ask_registry(self.registry_url, "/subjects") is not None
            return False

        try:
            _wait_for(is_ready, f"the {name} cluster")
            yield process
        finally:
            stop_processes([process])

    def _history(self) -> list[Event]:
        return [
            json.loads(line)
            for line in (self.directory / "history.jsonl")
            .read_text(encoding="utf-8")
            .split("\n")[:-1]
        ]

    def _load(self, stack: ExitStack) -> float:
        """Start the clients, and return when it is time for the loss.

        The result is the time before which nothing may be lost.
        """
        output = stack.enter_context((self.directory / "history.jsonl").open("wb"))
        command = [sys.executable, "-m", "total_loss.clients", self.servers, self.registry_url]
        command.append(str(self.options.slowdown))
        clients = stack.enter_context(
            subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=output, cwd=Path(__file__).parents[1]
            )
        )
        stack.callback(kill_processes, [clients])

        def all_work() -> bool:
            if clients.poll() is not None:
                raise NodeEnded("a client has failed")
            return len({event["kind"] for event in self._history()}) == len(
                ("record", "commit", "begin", "end", "schema", "acl")
            )

        _wait_for(all_work, "the clients")
        time.sleep(self.options.seconds)
        all_work()
        if self.options.quiet:
            clients.communicate(timeout=TIMEOUT_S)
            time.sleep(QUIET_EXTRA_S + (0 if self.options.unhurried else self.options.interval))
        if not self.options.unhurried:
            return float(now_ms() - self.options.interval * 1000)
        safe_ms = now_ms()
        acl_count = sum(event["kind"] == "acl" for event in self._history())
        if not self.options.quiet:
            _wait_for(lambda: all_work() and self._has_markers(safe_ms), "the next transactions")
        marked_ms = now_ms()
        _wait_for(lambda: asyncio.run(self._is_archived(marked_ms, acl_count)), "the archive")
        return safe_ms

    def _has_markers(self, time_ms: int) -> bool:
        """Return True if each producer has ended a transaction since a time.

        The markers of a commit follow its answer, but precede the next one.
        """
        return {
            event["value"].split()[0]
            for event in self._history()
            if event["kind"] == "end" and event["ms"] >= time_ms
        } == set(TRANSACTIONAL_IDS)

    async def _is_archived(self, time_ms: int, acl_count: int) -> bool:
        """Return True if the archive says that it has all that was written before a time."""
        store = open_url(str(self.archive))
        try:
            image = (await read_state(store, notice=print)).image
            positions = positions_of(await read_reports(store, notice=print))
            restore_points = await list_restore_points(store)
            newest = await read_restore_point(store, restore_points[-1]) if restore_points else None
        except ObjectMissing:  # The cluster has deleted it since the listing.
            return False
        finally:
            await store.close()
        topics = [
            image.topics.get(name)
            for name in (*TOPICS, "_schemas", "__consumer_offsets", "__transaction_state")
        ]
        found = [
            positions.get((topic.topic_id, number))
            for topic in topics
            if topic is not None
            for number in topic.partitions
        ]
        has_restore_point = newest is not None and newest.id.time_ms > time_ms
        if newest is not None and self.options.quiet:  # It records no more than it needs.
            cuts = newest.cuts_by_partition()
            own = {topic.topic_id for topic in topics[: len(TOPICS)] if topic is not None}
            has_restore_point = all(
                key in cuts and cuts[key].end_offset >= position.high_watermark
                for key, position in positions.items()
                if key[0] in own
            )
        return (
            has_restore_point
            and all(topics)
            and len(image.acls) >= acl_count
            and all(one is not None and one.complete_ms > time_ms for one in found)
        )

    def lose_cluster(self) -> tuple[Producer, float]:
        """Run a cluster under load, and destroy it.

        Return a producer in the middle of a transaction, and the time before which nothing may be
        lost.
        """
        options = self.options
        self.archive.mkdir()
        with ExitStack() as stack:
            up = stack.enter_context(
                self._cluster(
                    "old",
                    f"--nodes={options.nodes}",
                    f"--base-port={self.port}",
                    f"--archive={self.archive}",
                )
            )
            with Admin(self.servers, timeout_s=TIMEOUT_S) as admin:
                for topic, configs in {**TOPICS, HELD: {"remote.storage.enable": "false"}}.items():
                    admin.create_topic(topic, partitions=PARTITION_COUNT, configs=configs)
            config = {
                "transactional.id": HELD,
                "transaction.timeout.ms": 900_000,
                "reconnect.backoff.max.ms": 300,
                "log_level": 0,
            }
            survivor = Producer({"bootstrap.servers": self.servers, **config})
            survivor.init_transactions(TIMEOUT_S)
            survivor.begin_transaction()
            survivor.produce(HELD, "before the loss", "key", partition=0)
            survivor.flush(TIMEOUT_S)
            safe_ms = self._load(stack)
            _kill_all(up)
        shutil.rmtree(self.directory / "old")
        return survivor, safe_ms

    def restore(self, *, keeps_later: bool) -> dict[str, Any]:
        arguments = [
            f"--dir={self.directory / 'new'}",
            f"--nodes={self.options.restored_nodes}",
            f"--base-port={self.port}",
        ]
        arguments += ["--insecure", "--json"]  # Otherwise a cluster with ACLs gets TLS and logins.
        # This saves the wait for the lost cluster.
        arguments += ["--yes"] if self.options.unhurried else []
        arguments += ["--keep-later"] if keeps_later else []
        done = subprocess.run(
            raftlog_command("restore", str(self.archive), *arguments),
            capture_output=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        # Slow nodes may be late with a restore point. Then the restore asks for a choice.
        if self.options.unhurried and b"Add --keep-later" in done.stderr and not keeps_later:
            return self.restore(keeps_later=True)
        if done.returncode:
            raise ClientError(f"raftlog restore failed: {done.stderr.decode()}")
        (self.directory / "restore.json").write_bytes(done.stdout)
        return dict(json.loads(done.stdout))

    def problems(self) -> list[str]:
        survivor, safe_ms = self.lose_cluster()
        listed = self.restore(keeps_later=self.options.keep_later)["torn_transactions"]
        with self._cluster("new"):
            comparison = Comparison(
                self._history(),
                listed,
                safe_ms=safe_ms,
                servers=self.servers,
                registry_url=self.registry_url,
            )
            problems = [*comparison.problems(), *self._check_survivor(survivor)]
        print(", ".join(f"{name}: {number}" for name, number in sorted(comparison.counts.items())))
        if self.options.quiet and listed:
            problems.append(
                f"transactions are listed as torn although the cluster was quiet: {listed}"
            )
        return problems

    def _check_survivor(self, survivor: Producer) -> Iterator[str]:
        """The old producer must fail and leave nothing behind, and its successor must work."""
        # The client reports a fatal error in either way.
        with suppress(KafkaException, SystemError):
            survivor.produce(HELD, "after the loss", "key", partition=0)
            survivor.commit_transaction(TIMEOUT_S)
            yield "a transaction of the lost cluster was committed in the restored one"
        successor = Producer(
            {"bootstrap.servers": self.servers, "transactional.id": HELD, "log_level": 0}
        )
        successor.init_transactions(TIMEOUT_S)
        successor.begin_transaction()
        successor.produce(HELD, "new", "key", partition=0)
        successor.commit_transaction(TIMEOUT_S)
        found = wait_until(
            lambda: read_all(self.servers, [(HELD, 0)], "read_committed")[0],
            what="a new transaction",
            timeout_s=TIMEOUT_S,
        )
        if list(found.values()) != [("key", "new")]:
            yield f"the topic {HELD} has {found}"


def _wait_for(condition: Callable[[], bool], what: str) -> None:
    """Poll rarely, because a condition may read the whole history or archive."""

    def after_a_pause() -> bool:
        time.sleep(PAUSE_S)
        return condition()

    wait_until(after_a_pause, what=what, timeout_s=TIMEOUT_S)


def _kill_all(up: subprocess.Popen[bytes]) -> None:
    """Kill `raftlog up` and its nodes.

    They are stopped first, so that none notices the end of another.
    """
    nodes = psutil.Process(up.pid).children(recursive=True)
    for process in (psutil.Process(up.pid), *nodes):
        process.suspend()
    for process in nodes:
        process.kill()
    kill_processes([up])
    wait_until(lambda: not any(map(_is_alive, nodes)), what="the nodes to end", timeout_s=TIMEOUT_S)


def _is_alive(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return bool(process.status() != psutil.STATUS_ZOMBIE)
    return False


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="scripts/chaos-restore",
        description="Lose all nodes under load, restore the cluster, and compare.",
    )
    parser.add_argument(
        "--nodes", type=int, default=3, metavar="N", help="nodes of the lost cluster (default 3)"
    )
    parser.add_argument(
        "--restored-nodes",
        type=int,
        default=3,
        metavar="N",
        help="nodes of the restored cluster (default 3)",
    )
    parser.add_argument(
        "--seconds", type=float, default=30.0, metavar="S", help="duration of the load (default 30)"
    )
    parser.add_argument(
        "--interval",
        type=float,
        default=10.0,
        metavar="S",
        help="archive.interval.ms, in seconds (default 10)",
    )
    parser.add_argument(
        "--slowdown",
        type=int,
        default=1,
        metavar="N",
        help="the clients pause N times as long between their requests (default 1)",
    )
    parser.add_argument("--quiet", action="store_true", help="stop the clients before the loss")
    parser.add_argument(
        "--keep-later", action="store_true", help="also restore what follows the restore point"
    )
    parser.add_argument(
        "--unhurried",
        action="store_true",
        help="expect only what the archive says it has, and wait for slow nodes",
    )
    parser.add_argument(
        "--base-port", type=int, metavar="N", help="the first port (default: a free one)"
    )
    parser.add_argument(
        "--dir",
        type=Path,
        metavar="PATH",
        help="a new directory in which the data and the logs are kept",
    )
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    directory = options.dir or Path(tempfile.mkdtemp(prefix="raftlog-chaos-restore-"))
    try:
        directory.mkdir(parents=True, exist_ok=True)
        problems = Run(options, directory.resolve()).problems()
    except (ClientError, KafkaException, OSError, subprocess.TimeoutExpired) as error:
        problems = [str(error)]
    if problems:
        print(
            *problems[:PROBLEMS_SHOWN],
            f"FAILED with {len(problems)} problems; the data and the logs are in {directory}",
            sep="\n",
        )
        return 1
    if options.dir is None:
        shutil.rmtree(directory)
    print("PASSED")
    return 0


if __name__ == "__main__":
    sys.exit(main())
