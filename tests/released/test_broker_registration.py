"""The metadata record of a broker's registration. Later releases must read this sample."""

from pathlib import Path

from raftlog.node.core.metadata.features import PROBES_FEATURE
from raftlog.node.core.metadata.records import decode

SAMPLE = Path(__file__).with_name("broker-probes-1") / "registration.record"


def test_a_broker_that_answers_probes():
    registration = decode(SAMPLE.read_bytes())
    assert PROBES_FEATURE in {each.name for each in registration.features}
