"""A worker that sends a bill for each order. Run as many as you need: `python -m shop.billing`."""

import threading
import urllib.error
import urllib.request
from http import HTTPStatus

from pydantic import ValidationError

import raftlog

from . import settings
from .events import ORDERS, Order

PAYMENT_TIMEOUT_S = 300


class Declined(Exception):
    """The payment service has refused a bill, and would refuse it again."""


def send_bill(order: Order) -> None:
    """Send a bill to the payment service. Raises Declined, or OSError if the service fails."""
    request = urllib.request.Request(
        f"{settings.payments_url()}/bills",
        data=order.model_dump_json().encode(),
        # A job may run twice after a crash. With this key, the customer still pays once.
        headers={"Idempotency-Key": order.id, "Content-Type": "application/json"},
    )
    try:
        urllib.request.urlopen(request, timeout=PAYMENT_TIMEOUT_S).close()
    except urllib.error.HTTPError as error:
        error.close()
        if error.code == HTTPStatus.PAYMENT_REQUIRED:
            raise Declined(f"the payment of order {order.id} was declined") from error
        raise


def bill(record: raftlog.Record) -> None:
    try:
        send_bill(Order.model_validate_json(record.value or b""))
    except (ValidationError, Declined) as error:
        raise raftlog.Reject(str(error)) from error


def run(stop: threading.Event | None = None) -> None:
    raftlog.work(ORDERS, bill, group="billing", threads=8, stop=stop)


if __name__ == "__main__":
    settings.start_logging()
    run()
