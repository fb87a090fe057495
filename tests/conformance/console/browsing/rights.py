"""The pages under ACLs, and the buttons that change what others may do."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import pytest
from playwright.sync_api import Browser, Page, expect

from raftlog import Admin
from raftlog.base.codes import ApiKey
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.ops.console.server import make_app
from raftlog.testing import Cluster
from tests.clients.admin.test_access import SETTINGS, log_in
from tests.waiting import catch_up

from .old_state import poll
from .pages import opened_page, serving

ROWS: Final = "table.records tbody tr[id]"
FORBIDDEN: Final = "raftlog acls allow"  # Each refusal says how to get the right.


class Site(NamedTuple):
    """A console for a cluster with logins. Its key is for an administrator."""

    cluster: Cluster
    admin: Admin
    session: Session
    address: str


class Checks:
    @pytest.fixture(scope="class")
    @staticmethod
    def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
        """The user `reader` may read `open`, only describe `listed`, and not see `hidden`."""
        folder = tmp_path_factory.mktemp("rights")
        settings = SETTINGS | {"transaction.partition.verification.enable": False}
        with (
            Cluster(1, settings) as cluster,
            log_in(cluster, folder, "root", "pw", "PLAIN") as admin,
        ):
            for topic in ("open", "listed", "hidden"):
                admin.create_topic(topic, partitions=1)
                admin.produce(topic, [json.dumps({"note": f"value of {topic}"})])
            admin.set_password("reader", password="pw")
            admin.create_acls("reader", operations="read", topics="open")
            admin.create_acls("reader", operations="describe", topics="listed")
            catch_up(cluster)
            log_in(cluster, folder, "boss", "pw").close()
            admin.set_password("boss", password="pw")
            admin.create_acls("boss", operations="all", topics="*", transactional_ids="*")
            admin.create_acls("boss", operations="all", cluster=True)
            catch_up(cluster)
            config = folder / "boss.properties"
            session = Session(cluster.bootstrap_servers, timeout_s=60, config=config)
            with serving(make_app(session, key="key")) as address:
                yield Site(cluster, admin, session, address)

    @pytest.fixture
    def reader(self, browser: Browser, site: Site) -> Iterator[Page]:
        with opened_page(browser, site.address) as page:
            page.goto("/topics")
            page.get_by_label("User").fill("reader")
            page.get_by_label("Password").fill("pw")
            page.get_by_role("button", name="Sign in").click()
            expect(page.locator("#topics tbody a")).to_have_text(["listed", "open"])
            yield page

    @pytest.fixture
    def boss(self, browser: Browser, site: Site) -> Iterator[Page]:
        with opened_page(browser, site.address) as page:
            page.goto("/access?access=key")
            yield page

    def test_a_reader_reads_and_does_not_write(self, site: Site, reader: Page) -> None:
        reader.goto("/topics/open")
        reader.locator(ROWS).click()
        expect(reader.locator("#record pre").last).to_contain_text("value of open")
        with reader.expect_download() as download:
            reader.get_by_role("button", name="JSON lines").click()
        assert "value of open" in Path(download.value.path()).read_text()

        reader.get_by_role("button", name="Send again").click()
        expect(reader.locator("main .message.bad")).to_contain_text(FORBIDDEN)
        reader.goto("/topics/open/send")
        reader.locator("textarea[name=value]").fill('{"note": "refused"}')
        reader.get_by_role("button", name="Send").click()
        expect(reader.get_by_role("alert")).to_contain_text(FORBIDDEN)
        expect(reader.locator("textarea[name=value]")).to_have_value('{"note": "refused"}')

        reader.goto("/sql?query=select note from open")
        expect(reader.locator("#result tbody tr")).to_have_text(["value of open"])

    @pytest.mark.parametrize("topic", ["listed", "hidden"])
    def test_no_page_shows_or_denies_the_records_of_a_forbidden_topic(
        self, reader: Page, topic: str
    ) -> None:
        for path in (
            f"/topics/{topic}",
            f"/topics/{topic}?text=value",
            f"/topics/{topic}/records/0/0",
            f"/topics/{topic}/export.jsonl",
            f"/topics/{topic}/export.csv?count=50",
            f"/topics/{topic}/newer?after=0.0",
            f"/topics/{topic}/send?like=0/0",
        ):
            response = reader.goto(path)
            assert response is not None
            assert response.status == 403, (path, reader.locator("main").inner_text())
            expect(reader.locator("main .message.bad")).to_contain_text(FORBIDDEN)
            assert f"value of {topic}" not in reader.content()
        reader.goto(f"/sql?query=select * from {topic}")
        reason = FORBIDDEN if topic == "listed" else "or you may not see it"
        expect(reader.locator("main .message.bad")).to_contain_text(reason)

    def test_live_stops_when_the_right_is_revoked(self, site: Site, reader: Page) -> None:
        site.admin.create_topic("lent", partitions=1)
        site.admin.create_acls("reader", operations=["read", "describe"], topics="lent")
        catch_up(site.cluster)
        try:
            reader.goto("/topics/lent?live=1")
            site.admin.produce("lent", ["allowed"])
            expect(reader.locator(ROWS)).to_contain_text("allowed")
            site.admin.delete_acls("reader", operations="read", topics="lent")
            catch_up(site.cluster)
            site.admin.produce("lent", ["forbidden"])
            expect(reader.locator("#stale")).to_contain_text("Live has stopped")
            expect(reader.locator("#stale")).to_contain_text(FORBIDDEN)
            expect(reader.locator(ROWS)).to_have_count(1)
        finally:
            site.admin.delete_topic("lent")

    def test_a_hanging_transaction_is_found_and_aborted(self, site: Site, boss: Page) -> None:
        site.admin.create_topic("stuck", partitions=1)
        batch = encode_batch(
            [Record(0, 1000, None, b"never committed")],
            producer_id=999_999,
            producer_epoch=0,
            base_sequence=0,
            transactional=True,
        )
        topics = [{"name": "stuck", "partition_data": [{"index": 0, "records": batch}]}]
        request = {"transactional_id": "gone", "acks": -1, "timeout": 60_000, "topic_data": topics}
        with Brokers(site.session) as brokers:  # No real client writes without a coordinator.
            brokers.ask(ApiKey.PRODUCE, request, version_max=11)
        site.admin.produce("stuck", ["behind it"])

        boss.get_by_role("link", name="Transactions").click()
        boss.get_by_role("link", name="Look for them").click()
        expect(boss.locator("#hanging tbody")).to_contain_text("stuck-0")
        boss.locator("#hanging").get_by_role("link", name="Abort").click()
        expect(boss.locator("form.trouble")).to_contain_text("offset 0 of stuck-0")
        assert site.admin.find_hanging_transactions("stuck")
        boss.get_by_role("button", name="Abort the transaction").click()
        expect(boss.get_by_role("status")).to_contain_text("is aborted")
        expect(boss.locator("#hanging")).to_contain_text("There are none")
        assert [record.value for record in site.admin.consume("stuck")] == [b"behind it"]

    def test_a_rule_for_everybody_is_removed_after_a_question(self, site: Site, boss: Page) -> None:
        site.admin.create_acls("*", operations="read", topics="pub-*")
        site.admin.alter_quotas(user="*", quotas={"producer_byte_rate": "1GiB"})
        boss.set_viewport_size({"width": 360, "height": 1400})
        boss.goto("/access/users/reader")
        for text, remaining in (
            ("everybody", lambda: site.admin.list_acls("*")),
            ("each other user", site.admin.list_quotas),
        ):
            remove = boss.get_by_role("row").filter(has_text=text).get_by_role("button")
            expect(remove).to_be_in_viewport(ratio=1)
            remove.click()
            boss.get_by_role("link", name="Cancel").click()
            remove.click()
            confirm = boss.get_by_role("button", name="Remove it for everybody")
            expect(confirm).to_be_visible()
            assert remaining()
            confirm.click()
            expect(boss).to_have_url(f"{site.address}/access/users/reader")
            expect(boss.get_by_role("status")).to_contain_text("removed")
            assert not remaining()

    def test_a_user_is_deleted_with_the_rights_that_the_page_has_followed(
        self, site: Site, boss: Page
    ) -> None:
        site.admin.set_password("leaver", password="pw")
        catch_up(site.cluster)
        boss.goto("/access/users/leaver")
        site.admin.create_acls("leaver", operations="read", topics="added-later")
        poll(boss)
        expect(boss.locator("#rights")).to_contain_text("added-later")
        boss.get_by_label("To confirm").fill("leaver")
        boss.get_by_role("button", name="Delete the user").click()
        expect(boss.get_by_role("status")).to_contain_text("user leaver is deleted")
