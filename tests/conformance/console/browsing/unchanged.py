"""What the console sends again is unchanged, and stays in its partition."""

from __future__ import annotations

from command_line import unique
from playwright.sync_api import Page, expect

from raftlog import Admin, Record
from raftlog.testing import Cluster


def send_form(page: Page) -> None:
    page.get_by_role("button", name="Send", exact=True).click()
    expect(page.get_by_role("status")).to_have_text("The record was written")


class Checks:
    def test_untouched_fields_keep_their_bytes(self, cluster: Cluster, page: Page) -> None:
        """A browser changes line breaks, and drops the first one of a text area."""
        topic = unique("unchanged")
        headers = [("a:b", b"c"), ("\na", b" \r\n"), ("none", None)]
        contents = [(b" k ", b'{"a" :"\\u00fc"}'), (b"", b"\n\xc2\x85a\n"), (b"k\n", b"a\r\nb")]
        with Admin(cluster.bootstrap_servers, timeout_s=60) as admin:
            admin.create_topic(topic, partitions=6)
            originals = [
                Record(value, key=key, headers=headers, partition=5) for key, value in contents
            ]
            admin.produce(topic, originals)
            for offset in range(len(contents)):
                page.goto(f"/topics/{topic}/send?like=5/{offset}")
                send_form(page)
            found = [
                (each.partition, each.key, each.value, list(each.headers))
                for each in admin.consume(topic)
            ]
        assert found == [(5, key, value, headers) for key, value in contents] * 2

    def test_what_is_typed_over_a_tombstone_is_kept(self, cluster: Cluster, page: Page) -> None:
        topic = unique("tombstone")
        with Admin(cluster.bootstrap_servers, timeout_s=60) as admin:
            admin.create_topic(topic, partitions=1)
            page.goto(f"/topics/{topic}/send")
            page.get_by_label("no value").check()
            send_form(page)

            page.get_by_role("link", name="Change and send").click()
            page.get_by_label("Key", exact=True).fill("k")
            page.locator("textarea[name=value]").fill("v")
            page.get_by_role("button", name="Send", exact=True).click()
            expect(page.get_by_role("alert")).to_contain_text("a value is typed")
            page.get_by_label("no value").uncheck()
            send_form(page)
            found = [(each.key, each.value) for each in admin.consume(topic)]
        assert found == [(None, None), (b"k", b"v")]
