"""A wrong file of jobs gets one error that names the cause."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.pipelines.jobs.runtime.job_file import mistakes_in, names_in, read_file, read_jobs


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ('[orders.eu]\nmirror = "x"', "needs quotes"),
        ('[a]\nmirror = "x"\ninterval = ' + "1" * 5000, "not valid TOML"),
        ('[a]\nmirror = "x"\n' + "a." * 990 + "a = 1", "nested too deeply"),
        ('[a]\nmirror = "x"\n' + "a." * 1500 + "a = 1", "not valid TOML"),
    ],
    ids=["dot", "long", "deep", "deeper"],
)
def test_an_unusual_file_gets_an_error(tmp_path: Path, text: str, problem: str) -> None:
    path = tmp_path / "jobs.toml"
    path.write_text(text)
    with pytest.raises(InvalidArgument, match=problem):
        read_jobs(path, ["sink", "mirror"])


@pytest.mark.parametrize(
    "section",
    [
        '[b]\nsink = "t',
        '[b\nsink = "t"',
        'b]\nsink = "t"',
        '[b]\nsql = """select',
        '[b]\nsinc = "t"',
        '[b]\nsink = "t"\n[upsert = true',
        '[b]\nsink = "t"\n[b]\nsink = "u"',
        '[b]\nmirror = "t"\n[b.topic-config]\nx =',
    ],
)
def test_a_typo_harms_only_its_section(tmp_path: Path, section: str) -> None:
    path = tmp_path / "jobs.toml"
    query = 'sql = """select\n[x]\nfrom t"""'
    path.write_text(f'[a]\n{query}\n{section}\n["c.d"] # the last\n{query}')
    values = {"sql": ["select\n[x]\nfrom t"]}
    assert {job.name: job.values for job in read_file(path).jobs} == {"a": values, "c.d": values}
    assert sorted(names_in(path)) == ["a", "b", "c.d"]
    assert len(mistakes_in(path)) == 1
