"""The examples for Django, Flask and FastAPI, as the manual prints them."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from raftlog_cli.commands.docs import read_page

from raftlog.testing import Cluster
from tests.manual_pages import blocks
from tests.waiting import WAIT_S

ENDING_WORKERS = """
import functools, raftlog
raftlog.work = functools.partial(raftlog.work, until_empty=True)
"""

DJANGO = """
import django
from django.conf import settings
from django.core import mail, management
from django.test import RequestFactory

settings.configure(
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "accounts"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}},
    EMAIL_BACKEND="django.core.mail.backends.locmem.EmailBackend",
)
mail.message.DNS_NAME = "localhost"  # Do not look up this machine's name.
django.setup()
management.call_command("migrate")
from accounts.views import sign_up

request = RequestFactory().post("/", {"name": "anna", "email": "anna@example.com"})
assert sign_up(request).status_code == 202
management.call_command("welcome")
assert [message.to for message in mail.outbox] == [["anna@example.com"]]
"""

FLASK = """
from signups import app

assert app.test_client().post("/signups", data={"name": "anna"}).status_code == 202
assert "Hello, anna" in app.test_cli_runner().invoke(args="work", catch_exceptions=False).output
"""

FASTAPI = """
import json, socket, threading, time
import httpx2, uvicorn

listener = socket.create_server(("127.0.0.1", 0))
url = f"http://127.0.0.1:{listener.getsockname()[1]}/signups"
server = uvicorn.Server(uvicorn.Config("feed:app"))
threading.Thread(target=server.run, args=([listener],), daemon=True).start()
browser = httpx2.Client(timeout=None, trust_env=False)
assert browser.post(url, json={"name": "anna"}).status_code == 202
with browser.stream("GET", url) as feed:
    events = (json.loads(line.removeprefix("data:")) for line in feed.iter_lines() if line)
    assert next(events) == {"name": "anna"}
    browser.post(url, json={"name": "ben"})
    assert next(events) == {"name": "ben"}
# The reader ends when the browser has left.
while any(thread.name == "raftlog-fetch" for thread in threading.enumerate()):
    time.sleep(0.05)
"""

# These follow the guide's own test.
MORE_TESTS = """
import time
from concurrent.futures import ThreadPoolExecutor
import raftlog

@pytest.fixture
def raftlog_cluster_options():
    return {"nodes": 1}

def test_requests_and_handlers_share_the_pool(cluster):
    def visit(name):
        assert client.post("/signups", json={"name": name}).status_code == 202
        assert client.get("/members").status_code == 200

    names = [f"{number:02}" for number in range(40)]
    with TestClient(app) as client, ThreadPoolExecutor(40) as browsers:
        list(browsers.map(visit, names))
        cluster.wait_until_consumed("members")
        assert client.get("/members").json() == names
        assert client.get("/health").status_code == 200

def test_a_dead_worker_is_seen(caplog):
    raftlog.Admin().alter_offsets("members", offsets={("signups", 0): 0})
    with pytest.raises(raftlog.NotFound), TestClient(app) as client:
        while client.get("/health").status_code != 503:
            time.sleep(0.05)
    assert "worker needs a share group" in caplog.text
"""


def write_examples(directory: Path) -> None:
    for language, text in blocks(read_page("web-frameworks")):
        if language == "python":
            path = directory / text.splitlines()[0].removeprefix("# ")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, encoding="utf-8")


def test_the_service_with_a_worker_passes_its_tests_in_their_own_cluster(tmp_path: Path) -> None:
    write_examples(tmp_path)
    with (tmp_path / "test_members.py").open("a", encoding="utf-8") as tests:
        tests.write(MORE_TESTS)
    with Cluster(1) as real:
        real.create_topic("signups")
        ended = subprocess.run(
            [sys.executable, "-m", "pytest", "--tb=short"],
            cwd=tmp_path,
            env=os.environ | {"KAFKA_BOOTSTRAP_SERVERS": real.bootstrap_servers},
            capture_output=True,
            text=True,
            check=False,
            timeout=3 * WAIT_S,
        )
        assert "3 passed" in ended.stdout, ended.stdout
        assert not real.records("signups")


@pytest.mark.parametrize("program", [DJANGO, FLASK, FASTAPI], ids=["django", "flask", "fastapi"])
def test_a_request_reaches_its_reader(program: str, tmp_path: Path) -> None:
    write_examples(tmp_path)
    with Cluster(1) as cluster:
        cluster.create_topic("signups")
        subprocess.run(
            [sys.executable, "-c", ENDING_WORKERS + program],
            cwd=tmp_path,
            env=os.environ | {"KAFKA_BOOTSTRAP_SERVERS": cluster.bootstrap_servers},
            check=True,
            timeout=WAIT_S,
        )
