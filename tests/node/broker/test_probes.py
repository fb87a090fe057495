"""A failed probe tells a peer that has ended from a firewall."""

import pytest

from raftlog.node.broker.links.probes import _has_ended
from raftlog.node.network.peers import PeerClosed, PeerReset, PeerUnreachable


@pytest.mark.parametrize(
    ("error", "was_connected", "waited_s", "has_ended"),
    [
        pytest.param(PeerClosed(), True, 0.01, True, id="a process ends"),
        pytest.param(PeerReset(), True, 2, True, id="a process hangs and dies"),
        pytest.param(PeerReset(), False, 2, True, id="it hung during the handshake"),
        pytest.param(PeerReset(), True, 0.01, False, id="a firewall resets"),
        pytest.param(PeerClosed(), False, 0.01, False, id="a proxy accepts and closes"),
        pytest.param(PeerClosed(), False, 2, False, id="a proxy gives up later"),
        pytest.param(PeerUnreachable(), False, 2, False, id="a firewall rejects a repeated SYN"),
    ],
)
def test_why_a_probe_has_failed(error, was_connected, waited_s, has_ended):
    assert _has_ended(error, was_connected=was_connected, waited_s=waited_s) == has_ended
