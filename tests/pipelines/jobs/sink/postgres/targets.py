"""Runs `raftlog sink --postgres` in the process of the test."""

from __future__ import annotations

from raftlog import Admin, Record
from tests.in_process import run_here
from tests.pipelines.jobs.capture.databases import Database


class Target:
    """A topic, and the table `orders` that it is copied to."""

    def __init__(self, admin: Admin, database: Database) -> None:
        self.admin = admin
        self.database = database
        self.topic = f"{database.name}.orders"

    def sink(self, *records: Record | str, options: str = "", status: int = 0) -> str:
        if records:
            self.admin.produce(self.topic, records)
        where = ("--postgres", self.database.url, "--until-end")
        return run_here("sink", self.topic, *where, *options.split(), status=status)[1]
