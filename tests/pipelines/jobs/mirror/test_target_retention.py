"""A target has the retention of its source, until its operator chooses one."""

from __future__ import annotations

import secrets

import pytest

from raftlog import Admin
from raftlog.clients.records.captured.erasure import event_configs
from raftlog.pipelines.jobs.mirror import targets
from tests.in_process import run_here
from tests.pipelines.jobs.mirror.mirror_helpers import Pair, Running, create, offsets, send
from tests.waiting import eventually

DAY = "86400000"
YEAR = "31536000000"
MEGABYTE = "1000000"
TERABYTE = "1000000000000"
OWN_LIMITS = [("retention.ms", YEAR, (YEAR, "-1")), ("retention.bytes", TERABYTE, ("-1", TERABYTE))]


def config(servers: str, topic: str, name: str) -> str:
    with Admin(servers) as admin:
        return admin.describe_configs("topic", topic, keys=name)[name].value


def limits(servers: str, topic: str) -> tuple[str, str]:
    return config(servers, topic, "retention.ms"), config(servers, topic, "retention.bytes")


def alter(servers: str, topic: str, *configs: str) -> None:
    run_here("configs", "set", "topic", topic, *configs, "--yes", "-b", servers)


def alter_source(pair: Pair, topic: str, *configs: str) -> None:
    """Change the source, and wait until a running mirror has seen that."""
    alter(pair.source, topic, *configs, "segment.ms=7654321")
    eventually(lambda: config(pair.target, topic, "segment.ms") == "7654321")


def wait_for_line(mirror: Running, text: str) -> None:
    eventually(lambda: any(text in line for line in mirror.said), text)


@pytest.mark.parametrize(("name", "value", "expected"), OWN_LIMITS)
def test_an_option_for_one_limit_detaches_both(pair: Pair, topic, name, value, expected) -> None:
    create(pair.source, topic, **{"retention.ms": DAY, "retention.bytes": MEGABYTE})
    with pair.running(topic, topic_configs={name: value}) as mirror:
        wait_for_line(mirror, "mirroring")
        assert limits(pair.target, topic) == expected
        alter_source(pair, topic, "retention.ms=60000", "retention.bytes=1000")
        assert limits(pair.target, topic) == expected
        assert not mirror.report.warnings
    assert "keeps more records than its source" in pair.copy(topic)  # The option is forgotten.
    assert limits(pair.target, topic) == expected


@pytest.mark.parametrize(("name", "value", "expected"), OWN_LIMITS)
@pytest.mark.parametrize("way", ["option", "stopped", "running"])
def test_a_later_choice_lifts_the_copied_limit(pair: Pair, topic, name, value, expected, way):
    create(pair.source, topic, **{"retention.ms": DAY, "retention.bytes": MEGABYTE})
    assert "follows the retention of its source" in pair.copy(topic)
    if way == "stopped":
        alter(pair.target, topic, f"{name}={value}")
    with pair.running(topic, topic_configs={name: value} if way == "option" else {}) as mirror:
        wait_for_line(mirror, "mirroring")
        if way == "running":
            alter(pair.target, topic, f"{name}={value}")
        wait_for_line(mirror, "has its own retention")
        alter_source(pair, topic, "retention.ms=60000", "retention.bytes=1000")
    assert limits(pair.target, topic) == expected


def test_a_running_mirror_leaves_a_shorter_retention_of_the_target(pair: Pair, topic: str) -> None:
    create(pair.source, topic, **{"retention.ms": YEAR})
    with pair.running(topic) as mirror:
        wait_for_line(mirror, "mirroring")
        alter(pair.target, topic, f"retention.ms={DAY}")
        eventually(lambda: "keeps fewer records" in str(mirror.report.warnings))
    assert limits(pair.target, topic) == (DAY, "-1")


@pytest.mark.parametrize("source_ms", [YEAR, DAY])
def test_a_choice_outlasts_the_mirror(pair: Pair, topic: str, source_ms: str) -> None:
    """The source keeps more than the target, or for a while the same."""
    create(pair.source, topic, **{"retention.ms": YEAR})
    pair.copy(topic)
    alter(pair.target, topic, f"retention.ms={DAY}")
    assert "keeps fewer records" in pair.copy(topic)
    alter(pair.source, topic, f"retention.ms={source_ms}")
    with pair.running(topic) as mirror:
        wait_for_line(mirror, "mirroring")
        alter_source(pair, topic, "retention.ms=60000")
    assert limits(pair.target, topic) == (DAY, "-1")

    alter(pair.target, topic, "retention.ms=60000", "mirror.retention=")
    assert "follows the retention of its source" in pair.copy(topic)


def test_a_change_between_two_runs_is_no_choice_of_the_target(pair: Pair, topic: str) -> None:
    create(pair.source, topic, **{"retention.ms": DAY})
    pair.copy(topic)
    assert config(pair.target, topic, "mirror.retention") == f"1 {DAY} -1"
    alter(pair.source, topic, f"retention.bytes={MEGABYTE}")
    assert "keeps more records" in pair.copy(topic)
    assert limits(pair.target, topic) == (DAY, "-1")
    alter(pair.source, topic, f"retention.ms={YEAR}", "retention.bytes=-1")
    pair.copy(topic)
    assert limits(pair.target, topic) == (YEAR, "-1")


def test_the_source_does_not_compact_a_history_of_the_target(pair: Pair, topic: str) -> None:
    create(pair.source, topic)
    with pair.running(topic, topic_configs={"retention.ms": YEAR}) as mirror:
        wait_for_line(mirror, "mirroring")
        alter_source(pair, topic, "cleanup.policy=compact")
        eventually(lambda: "cleanup.policy=compact" in str(mirror.report.warnings))
    assert "compact" not in config(pair.target, topic, "cleanup.policy")


def test_each_change_of_a_followed_limit_gets_a_line(pair: Pair, topic: str) -> None:
    create(pair.source, topic, **{"retention.ms": DAY})
    with pair.running(topic) as mirror:
        wait_for_line(mirror, "mirroring")
        alter_source(pair, topic, f"retention.bytes={MEGABYTE}")
    assert [line for line in mirror.said if "retention" in line] == [
        f"{topic} follows the retention of its source: retention.ms={DAY}, retention.bytes={size}"
        for size in ("-1", MEGABYTE)
    ]
    alter(pair.source, topic, f"retention.ms={YEAR}")
    pair.copy(topic)
    assert limits(pair.target, topic) == (YEAR, MEGABYTE)


@pytest.mark.parametrize("keeps_offsets", [True, False])
def test_a_copied_limit_does_not_delete_silently(pair: Pair, topic, monkeypatch, keeps_offsets):
    monkeypatch.setattr(targets, "is_raftlog", lambda _: keeps_offsets)
    pair = Pair(pair.target, pair.source)  # This target applies its retention at once.
    create(pair.source, topic, **{"retention.bytes": "1000"})
    with pair.running(topic, topic_configs={"segment.bytes": "1024"}) as mirror:
        for count in range(1, 7):  # Each batch must fit into a segment, and resist compression.
            send(pair.source, topic, 1, value=secrets.token_urlsafe(500))
            eventually(lambda count=count: mirror.report.copied_count == count)
        wait_for_line(mirror, "has deleted records that its source still has")
    assert offsets(pair.target, topic).start > offsets(pair.source, topic).start


@pytest.mark.parametrize("config", [{"retention.ms": DAY}, {"cleanup.policy": "compact"}], ids=str)
def test_a_shared_topic_takes_no_source_that_keeps_more(pair: Pair, topic: str, config) -> None:
    create(pair.source, topic, **config)
    send(pair.source, topic, 1)
    pair.copy(topic, "--into", topic)
    for name in (f"{topic}.lossy", f"{topic}.whole"):
        create(pair.source, name, **{"retention.ms": -1})
        send(pair.source, name, 1)
    error = " ".join(pair.copy(f"{topic}.lossy", "--into", topic, status=1).split())
    assert "would delete records" in error
    _, command, _, options, _ = error.split("`")

    assert "copied 1 record" in pair.copy(f"{topic}.lossy", "--into", topic, *options.split())
    pair.copy(f"{topic}.lossy", "--into", topic)  # A source that has begun continues.
    run_here(*command.split()[1:], "-b", pair.target)
    assert "copied 1 record" in pair.copy(f"{topic}.whole", "--into", topic)


def test_a_shared_topic_does_not_get_the_size_of_one_site(pair: Pair, topic: str) -> None:
    create(pair.source, topic, **{"retention.ms": DAY, "retention.bytes": MEGABYTE})
    assert f"with retention.ms={DAY}, retention.bytes=-1" in pair.copy(topic, "--into", topic)
    assert limits(pair.target, topic) == (DAY, "-1")


TABLE = {"cleanup.policy": "compact,delete", "retention.ms": "-1", "retention.bytes": "-1"}


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_a_retention_for_all_topics_spares_a_captured_table(pair: Pair, topic, is_upgraded) -> None:
    option = ("--topic-config", f"retention.ms={DAY}")
    create(pair.source, topic, **{"cleanup.policy": "compact"})
    if is_upgraded:
        pair.copy(topic, *option)
    alter(pair.source, topic, *map("=".join, TABLE.items()))
    for options in (option, ()):
        assert "than its source" not in pair.copy(topic, *options)
        assert {name: config(pair.target, topic, name) for name in TABLE} == TABLE
    pair.copy(topic, *option, "--topic-config", "cleanup.policy=compact,delete")
    assert limits(pair.target, topic) == (DAY, "-1")


@pytest.mark.parametrize("change", ["--config=retention.ms=30d", "--unset=retention.ms"])
def test_a_retention_on_a_captured_table_says_how_to_undo_it(pair: Pair, topic, change) -> None:
    create(pair.source, topic, **TABLE)
    _, warning = run_here("-b", pair.source, "topics", "alter", topic, change)
    _, warning = run_here("-b", pair.source, *warning.partition("run: raftlog")[2].split())
    assert (limits(pair.source, topic), warning) == (("-1", "-1"), "")


def test_a_retention_for_all_topics_spares_a_table_with_a_later_key(pair: Pair, topic) -> None:
    create(pair.source, topic, **event_configs({}, has_key=False))
    pair.copy(topic, f"--topic-config=retention.ms={DAY}")
    assert limits(pair.target, topic) == (DAY, "-1")
    alter(pair.source, topic, f"min.compaction.lag.ms={DAY}")
    pair.copy(topic, f"--topic-config=retention.ms={DAY}")
    assert limits(pair.target, topic) == ("-1", "-1")


def test_the_margin_of_a_captured_table_allows_for_a_truncation(pair: Pair, topic) -> None:
    table = f"shop.public.{topic}"
    create(pair.source, table, **event_configs({}, has_key=False))
    send(pair.source, table, 1)
    with pair.running(table) as mirror:
        eventually(lambda: mirror.report.retention_left_s == 9 * 86_400)
