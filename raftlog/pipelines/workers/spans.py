"""Gives each call of a handler a span, if the program has set up OpenTelemetry."""

from __future__ import annotations

import sys
from typing import Any, Final

from raftlog.clients.records.text.record_types import Consumed

from . import logger
from .delays import Retry
from .redaction import public_error

TRACE_HEADERS: Final = ("traceparent", "tracestate")


def start_span(record: Consumed, group: str) -> Any:
    """Continue the publisher's trace in the current context. Return the span, or None."""
    trace: Any = sys.modules.get("opentelemetry.trace")
    # Another thread may be in the middle of importing the module.
    if not hasattr(trace, "get_tracer_provider"):
        return None
    if isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):
        return None  # A library has imported it, but nothing collects spans.
    from opentelemetry.context import Context, attach
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    headers = {
        name: value.decode(errors="replace")
        for name, value in record.headers
        if name in TRACE_HEADERS and value is not None
    }
    span = trace.get_tracer("raftlog").start_span(
        f"process {record.topic}",
        context=TraceContextTextMapPropagator().extract(headers, Context()),
        kind=trace.SpanKind.CONSUMER,
        attributes={
            "messaging.system": "kafka",
            "messaging.operation.name": "process",
            "messaging.operation.type": "process",
            "messaging.consumer.group.name": group,
            "messaging.destination.name": record.topic,
            "messaging.destination.partition.id": str(record.partition),
            "messaging.kafka.offset": record.offset,
        },
    )
    attach(trace.set_span_in_context(span))  # The context ends with the call, so nothing detaches.
    return span


def end_span(span: Any, error: BaseException | None) -> None:
    """End a span with the result of its call. `Retry` is not a failure."""
    from opentelemetry.trace import Status, StatusCode

    try:
        if error is not None and not isinstance(error, Retry):
            span.record_exception(public_error(error))
            span.set_status(Status(StatusCode.ERROR, type(error).__name__))
        span.end()
    except Exception as problem:  # This must not change the result of the job.
        logger.warning("can't end the span of a job: %r", problem)
