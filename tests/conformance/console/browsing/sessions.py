"""A session lasts only as long as its login."""

from __future__ import annotations

from pathlib import Path

import pytest
from command_line import unique
from playwright.sync_api import Browser, expect

from raftlog import Admin
from raftlog.clients.connection.session import Session
from raftlog.ops.console import accounts
from raftlog.ops.console.server import make_app
from raftlog.testing import Cluster

from .pages import opened_page, serving
from .tls_proxy import PREFIX, tls_proxy


class Checks:
    def test_a_session_behind_a_tls_proxy_until_it_expires(
        self, cluster: Cluster, browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        topic = unique("session")
        with (
            Admin(cluster.bootstrap_servers, timeout_s=60) as admin,
            serving(make_app(Session(cluster.bootstrap_servers, timeout_s=30), key="key")) as inner,
            tls_proxy(inner, tmp_path) as address,
            opened_page(browser, address, ignore_https_errors=True) as page,
        ):
            admin.create_topic(topic, partitions=1)
            page.goto(f"{PREFIX}/topics/{topic}?access=key")
            (cookie,) = page.context.cookies()
            assert (cookie["secure"], cookie["path"]) == (True, PREFIX)

            offset = page.locator("input[name=offset]:visible")
            offset.fill("abc")
            page.get_by_role("button", name="Show").click()
            expect(page.locator("#problem")).to_contain_text("whole number")
            expect(offset).to_have_value("abc")

            page.goto(f"{PREFIX}/topics/{topic}/settings")
            setting = page.locator('[id="setting-retention.ms"]')
            setting.locator("summary").click()
            setting.get_by_label("New value").fill("12xyz")
            setting.get_by_role("button", name="Set", exact=True).click()
            expect(page.locator("main > .message.bad")).to_be_visible()
            expect(setting.get_by_label("New value")).to_be_visible()
            expect(setting.get_by_label("New value")).to_have_value("12xyz")

            page.goto(f"{PREFIX}/create-topic")
            page.get_by_label("Name").fill(f"{topic}-late")
            monkeypatch.setattr(accounts, "IDLE_S_MAX", -1)
            page.get_by_role("button", name="Create").click()
            expect(page).to_have_url(f"{address}{PREFIX}/sign-in")
            expect(page.locator("main")).to_contain_text("Your session has ended")
            assert f"{topic}-late" not in str(admin.list_topics())
