"""What the doctor learns from a broker that does not answer."""

from __future__ import annotations

import socket

from raftlog.client.session import Session
from raftlog.doctor.facts import Broker
from raftlog.doctor.gathering import _with_silence, probe


def probed(listener: socket.socket) -> Broker:
    host, port = server = listener.getsockname()
    session = Session(bootstrap_servers=f"{host}:{port}", timeout_s=0.5)
    return _with_silence(Broker(1, host, port), probe(session, [server])[server])


def test_a_broker_that_hangs_is_timed_out() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        broker = probed(listener)
    assert broker.is_timed_out
    assert str(broker.silence).startswith("no answer in ")
