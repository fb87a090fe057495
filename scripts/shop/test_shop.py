"""Tests of the shop with a real cluster. Run them with `pytest shop`."""

import json
import queue
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from fastapi.testclient import TestClient

from . import billing, invoices, web

ORDER = {"id": "A-1", "customer": "anna", "cents": 1200}


@pytest.fixture
def raftlog_cluster_options():
    return {"nodes": 1}


@pytest.fixture(autouse=True)
def cluster(raftlog_default_cluster):
    return raftlog_default_cluster


@pytest.fixture
def client(cluster):
    with TestClient(web.app) as client:
        yield client


@contextmanager
def running(program):
    stop = threading.Event()
    with ThreadPoolExecutor() as threads:
        ended = threads.submit(program.run, stop)
        try:
            yield
        finally:
            stop.set()
            ended.result()  # Raises what the program has raised.


def test_an_order_gets_a_bill_and_an_invoice(cluster, client, monkeypatch):
    bills = queue.Queue()
    monkeypatch.setattr(billing, "send_bill", bills.put)
    assert client.post("/orders", json=ORDER).status_code == 202
    with running(billing), running(invoices):
        assert bills.get(timeout=60).cents == 1200
        [invoice] = cluster.records("invoices", count=1)
    assert json.loads(invoice.value)["tax_cents"] == 200


def test_an_order_that_is_not_stored_is_not_accepted(cluster, client):
    with cluster.fail("Produce", topic="orders", error="TOPIC_AUTHORIZATION_FAILED"):
        assert client.post("/orders", json=ORDER).status_code == 503
    assert client.post("/orders", json=ORDER).status_code == 202
    assert len(cluster.records("orders")) == 1


def test_a_declined_order_is_a_dead_letter(cluster, client, monkeypatch):
    def decline(order):
        raise billing.Declined("the card has expired")

    monkeypatch.setattr(billing, "send_bill", decline)
    client.post("/orders", json=ORDER)
    with running(billing):
        [letter] = cluster.records("dlq.billing", count=1)
    assert letter.key == b"A-1"


def test_a_failed_transaction_leaves_one_invoice(cluster, client):
    client.post("/orders", json=ORDER)
    failure = cluster.fail("TxnOffsetCommit", error="UNKNOWN_MEMBER_ID", times=1)
    with failure, running(invoices):
        cluster.wait_until_consumed("invoices")
    assert failure.hits == 1
    assert len(cluster.records("invoices", count=1)) == 1


def test_a_webhook_with_an_invalid_click_publishes_nothing(cluster, client):
    click = {"id": "1", "page": "/tea", "at": "2026-03-01T10:00:00Z"}
    assert client.post("/clicks", json=[click, {"id": "2"}]).status_code == 422
    assert client.post("/clicks", json=[click]).status_code == 202
    assert [json.loads(record.value) for record in cluster.records("clicks")] == [click]
