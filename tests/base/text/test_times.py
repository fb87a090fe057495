"""Times and durations as people write them: the right time, or the reason and the fix."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, timezone

import pytest

from raftlog.base.text.times import parse_duration, parse_time, timestamp_of

NOON_MS = 1_769_860_800_000  # 2026-01-31T12:00:00Z


@pytest.fixture(autouse=True, params=["UTC", "America/St_Johns"])
def zone(request: pytest.FixtureRequest) -> Iterator[str]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", request.param)
        time.tzset()
        yield request.param
    time.tzset()  # Only now is the variable restored. Later tests of this process need their zone.


@pytest.mark.parametrize(
    "text",
    [
        "1769860800000",
        " 1769860800000\n",
        "2026-01-31T12:00:00Z",
        "2026-01-31T12:00Z",
        "2026-01-31 12:00:00 UTC",
        "2026-01-31T13:00:00.000000000+01:00",
        "2026-01-31 13:00:00,0 +0100",
        "2026-01-31t08:30-03:30",
        "20260131T120000Z",
        "20260131T1200z",
        "2026/1/31 12:00 GMT",
        "Sat, 31 Jan 2026 13:00:00 +0100",
        "Sat Jan 31 12:00:00 UTC 2026",
        "Jan 31 13:00 2026 +0100",
        "31/Jan/2026:12:00:00 +0000",
        "January 31, 2026 12:00Z",
    ],
)
def test_times_with_a_zone(text: str) -> None:
    assert parse_time(text) == NOON_MS


def test_times_without_a_zone_are_local() -> None:
    midnight = datetime(2026, 1, 31)
    for text in (
        "2026-01-31",
        "20260131",
        "2026/01/31",
        "2026.01.31",
        "2026-1-31",
        "31 Jan 2026",
        "Jan 31, 2026",
        "31-JAN-2026",
        "2026-01-31T00:00",
        "2026-01-31 0:00:00",
        "2026-W05-6",
    ):
        assert parse_time(text) == midnight.timestamp() * 1000, text
    assert (
        datetime.fromtimestamp(parse_time("9:30") / 1000).replace(microsecond=0).time().isoformat()
        == "09:30:00"
    )


def test_times_before_now() -> None:
    for text in ("-90m", "-1h30m", "now-90m", "90 minutes ago", "- 1.5 hours"):
        before_ms = time.time_ns() // 1_000_000
        assert before_ms <= parse_time(text) + 5_400_000 <= time.time_ns() // 1_000_000, text
    assert parse_time("-100000d") == parse_time("1969-12-31T23:59:59.999Z") == 0, (
        "Kafka gives negative numbers other meanings"
    )


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("1769860800", r"in seconds \(2026-01-31T12:00:00Z\): give milliseconds, 1769860800000"),
        ("1769860800.5", "in seconds"),
        (
            "1769860800000000",
            r"in microseconds \(2026-01-31T12:00:00Z\): give milliseconds, 1769860800000",
        ),
        (
            "1769860800000000000",
            r"in nanoseconds \(2026-01-31T12:00:00Z\): give milliseconds, 1769860800000",
        ),
        ("9" * 10_000, "after the year 9999"),
        ("20260131120000", "may be a date or a number: write 20260131T120000"),
        ("202601311200", "may be a date or a number: write 20260131T1200"),
        ("01/02/2026", "write 2026-02-01 or 2026-01-02"),
        ("31.1.2026 12:00", "write 2026-01-31"),
        ("2026", "would be in 1970"),
        ("-10", "no unit"),
        ("10m", "write -10m"),
        ("Sat Jan 31 12:00:00 CET 2026", "not a time like"),
        ("31-Jan-26", "not a time like"),
        ("2026-02-30", "not a time like"),
        ("2026-01-3112000", "not a time like"),
        ("2026-01-31x12:00", "not a time like"),
        ("999999-01-01", "not a time like"),
        ("tomorrow", "not a time like"),
        ("", "not a time like"),
    ],
)
def test_refused_times(text: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        parse_time(text)


def test_every_time_of_this_century_is_read_in_milliseconds_only() -> None:
    rng = random.Random(7)
    for _ in range(300):
        moment = datetime(2000, 1, 1, tzinfo=UTC) + timedelta(
            milliseconds=rng.randrange(100 * 365 * 86_400_000)
        )
        time_ms = round(moment.timestamp() * 1000)
        local = moment.astimezone(timezone(timedelta(minutes=rng.randrange(-700, 700))))
        for text in (
            str(time_ms),
            moment.isoformat(),
            local.isoformat(" "),
            moment.strftime("%Y%m%dT%H%M%S.%fZ"),
        ):
            assert abs(parse_time(text) - time_ms) < 1, text
        for text in (
            str(time_ms // 1000),
            f"{time_ms}123",
            f"{time_ms}123456",
            moment.strftime("%Y%m%d%H%M%S"),
        ):
            with pytest.raises(ValueError, match=r"give milliseconds|may be a date"):
                parse_time(text)


def test_timestamps_in_fields() -> None:
    assert [timestamp_of(value) for value in (5, NOON_MS, "2026-01-31T12:00:00Z")] == [
        5,
        NOON_MS,
        NOON_MS,
    ]
    for value, reason in (
        (NOON_MS // 1000, "in seconds"),
        (NOON_MS * 1000, "in microseconds"),
        (1.5, "not an integer"),
        (True, "not an integer"),
    ):
        with pytest.raises(ValueError, match=reason):
            timestamp_of(value)


def test_durations() -> None:
    for text, duration_ms in {
        "90s": 90_000,
        "1h30m": 5_400_000,
        "1h 30 min": 5_400_000,
        "1.5 hours": 5_400_000,
        "2D": 172_800_000,
        "1w": 604_800_000,
        "15ms": 15,
        "0s": 0,
        "P1DT2H": 93_600_000,
        "PT0.5S": 500,
        "P2W": 1_209_600_000,
    }.items():
        assert parse_duration(text) == duration_ms, text
    for text in (
        "",
        "5",
        "s",
        "P",
        "PT",
        "1x",
        "-1s",
        "P1M",
        "1M",
        "1,5h",
        "5us",
        "10m5",
        f"{10**15}d",
    ):
        with pytest.raises(ValueError, match=r"not like|no unit|8000 years"):
            parse_duration(text)
