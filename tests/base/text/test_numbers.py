"""Numbers, sizes and configs with units: what is certain is accepted."""

from __future__ import annotations

import pytest

from raftlog.base.text.numbers import config_value, parse_size, plain_number


def test_numbers() -> None:
    texts = {
        "5": "5",
        " -5\n": "-5",
        "1_000": "1000",
        "1,000,000": "1000000",
        "1.234": "1.234",
        "1e3": "1e3",
        "x,y": "x,y",
        "": "",
    }
    assert {text: plain_number(text) for text in texts} == texts
    for text, fix in (("1,000", "write 1000 or 1$"), ("1,5", "write 1.5$")):
        with pytest.raises(ValueError, match=fix):
            plain_number(text)


def test_sizes() -> None:
    sizes = {"4096": 4096, "10B": 10, "64KiB": 65536, "1.5 gib": 3 * 2**29, "1,000,000": 1_000_000}
    assert {text: parse_size(text) for text in sizes} == sizes
    for text, reason in (
        ("10MB", "10000000 or 10485760 bytes: write the number, or 10MiB"),
        ("1k", "1000 or 1024"),
        ("x", "not a number of bytes"),
    ):
        with pytest.raises(ValueError, match=reason):
            parse_size(text)


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("retention.ms", "7d", "604800000"),
        ("retention.ms", "1_000", "1000"),
        ("retention.ms", "-1", "-1"),
        ("retention.ms", "x", "x"),  # The cluster refuses it.
        ("log.retention.hours", "2d", "48"),
        ("segment.bytes", "10MiB", "10485760"),
        ("log.cleaner.io.max.bytes.per.second", "1MiB", "1048576"),
        ("producer_byte_rate", "1KiB", "1024"),
        ("cleanup.policy", "compact,delete", "compact,delete"),
        ("min.insync.replicas", "2d", "2d"),
    ],
)
def test_configs_in_the_unit_of_their_name(name: str, text: str, value: str) -> None:
    assert config_value(name, text) == value


@pytest.mark.parametrize(
    ("name", "text", "reason"),
    [
        ("retention.ms", "7x", "not like 90s"),
        ("retention.ms", "1,000", "has a comma"),
        ("log.retention.hours", "90m", "not a whole number of hours"),
        ("segment.bytes", "10MB", "or 10MiB"),
    ],
)
def test_refused_configs(name: str, text: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        config_value(name, text)
