"""The rows of the contract. A new kind of job needs `keys`, `answer`, and a row in table.py.

Each reader has its own topic of records such as `{"id": 7}`. Its name is part of the names of its
topics, groups, jobs and tables, so a finding of `doctor` shows which reader it is about.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from functools import partial
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

import psycopg
from psycopg.rows import dict_row

from raftlog import NotFound, Record
from tests.pipelines.tables.lakes import Lake
from tests.waiting import eventually

from . import programs
from .processes import Process, Program
from .programs import Keys

if TYPE_CHECKING:
    from .world import Site, World


class Reader:
    is_job = False
    passes_deletes = False
    topic_configs: Mapping[str, str] = {}  # It refuses a topic without these.

    def __init__(self, row: str, world: World) -> None:
        self.row = row
        self.cell = world.cells[row]
        self.name = f"my_{row}"
        self.topic = f"shop.public.{self.name}"
        self.world = world
        self.running: list[Process] = []
        self.output = ""  # Of the programs that have ended last.
        self.advice = ""  # What it has said when it stopped.

    @property
    def site(self) -> Site:
        """The cluster that has its status."""
        return self.world.site

    def prepare(self) -> None:
        """Do what its owner does once, before the first start."""

    def start(self, *, is_plain: bool = False) -> None:
        """Start one more instance, which follows the topic. A plain command has no standby."""
        raise NotImplementedError

    def catch_up(self) -> None:
        """Run until the end of the topic, or until it refuses to continue."""
        raise NotImplementedError

    def run_once(self) -> None:
        """Run until the end of the topic. A job does so as a plain command, which is cheaper."""
        self.catch_up()

    def answer(self) -> list[int]:
        """Return the ids that its user sees, each as often as it counts."""
        raise NotImplementedError

    def stop(self) -> None:
        self.output = ""
        while self.running:
            self.running[-1].stop()
            process = self.running.pop()
            self.output += process.output
            self.world.idle[self.row].append(process)

    def kill(self) -> None:
        while self.running:
            self.running.pop().kill()

    def _start(self, program: Program) -> Process:
        idle = self.world.idle[self.row]
        process = idle.pop() if idle else Process()
        self.running.append(process)
        process.start(self.world.wrap(program), self.world.new_log(self))
        return process


class Application(Reader):
    """A program of the user, which notes the id of each record that it handles."""

    def prepare(self) -> None:
        self._handled = self.world.directory / self.name
        self._handled.touch()
        self._is_dismissed = False

    def answer(self) -> list[int]:
        return list(map(int, self._handled.read_bytes().split()))

    def _dismiss_letter(self) -> None:
        """A worker leaves one dead letter. Once it is dismissed, no event may open it again."""
        if not self._is_dismissed and programs.REJECTED_ID in self.answer():
            self.site.cluster.records(f"dlq.{self.name}", count=1)
            self.site.run(f"groups dismiss-dead-letters {self.name} --yes")
            self._is_dismissed = True

    def _program(self, function: Any, **options: bool) -> Program:
        return partial(function, self.name, self.topic, self.site.servers, self._handled, **options)


class Group(Application):
    def start(self, *, is_plain: bool = False) -> None:
        self._start(self._program(programs.consumer, follow=True))

    def catch_up(self) -> None:
        assert self._start(self._program(programs.consumer, follow=False)).wait() == 0
        self.stop()


class Queue(Application):
    """It has a setting of its own, and a dead letter that is dismissed after the first run."""

    SETTING: Final = "share.delivery.count.limit"

    def prepare(self) -> None:
        super().prepare()
        self.site.admin.alter_configs("group", self.name, configs={self.SETTING: 7})

    def start(self, *, is_plain: bool = False) -> None:
        self._start(self._program(programs.worker))

    def catch_up(self) -> None:
        self.start()
        eventually(self._is_empty, "the queue to be empty", ignoring=NotFound)
        self.stop()
        self._dismiss_letter()
        setting = self.site.run(f"configs get group {self.name} {self.SETTING}")
        assert "7" in setting.split(), "the queue has lost its settings"

    def _is_empty(self) -> bool:
        assert not self.running[0].has_ended(0.3), "the worker has ended"
        group = self.site.admin.describe_group(self.name)
        lags = [each.lag for each in group.partitions if each.topic == self.topic]
        return lags == [0] * self.world.partition_count


class Later(Queue):
    """Each job waits before it runs. One then waits for weeks, and must outlast the event."""

    def start(self, *, is_plain: bool = False) -> None:
        self._start(self._program(programs.worker, puts_off=True))

    def catch_up(self) -> None:
        program = self._program(programs.worker, puts_off=True, until_empty=True)
        assert self._start(program).wait() == 0
        self.stop()
        self._dismiss_letter()
        if programs.WAITING_ID in self.answer():
            assert self.site.admin.describe_group(self.name).waiting, "the waiting job is lost"


class Ordered(Application):
    def start(self, *, is_plain: bool = False) -> None:
        self._start(self._program(programs.worker, ordered=True))

    def catch_up(self) -> None:
        program = self._program(programs.worker, ordered=True, until_empty=True)
        assert self._start(program).wait() == 0
        self.stop()
        self._dismiss_letter()


class Job(Reader):
    is_job = True

    def keys(self) -> Keys:
        """Return its table of jobs.toml."""
        raise NotImplementedError

    def jobs(self) -> dict[str, Keys]:
        return {self.name: self.keys()}

    def start(self, *, is_plain: bool = False) -> None:
        for name, keys in self.jobs().items():
            function = programs.command if is_plain else programs.job
            self._start(partial(function, name, keys, self.site.servers))

    def catch_up(self) -> None:
        for name, keys in self.jobs().items():
            self._start(partial(programs.job, name, {**keys, "until-end": True}, self.site.servers))
            eventually(self._has_finished, f"the job {name} to end or stop")
            self.stop()

    def run_once(self) -> None:
        for name in self.jobs():
            assert self.run_command(name) == 0

    def _has_finished(self) -> bool:
        (process,) = self.running
        assert not process.has_ended(0.1), "the process of the job has ended"
        return bool(re.search(r"^(ended$|stopped: )", process.output, re.MULTILINE))

    def run_command(self, name: str, *flags: str) -> int | None:
        """Run one of its jobs as a plain command to the end, and return the exit status."""
        keys = {**self.jobs()[name], **dict.fromkeys((*flags, "until-end"), True)}
        status = self._start(partial(programs.command, name, keys, self.site.servers)).wait()
        self.stop()
        return status

    def _records(self, suffix: str = "out") -> list[Record]:
        return self.site.cluster.records(f"{self.name}_{suffix}")


class Filter(Job):
    passes_deletes = True

    def keys(self) -> Keys:
        query = f'select id, _key, _tombstone from "{self.topic}" where id > 0 or _tombstone'
        if self.world.is_captured:
            query = f'select after.id from "{self.topic}" where after.id > 0'
        return {"sql": query, "into": f"{self.name}_out"}

    def answer(self) -> list[int]:
        return _undeleted(self._records())


class Window(Job):
    def keys(self) -> Keys:
        return self._window_of(self.topic)

    def _window_of(self, topic: str) -> Keys:
        query = f'select list(id order by id) ids from "{topic}"'
        return {"sql": query, "window": "1m", "into": f"{self.name}_out"}

    def answer(self) -> list[int]:
        latest = {record.key: record.value for record in self._records()}
        return [each for row in latest.values() if row for each in json.loads(row)["ids"]]


class Chain(Window):
    def jobs(self) -> dict[str, Keys]:
        column = "after.id" if self.world.is_captured else "id"
        query = f'select {column} from "{self.topic}" where {column} > 0'
        between = f"{self.name}_between"
        return {
            f"{self.name}_first": {"sql": query, "into": between},
            f"{self.name}_second": self._window_of(between),
        }


class View(Job):
    topic_configs = MappingProxyType({"retention.ms": "-1"})
    passes_deletes = True

    def keys(self) -> Keys:
        option = "latest-rows" if self.world.is_captured else "latest"
        query = f'select id from "{self.topic}"'
        return {"sql": query, option: self.topic, "key": "id", "into": f"{self.name}_out"}

    def answer(self) -> list[int]:
        latest = {record.key: record.value for record in self._records()}
        return _ids(map(json.loads, filter(None, latest.values())))


class Sink(Job):
    def __init__(self, row: str, world: World, *, form: str, upserts: bool = False) -> None:
        super().__init__(row, world)
        self.passes_deletes = upserts
        self._form = form
        self._path = world.directory / f"{self.name}_lake" / self.name

    def prepare(self) -> None:
        self._place = self.world.copies.url if self._form == "postgres" else str(self._path)

    def keys(self) -> Keys:
        upsert = {"upsert": True} if self.passes_deletes else {}
        return {"sink": self.topic, self._form: self._place, "interval": "1", **upsert}

    def answer(self) -> list[int]:
        return _ids(self._rows(self.name))

    def taken_back(self) -> list[int]:
        """Return the ids in its table of bad records."""
        return _ids(json.loads(row["_raw_value"]) for row in self._rows(f"{self.name}_errors"))

    def _rows(self, name: str) -> list[dict[str, Any]]:
        if self._form == "postgres":
            with psycopg.connect(self._place, row_factory=dict_row) as connection:
                return connection.execute(f"select * from {name}").fetchall()
        table = Lake(self._form, self._path.with_name(name)).open()
        is_delta = self._form == "delta"
        return (
            table.to_pyarrow_dataset().to_table() if is_delta else table.scan().to_arrow()
        ).to_pylist()


class PatternSink(Sink):
    def keys(self) -> Keys:
        return {**super().keys(), "sink": f"{self.topic}*", self._form: str(self._path.parent)}


class Mirror(Job):
    passes_deletes = True

    def __init__(self, row: str, world: World, *, option: str) -> None:
        super().__init__(row, world)
        self._option = option

    @property
    def site(self) -> Site:
        return self.world.centre

    def keys(self) -> Keys:
        clusters = {"from": self.world.site.servers, "to": self.site.servers}
        return {"mirror": self.topic, **clusters, self._option: f"{self.name}_out", "interval": "1"}

    def answer(self) -> list[int]:
        return _undeleted(self._records())


class Capture(Job):
    """Its source is a table, and the events strike the topic that it writes."""

    def keys(self) -> Keys:
        return {"capture": self.world.database.url, "tables": "public.*", "prefix": "shop"}

    def answer(self) -> list[int]:
        ids: list[int] = []
        for record in self.site.cluster.records(self.topic):
            event = json.loads(record.value)
            ids = [] if event["op"] == "t" else ids + _ids([event])
        return ids


def _ids(rows: Iterable[dict[str, Any]]) -> list[int]:
    """Return the ids of rows or change events. Tombstones and truncations have none."""
    return list(filter(None, ((row.get("after") or row).get("id") for row in rows)))


def _undeleted(records: list[Record]) -> list[int]:
    deleted = {record.key for record in records if record.value is None}
    return _ids(json.loads(record.value) for record in records if record.key not in deleted)


READERS: Final = {
    "group": Group,
    "queue": Queue,
    "later": Later,
    "ordered": Ordered,
    "filter": Filter,
    "window": Window,
    "chain": Chain,
    "view": View,
    "delta_append": partial(Sink, form="delta"),
    "delta_upsert": partial(Sink, form="delta", upserts=True),
    "iceberg_append": partial(Sink, form="iceberg"),
    "iceberg_upsert": partial(Sink, form="iceberg", upserts=True),
    "postgres_append": partial(Sink, form="postgres"),
    "postgres_upsert": partial(Sink, form="postgres", upserts=True),
    "pattern": partial(PatternSink, form="delta"),
    "mirror_same": partial(Mirror, option="as"),
    "mirror_into": partial(Mirror, option="into"),
    "capture": Capture,
}
