"""The current settings of a node.

The configs in the metadata log override the settings that the node was started with (KIP-226).

A component whose settings can change has a method `reconfigure(settings)` and subscribes it here.
The method is called on the event loop each time a setting changes.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import Final

from raftlog.base.config.ignored import FORMER
from raftlog.base.config.node import KEYS, Settings, listener_key
from raftlog.base.config.types import text_of
from raftlog.base.errors import RaftlogError
from raftlog.node.core.metadata.configs import BrokerConfigs
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage
from raftlog.node.core.metadata.records import RESOURCE_BROKER

type Reconfigure = Callable[[Settings], None]

# A partition move sets these on a broker, to recognize its own throttle later. The throttle works,
# so a warning about ignored settings would mislead.
THROTTLE_MARKS: Final = frozenset(
    {"leader.replication.throttled.replicas", "follower.replication.throttled.replicas"}
)

logger = logging.getLogger(__name__)


class DynamicSettings:
    """The settings of a node: `static` as at its start, `current` as of the newest metadata."""

    def __init__(self, settings: Settings) -> None:
        self.static = settings
        self.current = settings
        self._resources = {(RESOURCE_BROKER, ""), (RESOURCE_BROKER, str(settings.node_id))}
        self._subscribers: list[Reconfigure] = []
        self._logged: set[str] = set()
        self._log_ignored(settings.ignored)

    def subscribe(self, reconfigure: Reconfigure) -> None:
        """Call `reconfigure` after each change.

        It is also called at once if the settings already differ from those at the start.
        """
        self._subscribers.append(reconfigure)
        if self.current != self.static:
            reconfigure(self.current)

    def configs(self, image: MetadataImage) -> BrokerConfigs:
        return BrokerConfigs.of(self.static, image, self.static.node_id)

    def _log_ignored(self, names: Iterable[str]) -> None:
        """Log the settings that have no effect in raftlog, each only once."""
        new = sorted(
            name for name in set(names) - KEYS.keys() - self._logged if listener_key(name) is None
        )
        if new:
            shown = (f"{name} (now {FORMER[name]})" if FORMER.get(name) else name for name in new)
            logger.warning(
                "ignoring Kafka settings that have no effect in raftlog: %s", ", ".join(shown)
            )
            self._logged.update(new)

    def apply_metadata(self, image: MetadataImage, delta: MetadataDelta) -> None:
        """Update `current` if the broker's configs have changed, and tell the subscribers."""
        if self._resources.isdisjoint(delta.changed_configs):
            return
        configs = self.configs(image)
        self._log_ignored({*configs.common, *configs.own} - THROTTLE_MARKS)
        before = self.current
        self.current = configs.in_force()
        if self.current == before:
            return
        self._log_changes(before)
        self._notify_subscribers()

    def _log_changes(self, before: Settings) -> None:
        for name, key in KEYS.items():
            old = getattr(before, key.field)
            new = getattr(self.current, key.field)
            if old != new:
                old_text = "[hidden]" if key.is_sensitive else text_of(old)
                new_text = "[hidden]" if key.is_sensitive else text_of(new)
                logger.info("%s changed from %s to %s", name, old_text, new_text)

    def _notify_subscribers(self) -> None:
        for reconfigure in self._subscribers:
            try:
                reconfigure(self.current)
            except Exception as error:  # The other components still get the new settings.
                reason = (
                    str(error)
                    if isinstance(error, RaftlogError)
                    else f"{type(error).__name__}: {error}"
                )
                logger.error("could not apply the new settings: %s", reason)
                logger.debug("traceback:", exc_info=error)
