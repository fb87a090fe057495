"""Version 1 of a mirror's positions. The sample never changes: later releases must read it."""

from pathlib import Path

import pytest

from raftlog.jobs.work import PossibleLoss
from raftlog.mirror.positions import Claim, StoredPositions, TopicIds, positions_topic
from raftlog.mirror.target import LastRecord, Position
from raftlog.records.text.lines import Consumed

SAMPLE = Path(__file__).with_name("mirror-positions-1") / "records.tsv"
IDS = TopicIds("0f6c1d0a5b7e4c39a1d2e3f405162738", "7e0102973d74ad0eff38e1ee4892caaa")


def test_the_claim_and_the_positions():
    stored = StoredPositions(positions_topic("5Dh3HEs2SNSSjK05fka_-Q"))
    stored.values = dict(line.split(b"\t") for line in SAMPLE.read_bytes().splitlines())
    assert stored.topic == "_mirror.5Dh3HEs2SNSSjK05fka_-Q"
    assert stored.claim("orders/all") == Claim(IDS, 3, 1_700_000_000_000)
    # The digest is part of the format: another one would look like a restored source.
    last = Consumed("orders", 0, 41, 1_700_000_000_123, b"k", b"v", [("h", None)])
    assert stored.position("orders/all", 0, IDS) == Position(43, LastRecord.of(last))
    assert stored.position("orders/all", 1, IDS) == Position(7)
    assert stored.position("orders/all", 2, IDS) == Position()


@pytest.mark.parametrize(
    ("value", "problem"), [(b'{"version":2}', "newer release"), (b"[", "not written by a mirror")]
)
def test_an_unknown_value_is_not_taken_for_a_missing_one(value, problem):
    stored = StoredPositions("_mirror.a")
    stored.values = {b"orders/all/0": value}
    with pytest.raises(PossibleLoss, match=problem):
        stored.position("orders/all", 0, IDS)
