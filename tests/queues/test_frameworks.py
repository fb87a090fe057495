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


@pytest.mark.parametrize("program", [DJANGO, FLASK, FASTAPI], ids=["django", "flask", "fastapi"])
def test_a_request_reaches_its_reader(program: str, tmp_path: Path) -> None:
    for language, text in blocks(read_page("web-frameworks")):
        if language == "python":
            path = tmp_path / text.splitlines()[0].removeprefix("# ")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text, encoding="utf-8")
    with Cluster(1) as cluster:
        cluster.create_topic("signups")
        subprocess.run(
            [sys.executable, "-c", ENDING_WORKERS + program],
            cwd=tmp_path,
            env=os.environ | {"KAFKA_BOOTSTRAP_SERVERS": cluster.bootstrap_servers},
            check=True,
            timeout=WAIT_S,
        )
