"""The web service. Run it with `uvicorn shop.web:app`."""

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, HTTPException, Request

import raftlog

from . import settings
from .events import CLICKS, ORDERS, TOPICS, Click, Order

PUBLISH_TIMEOUT_S = 30  # Long enough for another broker to take over.

log = logging.getLogger("shop.web")


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, raftlog.Admin]]:
    settings.start_logging()
    with raftlog.Admin(timeout_s=PUBLISH_TIMEOUT_S) as admin:
        admin.create_topics(TOPICS, if_not_exists=True)
        yield {"admin": admin}


app = FastAPI(lifespan=lifespan)


def publish(request: Request, topic: str, records: list[raftlog.Record]) -> None:
    """Return when the cluster has the records. Otherwise answer with status 503."""
    try:
        request.state.admin.produce(topic, records, delivery_timeout_s=PUBLISH_TIMEOUT_S)
    except raftlog.ClientError as error:
        log.error("could not publish to %s: %s", topic, error)
        raise HTTPException(503, "try again later") from error


@app.post("/orders", status_code=202)
def take_order(order: Order, request: Request) -> dict[str, str]:
    publish(request, ORDERS, [raftlog.Record(order, key=order.id)])
    return {"accepted": order.id}


@app.post("/clicks", status_code=202)
def take_clicks(clicks: list[Click], request: Request) -> dict[str, int]:
    """Take the clicks that a webhook has collected."""
    publish(request, CLICKS, [raftlog.Record(click) for click in clicks])
    return {"accepted": len(clicks)}
