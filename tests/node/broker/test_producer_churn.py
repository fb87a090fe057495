"""The count of the producer ids that each client takes."""

from __future__ import annotations

from raftlog.base.environment import Clock
from raftlog.base.protocol.health_report import NEW_IDS_WINDOW_MS, HealthReport, IdTaker
from raftlog.node.broker.cluster.producer_churn import CLIENTS_MAX, ProducerChurn


class SetClock(Clock):
    now_ms = 0

    def wall_ms(self) -> int:
        return self.now_ms

    def monotonic_ms(self) -> int:
        return self.now_ms


def test_numbered_producers_count_as_one_client_until_they_stop() -> None:
    clock = SetClock()
    churn = ProducerChurn(clock)
    for number in range(10):
        churn.note(f"producer-{number}", "10.0.0.7")
    churn.note("steady", "10.0.0.7")
    clock.now_ms += NEW_IDS_WINDOW_MS // 2
    report = HealthReport.parse(HealthReport(id_takers=churn.takers()).format())
    assert report.id_takers == (IdTaker("producer-*", "10.0.0.7", 10),)
    clock.now_ms += NEW_IDS_WINDOW_MS // 2
    assert churn.takers() == ()


def test_many_other_clients_do_not_hide_a_wasteful_one() -> None:
    churn = ProducerChurn(SetClock())
    for number in range(3 * CLIENTS_MAX):
        churn.note(f"{number}-once", "10.0.0.8")
        if number % 10 == 0:
            churn.note("web", "10.0.0.7")
    assert churn.takers() == (IdTaker("web", "10.0.0.7", 3 * CLIENTS_MAX // 10),)
