"""Version 1 of the faults and the controller's reasons in the metadata log.

The sample never changes: later releases must read it. In it, node 1 has a broken link, then stands
still, and then has a slow disk.
"""

from pathlib import Path

from raftlog.base.protocol.batches import iterate_batches
from raftlog.base.slices import at_once
from raftlog.clients.admin.event_text import sentence_of
from raftlog.node.controller.history import replay_entry
from raftlog.node.core.metadata.image import MetadataImage

SAMPLE = Path(__file__).with_name("broker-faults-1") / "00000000000000000000.log"


def test_the_history_has_the_reasons():
    images = [MetadataImage()]
    told = {}
    for header, batch in iterate_batches(SAMPLE.read_bytes()):
        events, image = at_once(replay_entry(images[-1], header, batch))
        if header.base_offset == 25:
            assert image.brokers == images[-1].brokers, "a reason changes no broker"
        images.append(image)
        told[header.base_offset] = [sentence_of(event) for event in events]

    directory = "(directory id xNO0x5IoTo2Eqo2xxF2Fjw)"
    assert told[25] == ["t-0: leader 1 -> 2, epoch 1, ISR 1,2,3 (a link of node 1 is broken)"]
    assert told[28][0] == "node 1 is fenced: no heartbeat for 2009 ms"
    assert told[37][:3] == [
        f"node 1's disk needs 300 ms for a flush {directory}",
        "t-0: leader 1 -> 2, epoch 3, ISR 2,3 (node 1's disk is slow)",
        "t-1: node 1 is out of sync, ISR 2,3 (node 1's disk is slow)",
    ]
    assert told[41] == [f"node 1's slow disk no longer counts as a fault {directory}"]
