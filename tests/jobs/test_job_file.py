"""A wrong file of jobs gets one error that names the cause."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftlog.client.errors import InvalidArgument
from raftlog.jobs.runtime.job_file import read_jobs


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ('[orders.eu]\nmirror = "x"', "needs quotes"),
        ('[a]\nmirror = "x"\ninterval = ' + "1" * 5000, "not valid TOML"),
        ('[a]\nmirror = "x"\n' + "a." * 1500 + "a = 1", "nested too deeply"),
    ],
    ids=["dot", "long", "deep"],
)
def test_an_unusual_file_gets_an_error(tmp_path: Path, text: str, problem: str) -> None:
    path = tmp_path / "jobs.toml"
    path.write_text(text)
    with pytest.raises(InvalidArgument, match=problem):
        read_jobs(path, ["sink", "mirror"])
