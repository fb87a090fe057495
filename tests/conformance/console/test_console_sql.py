"""The page for SQL: its results, its limits, and what a query can't reach.

The files and the server that it must not reach are the tests' own.
"""

from __future__ import annotations

import asyncio
import html
import re
import socket
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import duckdb
import pytest
from command_line import Served, unique
from confluent_kafka import Producer
from starlette.testclient import TestClient

from raftlog import Admin, Record
from raftlog.base.system.processes import Process, start_child
from raftlog.clients.admin.connected import connect
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.ops.console import queries
from raftlog.ops.console.accounts import UserSession
from raftlog.ops.console.cluster import Busy
from raftlog.ops.console.queries import Limits, Queries, job_of
from raftlog.ops.console.server import make_app
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.confinement import confine
from raftlog.pipelines.tables.sql.engine import OFFLINE, query

pytestmark = pytest.mark.long

PATIENT: Final = Limits(time_s=300)
ENDLESS: Final = "select sum(hash(range)) from range(1000000000000000)"


@pytest.fixture
def session(admin_cluster: Served) -> Session:
    return Session(admin_cluster.bootstrap_servers, timeout_s=60)


@pytest.fixture
def browser(session: Session) -> Iterator[TestClient]:
    app = make_app(session, path="/kafka")
    app.state.queries.limits = PATIENT
    with TestClient(app, base_url="http://localhost") as client:
        yield client


@pytest.fixture
def children(monkeypatch: pytest.MonkeyPatch) -> list[Process]:
    """The processes that were started for queries."""
    started: list[Process] = []

    def start(*arguments: Any, **options: Any) -> Process:
        started.append(process := start_child(*arguments, **options))
        return process

    monkeypatch.setattr(queries, "start_child", start)
    return started


def run(browser: TestClient, text: str, *, status: int = 200, **limits: Any) -> str:
    browser.app.state.queries.limits = PATIENT._replace(**limits)  # type: ignore[attr-defined]
    answer = browser.get("/kafka/sql", params={"query": text})
    assert answer.status_code == status, answer.text
    return answer.text


def test_a_result_keeps_digits_and_text(browser: TestClient, session: Session) -> None:
    topic = unique("sql")
    with Admin(session.bootstrap_servers, timeout_s=60) as admin:
        admin.create_topic(topic, partitions=1)
        admin.produce(
            topic, [f'{{"id": {2**53 + number}, "<b>": "<script>x"}}' for number in (1, 2, 3)]
        )
    assert f'href="?query=describe+%22{topic}%22"' in browser.get("/kafka/sql").text
    page = run(
        browser, f"""select id, "<b>", null, repeat('x', 9000) from "{topic}" order by id""", rows=2
    )
    cells = [html.unescape(text) for text in re.findall(r'<td class="data[^>]*>(.*?)</td>', page)]
    assert cells[:4] == [str(2**53 + 1), "<script>x", '<i class="muted">null</i>', "x" * 2000 + "…"]
    assert len(cells) == 8
    assert "The first 2 rows" in page
    assert "<script>x" not in page
    assert "<b>" not in page


def test_a_box_shows_all_versions_of_a_result(browser: TestClient, session: Session) -> None:
    topic = unique("sql")
    with Admin(session.bootstrap_servers, timeout_s=60) as admin:
        admin.create_topic(topic, partitions=1, configs={"cleanup.policy": "compact"})
        admin.produce(
            topic, [Record({"n": n}, key="a", headers={"raftlog.window": ""}) for n in (1, 2)]
        )
    text = f"""select 'total=' || sum(n) from "{topic}" """
    assert "total=2" in run(browser, text)
    page = browser.get("/kafka/sql", params={"query": text, "all_versions": "on"}).text
    assert "total=3" in page
    assert 'name="all_versions" checked' in page


def test_a_download_shows_its_warnings_first(browser: TestClient, session: Session) -> None:
    topic = unique("sql")
    with Admin(session.bootstrap_servers, timeout_s=60) as admin:
        admin.create_topic(topic, partitions=1)
        admin.produce(topic, [Record({"n": 1}, key="a"), Record({"n": 2})])
    options = {"query": f'select n from "{topic}"', "latest_rows": topic}
    page = browser.get("/kafka/sql/result.csv", params=options)
    assert page.status_code == 400
    assert "without a key are left out" in page.text
    (link,) = re.findall(r'href="([^"]+)">Download anyway', page.text)
    file = browser.get(html.unescape(link))
    assert "result-with-warnings.csv" in file.headers["Content-Disposition"]
    assert file.text == '"n"\r\n1\r\n'


def test_the_page_names_an_open_transaction(browser: TestClient, session: Session) -> None:
    topic = unique("sql")
    with Admin(session.bootstrap_servers, timeout_s=60) as admin:
        admin.create_topic(topic, partitions=1)
        admin.produce(topic, [Record({"n": 1})])
    producer = Producer({"bootstrap.servers": session.bootstrap_servers, "transactional.id": topic})
    producer.init_transactions(60)
    producer.begin_transaction()
    producer.produce(topic, '{"n": 2}')
    producer.flush(60)
    page = run(browser, f'from "{topic}"')
    producer.abort_transaction(60)
    assert f"an open transaction hides the records of {topic}-0 from offset 1 on" in page


def test_the_page_reads_no_file(browser: TestClient, tmp_path: Path) -> None:
    (file := tmp_path / "own.csv").write_text("word\nhidden\n")
    page = run(browser, f"from '{file}'", status=400)
    assert "disabled by configuration" in page
    assert "hidden<" not in page
    assert "more than 10,000 characters" in run(browser, "x" * 10_001, status=400)


def test_a_confined_query_reaches_nothing(session: Session, tmp_path: Path) -> None:
    (file := tmp_path / "own.csv").write_text("word\nhidden\n")
    with socket.create_server(("127.0.0.1", 0)) as server, connect(TableClient, session) as client:
        url = f"http://127.0.0.1:{server.getsockname()[1]}"
        reaching = [
            f"from '{file}'",
            f"describe '{file}'",
            f"summarize '{file}'",
            f"from '{url}/a.csv'",
            f"from read_csv('{url}/a.csv')",
        ]
        reaching += [
            f"from {name}('{file}')"
            for name in ("read_text", "read_blob", "read_csv", "sniff_csv", "glob", "query_table")
        ]
        reaching += [
            f"from query('from ''{file}''')",
            f"select (select content from system.main.READ_TEXT('{file}'))",
        ]
        reaching += [
            f"copy (select 1) to '{tmp_path / 'new.csv'}'",
            f"attach '{tmp_path / 'new.db'}'",
            f"export database '{tmp_path / 'new'}'",
        ]
        reaching += [
            f"install httpfs from '{url}'",
            f"load '{file}'",
            "set enable_external_access = true",
            "reset memory_limit",
            "set threads = 9",
        ]
        reaching += ["select getenv('PATH')"]
        for text in (
            *reaching,
            "from enable_logging(storage = 'stdout')",
            "from duckdb_settings()",
            "select 1; select 2",
            "pragma version",
        ):
            with (
                pytest.raises(ClientError),
                query(client, text, warn=print, confined_bytes=2**28) as rows,
            ):
                rows.read_all()
        with query(client, "from range(2), unnest([7])", warn=print, confined_bytes=2**28) as rows:
            assert len(rows.read_all()) == 2

        # DuckDB refuses them, too, if the check of the text should miss one.
        with duckdb.connect(config=OFFLINE) as database:
            confine(database, memory_bytes_max=2**28)
            for text in reaching:
                with pytest.raises(duckdb.Error):
                    database.execute(text).fetchall()
        server.setblocking(False)
        with pytest.raises(BlockingIOError):
            server.accept()
    assert list(tmp_path.iterdir()) == [file]


def test_the_limits_of_time_and_memory(browser: TestClient, children: list[Process]) -> None:
    assert "took more than 0.5 s" in run(browser, ENDLESS, status=400, time_s=0.5)
    for text in (
        "select len(list(range)) from range(100000000)",
        "select length(md5(repeat('x', 600000000 + range::int))) from range(1)",
    ):
        assert "more memory than its limit of 300.0 MiB" in run(
            browser, text, status=400, memory_bytes=300 * 2**20
        )
    assert [child.returncode is None for child in children] == [False] * 3


def test_few_queries_run_and_they_end_with_their_pages(
    session: Session, children: list[Process], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queries, "TURN_WAIT_S", 0)

    async def scenario() -> None:
        all_queries = Queries()
        left = asyncio.Event()

        async def is_gone() -> bool:
            return left.is_set()

        def start(user: str, *, is_live: bool = False) -> asyncio.Task[Any]:
            job = job_of(
                UserSession(session.bootstrap_servers, user, "a password"),
                ENDLESS,
                PATIENT,
                registry=None,
            )
            return asyncio.create_task(all_queries.run(job, is_gone=is_gone, is_live=is_live))

        tasks = [start(user) for user in ("anna", "anna", "beth", "carl")]
        with pytest.raises(Busy, match="another query of yours"):
            await tasks[1]
        with pytest.raises(Busy, match="2 queries are running"):
            await tasks[3]
        left.set()
        assert [
            str(error) for error in await asyncio.gather(tasks[0], tasks[2], return_exceptions=True)
        ] == ["the query was stopped"] * 2
        assert all_queries.running == []

        # Pages that refresh themselves take turns, and leave a slot for their user's own query.
        left.clear()
        tasks = [start("anna", is_live=True), start("beth", is_live=True), start("anna")]
        await asyncio.sleep(0)
        assert all_queries.running == [queries.LIVE, "anna"]
        tasks[1].cancel()
        left.set()
        await asyncio.gather(*tasks, return_exceptions=True)

    asyncio.run(scenario())
    assert len(children) == 4
    assert all(
        child.returncode is not None and "password" not in str(child.args) for child in children
    )


def test_a_process_that_cannot_load_says_why(
    browser: TestClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "pyarrow.py").write_text("raise ImportError('a library is broken')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    assert "ended without a result: ImportError: a library is broken" in run(
        browser, "select 1", status=400
    )


def test_the_process_gets_no_secret_from_the_environment(
    browser: TestClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "pyarrow.py").write_text(
        "import os; raise ImportError(os.environ.get('SOME_TOKEN', 'no token'))"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("SOME_TOKEN", "made-up")
    assert "ImportError: no token" in run(browser, "select 1", status=400)


def test_without_the_extra_the_page_says_how_to_install_it(
    browser: TestClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "duckdb", None)
    page = run(browser, "select 1")
    assert "SQL needs the package duckdb" in page
    assert "[tables]" in page
