"""The tables that `raftlog sink` writes, as other programs see them."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pyarrow as pa
from deltalake import DeltaTable
from pyiceberg.catalog.sql import SqlCatalog

from raftlog.pipelines.jobs.sink.stores.delta import AWKWARD_PATH, DeltaStore
from raftlog.pipelines.jobs.sink.stores.iceberg import IcebergStore
from tests.in_process import run_here

FORMATS = ("delta", "iceberg")


class Lake:
    def __init__(self, form: str, path: Path) -> None:
        self.form = form
        self.path = path
        self.partition = "_partition" if form == "delta" else "_topic_partition"
        self.option = (f"--{form}", str(path))

    @property
    def errors(self) -> Lake:
        return Lake(self.form, self.path.with_name(f"{self.path.name}_errors"))

    def store(self) -> DeltaStore | IcebergStore:
        return (DeltaStore if self.form == "delta" else IcebergStore)(str(self.path))

    def open(self) -> Any:
        if self.form == "delta":
            if AWKWARD_PATH.search(root := self.path.as_posix()):
                return DeltaTable("opendal+fs:///", storage_options={"opendal.root": root})
            return DeltaTable(self.path)
        catalog = str(self.path.parent / "catalog.db").replace("%", "%25")
        return SqlCatalog("raftlog", uri=f"sqlite:///{catalog}").load_table(
            ("default", self.path.name)
        )

    def read(self) -> pa.Table:
        table = (
            self.open().to_pyarrow_dataset().to_table()
            if self.form == "delta"
            else self.open().scan().to_arrow()
        )
        return table.sort_by([(self.partition, "ascending"), ("_offset", "ascending")])

    def column(self, name: str = "n") -> list[Any]:
        return list(self.read()[name].to_pylist())

    def file_count(self) -> int:
        return len(
            self.open().file_uris()
            if self.form == "delta"
            else list(self.open().scan().plan_files())
        )

    def sink(self, topic: str, *options: str) -> list[Any]:
        """Run a sink to the end of a topic, and return the commits."""
        printed = run_here(
            "sink", topic, *self.option, "--until-end", "--json", "--timeout", "30", *options
        )[0]
        return [json.loads(line) for line in printed.splitlines()]

    def notes(self, topic: str, *options: str) -> str:
        """Run a sink to the end of a topic, and return the standard error."""
        return self.refusal(topic, *options, status=0)

    def refusal(self, topic: str, *options: str, status: int = 1) -> str:
        return run_here(
            "sink", topic, *self.option, "--until-end", "--timeout", "30", *options, status=status
        )[1]
