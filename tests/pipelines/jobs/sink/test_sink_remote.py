"""The examples of the sink's page for an S3-compatible store and an Iceberg REST catalog.

Two sinks race on each.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pyarrow as pa
import pytest
from clusters import seaweed
from clusters.s3_server import BUCKET
from clusters.seaweed import Seaweed
from deltalake import DeltaTable
from pyiceberg.catalog import load_catalog
from pyiceberg.catalog.sql import SqlCatalog
from pyiceberg.utils.config import Config
from raftlog_cli.commands.docs import read_page

from raftlog import Admin
from tests.in_process import run_here
from tests.pipelines.jobs.sink.rest_catalog import rest_catalog
from tests.pipelines.jobs.sink.sink_runs import before_commit, numbered
from tests.pipelines.tables.lakes import Lake

PAGE = read_page("sink", section="write-a-sinks-table-to-s3")


class Example(NamedTuple):
    """The options of an example, after its variables were set."""

    form: str
    place: str
    options: list[str]

    def sink(self, topic: str, *more: str) -> str:
        return run_here("sink", topic, *self.options, "--until-end", "--timeout", "30", *more)[1]

    def column(self, name: str, suffix: str = "") -> list[Any]:
        if self.form == "delta":
            table = pa.table(DeltaTable(self.place + suffix).scan([name]))
        else:
            table = load_catalog("lake").load_table(self.place + suffix).scan().to_arrow()
        return sorted(table[name].to_pylist())


def follow_page(form: str, replacements: dict[str, str], patch: pytest.MonkeyPatch) -> Example:
    """Take the example of one format, with the addresses and keys of this test."""
    blocks = re.findall(r"```console\n(.*?)```", PAGE, re.DOTALL)
    (block,) = [block for block in blocks if "$ export " in block and f"--{form}" in block]
    for shown, own in replacements.items():
        block = block.replace(shown, own)
    *exports, command = (shlex.split(line.removeprefix("$ ")) for line in block.splitlines())
    for _, *variables in exports:
        for variable in variables:
            patch.setenv(*variable.split("=", 1))
    # It has read the variables when it was imported.
    patch.setattr("pyiceberg.catalog._ENV_CONFIG", Config())
    _, _, _, *options = command
    return Example(form, options[options.index(f"--{form}") + 1], options)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Seaweed]:
    if not seaweed.is_installed():
        pytest.skip(seaweed.MISSING)
    with Seaweed(tmp_path_factory.mktemp("seaweed")) as running:
        yield running


@pytest.fixture(
    params=[
        "iceberg",
        pytest.param("iceberg on s3", marks=pytest.mark.long),
        pytest.param("delta on s3", marks=pytest.mark.long),
    ]
)
def example(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Example]:
    for name in [name for name in os.environ if name.startswith(("AWS_", "PYICEBERG_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    form = request.param.split()[0]
    replacements: dict[str, str] = {}  # A table in a directory does not use the settings for S3.
    warehouse = {"warehouse": tmp_path.as_uri()}
    if request.param.endswith("s3"):
        store = request.getfixturevalue("server")
        bucket = f"s3://{BUCKET}/{tmp_path.name}"
        replacements = {
            "http://127.0.0.1:8333": store.endpoint,
            "YOUR_KEY_ID": store.key_id,
            "YOUR_SECRET": store.secret,
            "s3://lake": bucket,
        }
        keys = {"s3.access-key-id": store.key_id, "s3.secret-access-key": store.secret}
        warehouse = {
            "warehouse": bucket,
            "s3.endpoint": store.endpoint,
            "s3.region": "us-east-1",
            **keys,
        }
    with ExitStack() as stack:
        if form == "iceberg":
            catalog = SqlCatalog(
                "behind", uri=f"sqlite:///{tmp_path.as_posix()}/catalog.db", **warehouse
            )
            replacements["http://127.0.0.1:8181"] = stack.enter_context(rest_catalog(catalog))
        yield follow_page(form, replacements, monkeypatch)


def test_two_sinks_race(example: Example, topic_with: Callable[..., str], admin: Admin) -> None:
    """In each race, the rival commits after the first sink has looked at the table for the last
    time.
    """
    topic = topic_with()
    lake = Lake(example.form, Path("orders"))
    races: list[tuple[str, list[Any]]] = [
        ("_create", [1, 2]),
        ("_commit", [3, "bad", 4]),
        ("_rewrite", [4.5, 5]),
    ]
    # A guessed type would stop the sinks at the word.
    types = {"_commit": ("--types", "n=long"), "_rewrite": ("--types", "n=double")}
    for method, numbers in races:
        sink = partial(example.sink, topic, *types.get(method, ()))
        if method == "_commit":
            sink()
        admin.produce(topic, numbered(*numbers))
        with before_commit(lake, sink, method):
            assert "another sink has written" in sink()
    assert (example.column("n"), example.column("_offset", "_errors")) == (
        [1, 2, 3, 4, 4.5, 5],
        [3],
    )
    example.sink(topic, "--types", "n=json", "--repair")
    assert (example.column("_offset"), example.column("_offset", "_errors")) == (list(range(7)), [])
