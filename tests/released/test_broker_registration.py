"""The metadata records of brokers' registrations. Later releases must read these samples."""

from pathlib import Path

from raftlog.node.core.metadata.chosen_settings import chosen_by_brokers
from raftlog.node.core.metadata.features import PROBES_FEATURE, SETTINGS_FEATURE
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.records import decode
from tests.node.core.controller.images import applied

SAMPLE = Path(__file__).with_name("broker-probes-1") / "registration.record"


def test_a_broker_that_answers_probes():
    registration = decode(SAMPLE.read_bytes())
    assert PROBES_FEATURE in {each.name for each in registration.features}


def test_a_broker_that_reports_its_settings():
    sample = Path(__file__).with_name("broker-settings-1") / "registration.record"
    registration = decode(sample.read_bytes())
    image = applied(MetadataImage(), [registration])
    assert SETTINGS_FEATURE in image.brokers[registration.broker_id].features
    chosen = chosen_by_brokers(image)
    assert (chosen["log.retention.hours"], chosen["min.insync.replicas"]) == ({"48"}, {"1"})
