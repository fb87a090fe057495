"""A destructive request names what the user saw, and is refused if that has changed."""

from __future__ import annotations

from command_line import unique
from playwright.sync_api import Page, expect

from raftlog import Admin
from raftlog.testing import Cluster

from .pages import press


class Checks:
    def test_enter_deletes_only_what_was_chosen(self, cluster: Cluster, page: Page) -> None:
        topic = unique("doomed")

        def confirm() -> None:
            page.locator("#delete-topic").get_by_label("To confirm").fill(topic)
            press(page, "Enter")

        with Admin(cluster.bootstrap_servers) as admin:
            admin.create_topic(topic, partitions=1)
            admin.produce(topic, ["seen"])
            page.goto(f"/topics/{topic}/settings")
            admin.produce(topic, ["not seen"])
            confirm()
            expect(page.get_by_role("alert")).to_contain_text("nothing was changed")
            expect(page.locator("main")).to_contain_text("deletes up to 2 records")
            expect(page.locator("#delete-topic").get_by_label("To confirm")).to_be_empty()
            admin.produce(topic, ["the topic stays busy"])
            page.get_by_label("also the records written since").check()
            confirm()
            expect(page.locator("p[role=status]")).to_have_text(f"{topic} was deleted")

    def test_a_preview_ends_with_an_edit_or_a_commit(self, cluster: Cluster, page: Page) -> None:
        name = unique("moved")
        with Admin(cluster.bootstrap_servers) as admin:
            admin.create_topic(name, partitions=1)
            admin.produce(name, ["a", "b", "c"])
            admin.alter_offsets(name, offsets={(name, 0): 0})
            page.goto(f"/groups/{name}/reset?to=offset&value=1")
            reset = page.get_by_role("button", name="Reset")
            expect(reset).to_be_visible()
            page.get_by_label("Offset or time").fill("2")
            expect(reset).to_have_count(0)
            page.get_by_role("button", name="Preview").click()
            expect(page.locator("#preview")).to_contain_text("2 offsets skipped")
            admin.alter_offsets(name, offsets={(name, 0): 3})
            reset.click()
            expect(page.get_by_role("alert")).to_contain_text("has changed since it was shown")
            assert admin.describe_group(name).partitions[0].committed == 3
