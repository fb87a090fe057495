"""The table of the kinds of jobs, and the lists that must agree with it."""

from __future__ import annotations

from typing import get_args

import pytest
from raftlog_cli.commands.jobs.tasks import COMMAND_MODULES
from raftlog_cli.main import run

from raftlog.base.protocol.batches import Record
from raftlog.pipelines.job_state.kinds import KINDS, JobKind, properties_of
from raftlog.pipelines.job_state.reports import JobStatus
from raftlog.pipelines.job_state.status import KEY, decode, encode
from tests.manual_pages import ROOT

*FIRST_PLURALS, LAST_PLURAL = (kind.plural for kind in KINDS.values())
ALL_KINDS = f"{', '.join(FIRST_PLURALS)} and {LAST_PLURAL}"


def test_each_kind_has_a_type_and_a_command() -> None:
    known, _other = get_args(JobKind)
    assert list(KINDS) == list(get_args(known)) == list(COMMAND_MODULES)


@pytest.mark.parametrize("command", [[], ["jobs"]], ids=["raftlog", "jobs"])
def test_the_help_lists_all_kinds(command: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    run([*command, "--help"])
    words = capsys.readouterr().out.replace("│", " ").split()
    assert ALL_KINDS in " ".join(words)


@pytest.mark.parametrize(
    "path",
    ["pipelines/__init__.py", "docs/internals/architecture.md", "ops/console/pages/jobs.html"],
)
def test_the_maps_and_the_console_list_all_kinds(path: str) -> None:
    assert ALL_KINDS in (ROOT / "raftlog" / path).read_text(encoding="utf-8")


def test_the_guide_names_the_key_of_each_kind() -> None:
    page = (ROOT / "raftlog/docs/copying/run-jobs.md").read_text(encoding="utf-8")
    assert [name for name in KINDS if f"`{name}`" not in page] == []


def test_a_kind_of_a_later_release_keeps_its_name() -> None:
    job = JobStatus(name="edge", kind="mqtt", state="running", host="a", reported_ms=1)
    stored = decode("edge", Record(0, 1, KEY, encode(job)))
    assert stored is not None
    assert stored.kind == "mqtt"
    # Its targets count as topics, so they are hidden from users without rights on them.
    assert properties_of(stored.kind).writes_topics
