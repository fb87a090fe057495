"""Version 1 of a mirror's positions, stops and moves. Later releases must read these samples."""

from pathlib import Path

import pytest

from raftlog.clients.records.identity import encode_moves, moves_in, shared_ends
from raftlog.clients.records.text.record_types import Consumed
from raftlog.pipelines.jobs.mirror.losses import Reason, Stop
from raftlog.pipelines.jobs.mirror.positions import (
    Claim,
    StoredPositions,
    TopicIds,
    positions_topic,
)
from raftlog.pipelines.jobs.mirror.target import LastRecord, Position
from raftlog.pipelines.jobs.mirror.target_configs import COPIED, OWN
from raftlog.pipelines.jobs.runtime.work import PossibleLoss

SAMPLE = Path(__file__).with_name("mirror-positions-1") / "records.tsv"
STOPPED = Path(__file__).with_name("mirror-stops-1") / "records.tsv"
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


def test_the_stops():
    stored = StoredPositions("_mirror.a")
    stored.values = dict(line.split(b"\t") for line in STOPPED.read_bytes().splitlines())
    claim = stored.claim("orders/all")
    stop = Stop.parse(claim.stop)
    assert (stop.reason, stop.partition, str(stop)) == (Reason.DIVERGED, 2, "orders-2: it differs")
    assert stop.encode() == claim.stop
    assert Stop.parse(claim.restore).reason is Reason.RESTORED


def test_the_partitions_and_the_loss_of_a_stop():
    texts = STOPPED.with_name("suffixes.txt").read_text().splitlines()
    diverged, deleted = map(Stop.parse, texts)
    assert (diverged.partitions, str(diverged)) == ([0, 3], "orders-3: it differs")
    assert (deleted.partitions, deleted.doubt("orders").id) == ([1], "0123456789abcdef-5")
    assert [diverged.encode(), deleted.encode()] == texts


@pytest.mark.parametrize("text", ["2 deleted 0 later", "1 other 0 later", "by hand"])
def test_an_unknown_stop_is_never_accepted(text):
    assert not Stop.parse(text).can_be_accepted(keeps_offsets=False)


def test_the_retention():
    copied, own = STOPPED.with_name("retention.txt").read_text().splitlines()
    assert COPIED.fullmatch(copied).groups() == ("604800000", "-1", None)
    assert own == OWN


def test_a_retention_that_was_chosen_for_the_source():
    source = "MkU3OEVBNTcwNTJENDM2Qg/orders/7e0102973d74ad0eff38e1ee4892caaa"
    assert COPIED.fullmatch(f"1 604800000 -1 {source}").groups() == ("604800000", "-1", source)


def test_the_moves():
    text = STOPPED.with_name("origin.txt").read_text().strip()
    configs = {"mirror.origin": text}
    assert encode_moves(moves_in(configs)) == text
    assert shared_ends(configs, {0: 90, 1: 90, 2: 90}) == {
        "7e010297-3d74-ad0e-ff38-e1ee4892caaa": {0: 50, 1: 5, 2: 8},
        "0f6c1d0a-5b7e-4c39-a1d2-e3f405162738": {0: 43, 1: 5, 2: 0},
    }
    # A promotion by 0.3.0 leaves the last move without its ends.
    unended = {"mirror.origin": text.rpartition("=")[0]}
    assert list(shared_ends(unended, {0: 90}).values()) == [{0: 0}, {0: 0}]
    assert shared_ends({"mirror.origin": "2" + text[1:]}, {0: 90}) == {}
    assert shared_ends({**configs, "mirror.stop": "1 diverged 0 x"}, {0: 90}) == {}


@pytest.mark.parametrize(
    ("value", "problem"), [(b'{"version":2}', "newer release"), (b"[", "not written by a mirror")]
)
def test_an_unknown_value_is_not_taken_for_a_missing_one(value, problem):
    stored = StoredPositions("_mirror.a")
    stored.values = {b"orders/all/0": value}
    with pytest.raises(PossibleLoss, match=problem):
        stored.position("orders/all", 0, IDS)
