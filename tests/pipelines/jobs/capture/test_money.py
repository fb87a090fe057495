"""PostgreSQL stores money in the smallest unit of a currency, which is not always a hundredth."""

from __future__ import annotations

import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from clusters.postgres_server import PostgresServer

from .captures import Pipeline

YEN = "ja_JP.UTF-8"


@pytest.fixture(scope="module")
def server(version: int) -> Iterator[PostgresServer]:
    """A server that knows the yen, which has no decimals."""
    if not (shutil.which("localedef") and Path("/usr/share/i18n/locales/ja_JP").exists()):
        pytest.skip("the sources of locales are not installed")
    with tempfile.TemporaryDirectory() as locales, pytest.MonkeyPatch.context() as patch:
        Path(locales).chmod(0o755)  # The server may run as another user.
        subprocess.run(["localedef", "-i", "ja_JP", "-f", "UTF-8", f"{locales}/{YEN}"], check=True)
        patch.setenv("LOCPATH", locales)
        with PostgresServer(version) as running:
            patch.undo()
            yield running


@pytest.mark.long
def test_money_without_two_decimals_is_refused(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run("CREATE TABLE t (id int PRIMARY KEY, price money); INSERT INTO t VALUES (1, 1)")
    pipeline.capture("t")
    database.run(
        f"ALTER DATABASE {database.name} SET lc_monetary = '{YEN}'", "INSERT INTO t VALUES (2, 1)"
    )
    assert "would become 0.01" in pipeline.capture("t", "--prefix=new", status=1)
    pipeline.capture("t", "--prefix=new", "--exclude-column=t.price")

    output = pipeline.capture("t", status=1)
    assert pipeline.ops("t") == "r"
    # A setting of a role overrides that of a database.
    database.run(*re.findall(r"ALTER ROLE [^;]*", output))
    pipeline.capture("t")
    assert pipeline.ops("t") == "rc"
