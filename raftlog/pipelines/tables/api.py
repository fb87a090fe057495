"""`raftlog.read` and `raftlog.write`.

This module can be imported without the packages of the extra `tables`.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from datetime import datetime, timedelta
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from raftlog.base.extras import needed_for, require
from raftlog.base.text.shell import shell_command
from raftlog.base.text.spelling import as_keyword
from raftlog.clients.admin.arguments import one_name, timestamp_of, whole_number
from raftlog.clients.admin.checked_calls import plain_integer
from raftlog.clients.connection.errors import (
    ClientError,
    InvalidArgument,
    NotFound,
    as_client_errors,
)
from raftlog.clients.connection.session import TIMEOUT_S_DEFAULT
from raftlog.clients.records.admin import Produced
from raftlog.clients.records.librdkafka_producer.expiry import ExpiryCheck
from raftlog.clients.records.librdkafka_producer.ignored_properties import warn_for_reader
from raftlog.clients.records.librdkafka_producer.partitioners import (
    choose_partitioner,
    named_partitioner,
)
from raftlog.clients.records.librdkafka_producer.placement import Placement, TableRecords, first_of
from raftlog.clients.records.record_reader.reader import Events
from raftlog.clients.records.schemas.registry_access import LOCAL
from raftlog.clients.records.text.record_types import parts_of, records_in

from . import DERIVE, SAMPLE_DEFAULT

if TYPE_CHECKING:
    import pyarrow

    from .client import TableClient
    from .writing import Rows


def read(
    topic: str,
    *,
    partitions: int | Iterable[int] | None = None,
    since: datetime | timedelta | str | int | None = None,
    until: datetime | timedelta | str | int | None = None,
    latest: bool | Literal["rows"] | None = None,
    sample: int = SAMPLE_DEFAULT,
    types: Any = None,
    registry: str | None = None,
    bootstrap_servers: str | Iterable[str] | None = None,
    client_config: str | os.PathLike[str] | Mapping[str, str | int | bool] | None = None,
    timeout_s: float = TIMEOUT_S_DEFAULT,
) -> pyarrow.RecordBatchReader:
    """Return the committed records of a topic as Arrow batches, up to the current end offsets.

    It needs the extra `tables`. The reader can be read once. Without `latest`, its memory does not
    grow with the topic.

    The fields of the values are columns, with the types of all versions of their schema. The
    columns `_partition`, `_offset`, `_timestamp`, `_key`, `_headers` and `_tombstone` follow. A
    field that does not fit its column is null. Its row then has the reason in `_error` and the
    bytes in `_raw_key` or `_raw_value`, and a RuntimeWarning counts such rows.

    Args:
        topic: The name of one topic.
        partitions: The partitions to read. The default is all.
        since: Read only the records with this time or a later one.
        until: Read only the records before this time.
        latest: Of the selected records, keep only the last one of each key, unless that is a
            tombstone. Among partitions, the latest timestamp counts. This holds all keys in memory.
            With `"rows"`, the result is the table that the changes of `raftlog capture` or Debezium
            leave, with its own columns and types. This holds all rows in memory. The default is
            `True` for the target of a query with windows or of a view, where `False` gives all
            versions of the rows.
        sample: About this many records decide the format. The call then checks all other records
            for their types, unless all are declared.
        types: Declares types instead: a dict such as `{"price": "decimal(12,2)"}`, a
            `pyarrow.Schema`, or what `--types` takes, such as `"order.avsc"` or
            `"subject:orders-value"`. A list combines these. A declared schema also decodes values
            without the registry's prefix.
        registry: As for `Admin.produce`, or `none`. The default is schema.registry.url of the
            client properties, or else the schemas in the cluster.
        bootstrap_servers: As for `Admin`. Without it, the cluster is found as the commands find it.
        client_config: As for `Admin`.
        timeout_s: As for `Admin`.

    Raises:
        InvalidArgument: An argument is not valid.
        NotFound: The topic or a partition does not exist. The call itself raises this.
        ClientError: The reader raises this if records are deleted before it has read them. With
            `latest` and without `until`, the call raises it if rows may be missing or outdated.
    """
    since_ms = None if since is None else timestamp_of(since, "since")
    until_ms = None if until is None else timestamp_of(until, "until")
    sample_size = whole_number(plain_integer(sample), "sample", minimum=1)
    events = Events()
    if not isinstance(latest, bool | None) and not (isinstance(latest, str) and latest == "rows"):
        raise InvalidArgument(
            f'latest must be True or False, not {type(latest).__name__}; "rows" applies changes'
        )

    with ExitStack() as stack:
        client = stack.enter_context(
            _connect("raftlog.read", bootstrap_servers, client_config, timeout_s)
        )
        # Import these only after `_connect` has checked that the extra is installed.
        import pyarrow

        from .changes.completeness import checked_cut
        from .declared import wanted_in_python
        from .frame_table import as_frame
        from .frames import marked_for_pandas
        from .late_values import LateValues
        from .table import Cut, TopicTable, batches_of

        with as_client_errors(), needed_for("raftlog.read", extra="tables"):
            from .changes.latest import LatestRows  # It needs the registry's packages, too.

        (found,) = client.find_to_read([one_name(topic, "topic")], events.warn, partitions)
        offsets = client.offsets_since(found, found.offsets, since_ms)
        cut = Cut(offsets, since_ms, until_ms)
        needs_all_rows = bool(latest) and until_ms is None
        way_to_accept = "give `raftlog.read` a time as `until`" if needs_all_rows else None
        wanted = wanted_in_python(types)
        table: TopicTable
        if latest == "rows":
            table = LatestRows(
                client,
                found,
                cut,
                events,
                registry=registry,
                wanted=wanted,
                way_to_accept=way_to_accept,
            )
        else:
            cut, _ = checked_cut(
                client, found, cut, events, is_latest=latest, way_to_accept=way_to_accept
            )
            table = client.open(
                found,
                events,
                registry=registry,
                sample=sample_size,
                within=cut,
                wanted=wanted,
                late=LateValues(restarts_max=0),  # The schema of a reader can't change.
            )
            table = as_frame(table)
            if not needs_all_rows:
                cut = replace(cut, offsets=client.retained(found, offsets, events.warn))
        warn_for_reader(client.session().properties, events.warn)
        stack.pop_all()  # From here on, the reader closes the client.

    def batches() -> Iterator[pyarrow.RecordBatch]:
        with client:
            yield from batches_of(table, cut, events)

    source = batches()
    failures: list[str] = []

    def pull() -> pyarrow.RecordBatch | None:
        """Return the next batch, or repeat an earlier failure.

        A generator that has raised would seem to have no more rows.
        """
        if failures:
            raise ClientError(
                f"the reader of {topic} has failed before ({failures[0]}); call raftlog.read again"
            )
        try:
            return next(source, None)
        except BaseException as error:
            failures.append(str(error) or type(error).__name__)
            raise

    weakref.finalize(source, client.close)  # The caller may never begin to read.
    return pyarrow.RecordBatchReader.from_batches(marked_for_pandas(table.schema), iter(pull, None))


def write(
    topic: str,
    frame: Any,
    *,
    key: str | Sequence[str] | None = None,
    schema: str | os.PathLike[str] | None = None,
    create: bool = False,
    partitioner: str | None = None,
    compression: str = "none",
    transactional_id: str | None = None,
    registry: str | None = None,
    bootstrap_servers: str | Iterable[str] | None = None,
    client_config: str | os.PathLike[str] | Mapping[str, str | int | bool] | None = None,
    timeout_s: float = TIMEOUT_S_DEFAULT,
) -> Produced:
    """Write one record for each row of a table.

    It needs the extra `tables`.

    The columns are the fields of the value. The columns that `read` adds are not fields: they give
    a record its key, time, headers and partition, or make it a tombstone.

    Args:
        topic: The name of one topic.
        frame: A table of pyarrow, Polars, pandas or DuckDB, or any other Arrow stream.
        key: The column that is also the key, or several columns.
        schema: A schema file, which is registered first. `"derive"` registers an Avro schema with
            which `read` returns the frame's own types. By default, values are encoded with the
            newest schema of the topic, or as JSON if it has none.
        create: Create a missing topic, as `raftlog produce` does.
        partitioner: As for `Admin.produce`.
        compression: As for `Admin.produce`.
        transactional_id: Write all rows in one transaction with this id.
        registry: As for `read`.
        bootstrap_servers: As for `read`.
        client_config: As for `read`.
        timeout_s: As for `read`.

    Raises:
        InvalidArgument: An argument is not valid.
        NotFound: The topic does not exist, and `create` is false.
        ClientError: A row does not fit the schema, or is older than the topic's retention. The
            rows before it may stay in the topic, unless there is a `transactional_id`. The errors
            of `Admin.produce` are raised too.
    """
    if not isinstance(schema, str | os.PathLike | None):
        raise InvalidArgument(
            f'schema must be the path of a file or "{DERIVE}", not {type(schema).__name__}'
        )
    if not isinstance(create, bool):
        raise InvalidArgument(f"create must be True or False, not {type(create).__name__}")
    key_columns = _key_columns(key)
    with (
        _connect("raftlog.write", bootstrap_servers, client_config, timeout_s) as client,
        ExitStack() as stack,
    ):
        from raftlog.pipelines.tables.written_back import as_topic_rows

        from .columns import TIMESTAMP
        from .frames import stream_of
        from .writing import Rows

        rows = Rows(as_topic_rows(stack.enter_context(stream_of(frame))), key_columns)
        # Check the topic first, so that no schema is registered for a misspelt name.
        exists = _check_topic(client, one_name(topic, "topic"), may_be_missing=create)
        named = named_partitioner(partitioner, client.session().properties)
        choose_partitioner(partitioner, client.session().properties)  # It checks the name.
        records: Iterable[Any] = _records_of(rows, client, topic, schema, registry)
        if TIMESTAMP in rows.stream.schema.names:
            expiry = ExpiryCheck(client.session(), topic, as_keyword)
            unexpired = expiry.unexpired(records, None, is_copy=rows.is_from_topic)
            # A stream can be read only once, so only its first rows are checked before any is sent.
            records = chain(first_of(unexpired), unexpired)
        is_topic_new = False
        if not exists:
            # Convert the first rows first, so that no topic is created for an invalid table.
            parts = parts_of(records)
            records = records_in(chain(list(islice(parts, 1)), parts))
            is_topic_new = client.create_topic(topic)
        given: Iterable[Any] = TableRecords(records)
        if rows.has_partitions:
            given = Placement(records, is_topic_new, rows.warn, partitioner=named)
        return client.produce(
            topic,
            given,
            compression=compression,
            partitioner=partitioner,
            transactional_id=transactional_id,
        )


def _key_columns(key: object) -> list[str] | None:
    """Return the argument `key` as a list of column names. Raises InvalidArgument."""
    if key is None:
        return None
    names = key if isinstance(key, list | tuple) and key else [key]
    return [one_name(name, "key column") for name in names]


def _check_topic(client: TableClient, topic: str, *, may_be_missing: bool) -> bool:
    """Return True if the topic exists. Raises ClientError."""
    try:
        client.find(topic)
    except NotFound as error:
        if may_be_missing:
            return False
        command = shell_command("raftlog", "topics", "create", names=[topic])
        raise NotFound(
            error.code, f"{error}; give create=True, or create it with: {command}"
        ) from None
    return True


def _records_of(
    rows: Rows,
    client: TableClient,
    topic: str,
    schema: str | os.PathLike[str] | None,
    url: str | None,
) -> Iterator[Any]:
    """Return the records of the rows, in the schema that the arguments of `write` choose.

    Raises ClientError.
    """
    if schema is None:
        if url is None:
            registry = client.registry_of_values(topic, rows.warn)
        else:
            registry = client.registry(url)
        if registry is None:
            return rows.records_in_chunks()
        return rows.encoded(registry, topic, None, argument="schema=")

    registry = client.registry(url)
    if registry is None and url is None and schema == DERIVE:
        registry = client.registry(LOCAL)
    if registry is None:
        raise InvalidArgument(
            'a schema needs a registry; registry="local" keeps it in the cluster itself'
        )
    if schema != DERIVE:
        return rows.encoded(registry, topic, Path(schema), argument="schema=")
    rows, derived = rows.with_derived_schema()
    return rows.encoded(registry, topic, derived, argument="schema=")


def _connect(feature: str, servers: Any, config: Any, timeout_s: float) -> TableClient:
    """Check that the extra `tables` is installed, and return a client. Raises ClientError."""
    with as_client_errors(), needed_for(feature, extra="tables"):
        require(feature, extra="tables")
        from .client import TableClient

    return TableClient(servers, client_config=config, timeout_s=timeout_s)
