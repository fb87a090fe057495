"""The map of the pipeline: where the data flows, and where it stops."""

from __future__ import annotations

from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from ..map.boxes import boxes_of, broken_steps, related
from ..map.survey import survey_of
from ..page import REFRESH_HEADER, cluster_of, render
from .overview import FINDINGS_FRESH_S, diagnose

TAB: Final = ("Pipeline", "/pipeline")
FEW_TOPICS: Final = 100


async def pipeline(request: Request) -> Response:
    cluster = cluster_of(request)
    survey = await survey_of(cluster)
    # The doctor needs many requests. They must not delay a large map, so a refresh starts them.
    is_due = len(survey.topics) <= FEW_TOPICS or REFRESH_HEADER in request.headers
    diagnosis = (
        await cluster.known_soon("findings", diagnose, fresh_s=FINDINGS_FRESH_S) if is_due else None
    )
    has_internal = "internal" in request.query_params
    search = request.query_params.get("search", "").strip()
    unknown = () if diagnosis is None else diagnosis.unknown_subjects
    boxes = boxes_of(survey, diagnosis or (), unknown=unknown, has_internal=has_internal)
    boxes = related(boxes, search)
    return render(
        request,
        "pages/pipeline.html",
        boxes=boxes,
        broken=broken_steps(boxes),
        diagnosis=diagnosis,
        has_internal=has_internal,
        search=search,
    )


ROUTES: Final = (Route("/pipeline", pipeline),)
