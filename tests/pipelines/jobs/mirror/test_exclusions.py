"""A misspelt `--exclude` is refused before anything is copied."""

from __future__ import annotations

import pytest

from raftlog import Admin
from raftlog.base.text.resemblance import resembled
from raftlog.clients.connection.session import Session
from raftlog.pipelines.job_state.owners import Pipeline
from raftlog.pipelines.jobs.mirror.checks import check_mirror
from raftlog.pipelines.jobs.mirror.options import MirrorOptions
from tests.pipelines.jobs.mirror.mirror_helpers import Pair, read, send
from tests.waiting import WAIT_S

NAMES = ("company.prod.shop.orders", "company.prod.shop.tax", "shop.secrets", "users_pii")


@pytest.mark.parametrize(
    ("pattern", "meant"),
    [
        *(
            (pattern, ["shop.secrets"])
            for pattern in (
                *("shop.secrtes", "shop.secret", "shpo.secrets", "Shop.Secrets", "shop_secrets"),
                *("secrets", "shopsecrets", "*.secrtes", "shop.secrte*", "*secrtes*", "shop.sce*"),
                *("shop.secrets.*", r"^shop\.secrets$", "shop.secrets,audit", "shop.secrets "),
                *("shop.[sS]ecrtes", "shop.[!x]ecret", "public.secrets", "db.public.secret*"),
            )
        ),
        ("users_pi", ["users_pii"]),
        ("company.prod.shop.tmp", []),
        ("company.prod.shop.orders.old", []),
        ("shop.tmp*", []),
        ("*.dlq", []),
        ("tmp.s*", []),
        ("shop.tmp[0-9]", []),
        ("_*", []),
    ],
)
def test_what_an_exclusion_resembles(pattern: str, meant: list[str]) -> None:
    assert resembled(pattern, NAMES) == meant


def topics_of(servers: str) -> set[str]:
    with Admin(servers, timeout_s=WAIT_S) as admin:
        return {each.name for each in admin.list_topics()}


def test_a_new_or_changed_exclusion_is_refused_but_a_restart_is_not(pair: Pair, topic: str) -> None:
    secrets, typo, later = (f"{topic}.{name}" for name in ("secrets", "secrtes", "scratch"))
    for name in (topic, secrets):
        send(pair.source, name, 1)
    misspelt = (f"{topic}*", "--exclude", typo)
    refusal = f"--exclude {typo} matches no topic, but is close to {secrets}"
    for _ in range(2):
        assert refusal in pair.copy(*misspelt, status=2)
    assert not {topic, secrets} & topics_of(pair.target)
    sessions = (Session(each, timeout_s=WAIT_S) for each in (pair.source, pair.target))
    (problem,) = check_mirror(*sessions, MirrorOptions(patterns=(f"{topic}*",), excluded=(typo,)))
    assert refusal in problem

    running = (f"{topic}*", "--exclude", later)
    assert f"--exclude {later} matches no topic" in pair.copy(*running)
    assert refusal in pair.copy(*misspelt, status=2)
    send(pair.source, f"{later}y", 1)
    pair.copy(*running)
    assert read(pair.target, f"{later}y")

    assert "would be promoted" in pair.command("promote", *misspelt, status=2)
    pair.copy(*misspelt, secrets)  # As the refusal advises.


@pytest.mark.parametrize("is_merged", [False, True])
def test_a_mirror_without_reports_restarts(
    pair: Pair, topic: str, is_merged: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Pipeline, "stored_reports", [])
    send(pair.source, topic, 1)
    into = ("--into", f"all.{topic}") if is_merged else ()
    command = (f"{topic}*", "--exclude", f"{topic}s", *into)
    pair.copy(*command, status=2)
    pair.copy(*command, topic)
    pair.copy(*command)
