"""A change of leader loses and repeats no record."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import pytest
from command_line import unique
from playwright.sync_api import Page, expect

from raftlog import Admin
from raftlog.clients.records.batch_fetcher import single_fetch
from raftlog.ops.console.pages import exports
from raftlog.testing import Cluster


def before_second_chunk(patch: pytest.MonkeyPatch, act: Callable[[], object]) -> list[int]:
    """Make an export act after it has read its first chunk. Return the sizes of its chunks."""
    sizes: list[int] = []
    lines_of = exports.lines_of

    def acting(session: object, found: list[Any], line_of: Any) -> bytes:
        sizes.append(len(found))
        if len(sizes) == 1:
            act()
        return lines_of(session, found, line_of)

    patch.setattr(exports, "lines_of", acting)
    return sizes


class Checks:
    def test_live_continues_with_the_new_leader(self, cluster: Cluster, page: Page) -> None:
        cluster.create_topic(topic := unique("failover"), replicas=3)
        rows = page.locator("table.records tr[id]")
        with Admin(cluster.bootstrap_servers, timeout_s=60) as admin:
            page.goto(f"/topics/{topic}?live=1")
            admin.produce(topic, [b"before"] * 20)
            expect(rows).to_have_count(20)

            leader = cluster.leader_of(topic)
            with cluster.kill(leader):
                admin.produce(topic, [b"after"] * 20)
                assert cluster.leader_of(topic) != leader
                expect(rows.first).to_have_id("r0-39")

        shown = rows.evaluate_all("rows => rows.map(row => row.id)")
        assert shown == [f"r0-{offset}" for offset in reversed(range(40))]
        expect(page.locator("tr.gap, #stale")).to_have_count(0)
        expect(page.locator("#live")).to_have_attribute("aria-pressed", "true")

    def test_an_export_continues_with_the_new_leader(
        self, cluster: Cluster, page: Page, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        cluster.create_topic(topic := unique("failover"), replicas=3)
        with Admin(cluster.bootstrap_servers, timeout_s=60) as admin:
            admin.produce(topic, [b"x"] * 1000)
        cluster.wait_until(lambda: len(cluster.in_sync_replicas(topic)) == 3, timeout=60)
        leader = cluster.leader_of(topic)
        page.goto(f"/topics/{topic}")
        monkeypatch.setattr(single_fetch, "SILENCE_S_MAX", 0.1)

        with ExitStack() as faults:

            def kill_leader() -> None:
                faults.enter_context(cluster.kill(leader))
                # This cluster elects at once. Others take longer than one read waits.
                faults.enter_context(
                    cluster.fail("Fetch", topic=topic, error="NOT_LEADER_OR_FOLLOWER", times=10)
                )

            sizes = before_second_chunk(monkeypatch, kill_leader)
            with page.expect_download() as download:
                page.get_by_role("button", name="JSON lines").click()
            lines = download.value.path().read_text().splitlines()
            assert cluster.leader_of(topic) != leader
        assert sizes[0] < 1000, "the leader was killed before the end"
        assert [json.loads(line)["offset"] for line in lines] == [*range(1000)]

    def test_an_export_fails_if_its_next_records_are_deleted(
        self, cluster: Cluster, page: Page, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        cluster.create_topic(topic := unique("deleted"))
        with Admin(cluster.bootstrap_servers, timeout_s=60) as admin:
            admin.produce(topic, [b"x"] * 1000)
            page.goto(f"/topics/{topic}")
            before_second_chunk(monkeypatch, lambda: admin.delete_records({(topic, 0): 500}))
            with page.expect_download() as download:
                page.get_by_role("button", name="JSON lines").click()
            assert download.value.failure() is not None

        failure = page.locator("#export-failure")
        expect(failure).to_contain_text("before offset 500 were deleted during the export")
        monkeypatch.undo()
        with page.expect_download():
            page.get_by_role("button", name="JSON lines").click()
        expect(failure).to_be_empty()
