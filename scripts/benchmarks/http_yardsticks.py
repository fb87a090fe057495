"""The two applications that http_input.py compares `raftlog http` with."""

from collections.abc import Awaitable, Callable
from typing import Any, Final

TOPIC: Final = "clicks"
PATH: Final = f"/topics/{TOPIC}"
ANSWER: Final = b'{"records":1}'
HEADERS: Final = [(b"content-type", b"application/json"), (b"content-length", b"%d" % len(ANSWER))]

Step = Callable[..., Awaitable[Any]]


def idle() -> Step:
    """Return an application that reads each request, and answers without any work."""

    async def answer(_scope: object, receive: Step, send: Step) -> None:
        while (await receive()).get("more_body"):
            pass
        await send({"type": "http.response.start", "status": 200, "headers": HEADERS})
        await send({"type": "http.response.body", "body": ANSWER})

    return answer


def recipe() -> Step:
    """Return the FastAPI service of release 0.5.0's guide to web frameworks."""
    from fastapi import FastAPI
    from pydantic import BaseModel

    import raftlog

    app = FastAPI()
    kafka = raftlog.Admin()

    class Click(BaseModel):
        page: str

    @app.post(PATH)
    def take(click: Click) -> None:
        kafka.produce(TOPIC, [click], delivery_timeout_s=5)

    return app
