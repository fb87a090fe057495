"""UpdateFeatures, which changes the cluster's feature levels."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from raftlog.base.config.node import Settings
from raftlog.base.errors import ApiError, ErrorCode
from raftlog.base.protocol.acls import Operation
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.node.controller.controller import Controller
from raftlog.node.controller.decisions import confirmed
from raftlog.node.core.controller import features
from raftlog.node.core.metadata.features import KRAFT_VERSION_FEATURE
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.network.connection import RequestContext
from raftlog.node.quorum.quorum import Quorum
from raftlog.node.server.audit import requester_of
from raftlog.node.server.dispatch.api import Api, Shown, answers

CONVERT_TIMEOUT_MS: Final = 5_000


def _finalized(before: MetadataImage, request: Fields, answer: Fields) -> Shown:
    """Return a predicate for an image whose features have changed or are as requested.

    `kraft.version` is ignored, because its level is not in the image.
    """
    accepted = answer.error_code == ErrorCode.none
    wanted = {
        update.feature: update.max_version_level
        for update in request.feature_updates
        if accepted and update.feature != KRAFT_VERSION_FEATURE
    }

    def shown(image: MetadataImage) -> bool:
        return image.features is not before.features or all(
            features.level_of(image, name) == level for name, level in wanted.items()
        )

    return shown


class FeatureHandlers:
    """Changes the levels, on the active controller."""

    def __init__(self, settings: Settings, *, controller: Controller, quorum: Quorum) -> None:
        self._settings = settings
        self._controller = controller
        self._quorum = quorum

    @answers(
        Api(
            ApiKey.UPDATE_FEATURES,
            (0, 2),
            needs=Operation.ALTER,
            is_described=True,
            visible=_finalized,
        )
    )
    async def update(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer UpdateFeatures.

        With `kraft.version` 1, the voters of the settings are written to the metadata log first.
        Raises NotController.
        """

        def decide(image: MetadataImage, *, validate_only: bool) -> Any:
            voters = self._quorum.voters
            asked = Fields(feature_updates=request.feature_updates, validate_only=validate_only)
            return features.decide_update_features(
                image,
                asked,
                settings=self._settings,
                voters=voters.ids,
                kraft_version=voters.kraft_version,
            )

        # Validate all updates first, so that an invalid request does not convert the quorum.
        checked: Mapping[str, Any] = await self._controller.submit(
            lambda image: decide(image, validate_only=True)
        )
        kraft_version = next(
            (
                update.max_version_level
                for update in request.feature_updates
                if update.feature == KRAFT_VERSION_FEATURE
            ),
            0,
        )
        if checked["error_code"] is not ErrorCode.none:
            return checked

        note = ""
        if kraft_version > self._quorum.voters.kraft_version:
            note = f"{KRAFT_VERSION_FEATURE} is set to {kraft_version}"
            try:
                await self._quorum.convert(
                    validate_only=request.validate_only, timeout_ms=CONVERT_TIMEOUT_MS
                )
            except ApiError as error:
                if error.code is ErrorCode.not_controller:
                    raise
                return {"error_code": error.code, "error_message": str(error), "results": ()}

        deciding = partial(decide, validate_only=request.validate_only)
        reply: Mapping[str, Any] = await self._controller.submit(
            deciding if request.validate_only else partial(confirmed, deciding),
            by=requester_of(context, note=note),
        )
        return reply
