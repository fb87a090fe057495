"""What the doctor learns from a broker that does not answer."""

from __future__ import annotations

import socket

from raftlog.clients.connection.session import Session
from raftlog.ops.doctor.connections import AnsweringBrokers
from raftlog.ops.doctor.facts import Broker


def probed(listener: socket.socket) -> Broker:
    host, port = listener.getsockname()
    session = Session(bootstrap_servers=f"{host}:{port}", timeout_s=0.5)
    return AnsweringBrokers(session).connect(Broker(1, host, port), count=1)


def test_a_broker_that_hangs_is_timed_out() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        broker = probed(listener)
    assert broker.is_timed_out
    assert str(broker.silence).startswith("no answer in ")
