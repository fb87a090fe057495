"""The cluster metadata on a broker.

Each committed image is published to the other parts of the broker, in order.

On a combined node the images come from the local controller, on a broker-only node from
`MetadataFetcher`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from raftlog.base.errors import RequestTimedOut
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage

logger = logging.getLogger(__name__)

type Subscriber = Callable[[MetadataImage, MetadataDelta], None]


class MetadataFollower:
    """Holds the newest image and publishes it."""

    def __init__(self, image: MetadataImage) -> None:
        self.image = image
        # `publish` ignores an image for which this returns False.
        self.may_follow: Callable[[MetadataImage], bool] = lambda image: True
        self._subscribers: list[Subscriber] = []
        self._waiting: list[
            tuple[Callable[[MetadataImage], bool], asyncio.Future[MetadataImage]]
        ] = []

    def subscribe(self, subscriber: Subscriber) -> None:
        """Call `subscriber` with each new image.

        If it raises an exception, this is logged, and the others are still called.
        """
        self._subscribers.append(subscriber)

    def publish(self, image: MetadataImage, delta: MetadataDelta) -> None:
        """Replace the current image. `delta` has the changes since the previous one."""
        if not self.may_follow(image):
            return
        self.image = image
        for subscriber in self._subscribers:
            try:
                subscriber(image, delta)
            except Exception:
                logger.exception("could not apply the metadata at offset %d", image.offset)
        still_waiting = []
        for condition, future in self._waiting:
            if future.done():
                continue
            if condition(image):
                future.set_result(image)
            else:
                still_waiting.append((condition, future))
        self._waiting = still_waiting

    async def wait_for(
        self, condition: Callable[[MetadataImage], bool], *, timeout_ms: int
    ) -> MetadataImage:
        """Return the first image, from the current one on, for which `condition` is true.

        Raises RequestTimedOut.
        """
        if condition(self.image):
            return self.image
        future: asyncio.Future[MetadataImage] = asyncio.get_running_loop().create_future()
        self._waiting.append((condition, future))
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                return await future
        except TimeoutError:
            raise RequestTimedOut(
                f"the metadata did not change as expected within {timeout_ms} ms"
            ) from None
        finally:
            # An idle cluster may publish no image that would remove it.
            if future.cancelled() and (condition, future) in self._waiting:
                self._waiting.remove((condition, future))
