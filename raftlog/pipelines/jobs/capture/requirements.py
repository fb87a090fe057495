"""PURE: what a capture needs of the server and of a table. Each problem has the SQL to fix it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from raftlog.base.text.names import quoted_with_hint
from raftlog.base.text.pasting import joined, to_paste
from raftlog.clients.admin.queries.partitions import is_pattern
from raftlog.pipelines.jobs.runtime.logged import LogOnly

from .catalog import Part, Table
from .database import AwaitedSlot, Server, Survey
from .options import CaptureOptions, matches

VERSION_MIN = 150000
MONEY_SCALE = 2  # Events and copies take each stored amount for a number of hundredths.
NEW_PARTITIONS = (
    "it is partitioned and has no primary key, so while it is published, the UPDATEs and DELETEs "
    "of each new partition fail until that has REPLICA IDENTITY FULL"
)
SET_UP = "the triggers that --print-set-up prints for a superuser"
# How to switch on logical replication on the hosted services that allow no ALTER SYSTEM.
WAL_LEVEL_ADVICE: dict[str | None, str] = {
    "rds": "set rds.logical_replication to 1 in its parameter group, and reboot the instance",
    "neon": "enable logical replication in the settings of the Neon project",
}


def server_problems(server: Server, *, has_slot: bool, may_replicate: bool) -> Iterator[str]:
    if server.wal_level != "logical":
        usual = _how_to_set(server, "wal_level", "logical", needs_restart=True)
        yield f"wal_level is {server.wal_level}: {WAL_LEVEL_ADVICE.get(server.service, usual)}"
    if not may_replicate:
        yield f"the user may not read the WAL: {_how_to_allow_replication(server)}"
    # A snapshot needs a second slot for a moment.
    if not has_slot and server.slot_count + 2 > server.slots_max:
        count = str(server.slot_count + 4)
        advice = _how_to_set(server, "max_replication_slots", count, needs_restart=True)
        yield (
            f"a capture needs 2 free replication slots, but {server.slot_count} of "
            f"{server.slots_max} are in use: {advice}"
        )


def _how_to_allow_replication(server: Server) -> str:
    if server.service == "rds":
        return _run(f"GRANT rds_replication TO {server.quoted_user}")
    if server.service == "neon":
        return "use a role that was created in Neon's console, CLI or API"
    return _run(f"ALTER ROLE {server.quoted_user} REPLICATION")


def _run(*statements: str) -> str:
    return f"run{to_paste(*statements)}"


def _how_to_set(server: Server, setting: str, value: str, *, needs_restart: bool) -> str:
    restart = " and restart PostgreSQL" if needs_restart else ""
    if server.service is not None:
        where = "its parameter group" if server.service == "rds" else "the service's settings"
        return f"set {setting} to {value} in {where}{restart}"
    alter = f"ALTER SYSTEM SET {setting} = {value}"
    if needs_restart:
        return f"run this{restart}:{to_paste(alter)}"
    return _run(alter, "SELECT pg_reload_conf()")


def server_warnings(server: Server, *, standbys_without_slot: Iterable[str]) -> Iterator[str]:
    # Neon drops an inactive slot instead.
    if server.keeps_all_wal and server.service != "neon":
        size = "'10GB'" if server.service is None else "10240"  # A service takes megabytes.
        advice = _how_to_set(server, "max_slot_wal_keep_size", size, needs_restart=False)
        yield (
            "nothing limits the WAL that the slot retains, so a capture that stays down fills the "
            f"database's disk: {advice}"
        )
    if server.has_standby and server.awaited_standbys == "":
        yield (
            "the capture can get ahead of the database's standby, and then stops after a failover: "
            "name the standby's slot in the setting synchronized_standby_slots"
        )
    for standby in standbys_without_slot:
        yield (
            f"the standby {standby} has no lasting copy of the slot, so a failover to it loses "
            "changes. It needs wal_level = logical and a restart, and then "
            "sync_replication_slots = on, hot_standby_feedback = on, a primary_slot_name, and a "
            "dbname in primary_conninfo. If it was the primary before, drop its old slots. It "
            "then gets the copy once the slot has advanced"
        )


def standby_wait(server: Server, slots: Sequence[AwaitedSlot]) -> str:
    """Return why the primary holds back the changes, and how to end that."""
    causes = ", and ".join(f"the slot {slot.name} {slot.fault}" for slot in slots)
    others = [name for name in server.awaited_slots if all(name != slot.name for slot in slots)]
    value = f"'{', '.join(others)}'"
    advice = _how_to_set(server, "synchronized_standby_slots", value, needs_restart=False)
    return (
        "PostgreSQL holds back all changes until the standbys of synchronized_standby_slots have "
        f"them, but {causes}. Let that standby catch up. Only if it is gone for good, {advice}"
    )


def partition_warnings(survey: Survey, server: Server) -> Iterator[str]:
    if server.has_trigger:
        return
    for name, table in survey.tables.items():
        if table.membership_oid is not None and _has_unsafe_partitions(table):
            yield f"{name}: {NEW_PARTITIONS}. Set it when you create one, or use {SET_UP}"


def refuses_updates(table: Table) -> bool:
    """True if some UPDATEs and DELETEs of a table fail while it is published."""
    return bool(_without_identity(table) or _with_virtual_identity(table))


def _without_identity(table: Table) -> list[Part]:
    return [part for part in table.parts if not _identifies_rows(part, table.root.key)]


def _with_virtual_identity(table: Table) -> list[Part]:
    return [part for part in table.parts if table.virtual and part.identity == "f"]


def _how_to_identify(parts: Iterable[Part], identity: str) -> str:
    return _run(*(f"ALTER TABLE {part.quoted} REPLICA IDENTITY {identity}" for part in parts))


def _publication_list(tables: Iterable[Table]) -> str:
    return ", ".join(f"ONLY {table.root.quoted}" for table in tables)


def _has_unsafe_partitions(table: Table) -> bool:
    """A new partition gets the primary key of its table, but no other replica identity."""
    return table.root.kind == "p" and (not table.root.key or table.root.identity == "i")


class Requirements:
    """Decides which of the wanted tables can be captured."""

    def __init__(
        self, options: CaptureOptions, server: Server, *, publication_options: str
    ) -> None:
        self._options = options
        self._server = server
        self._publication_options = publication_options

    def problems(self, survey: Survey) -> dict[str, str]:
        """Return what keeps each table from being captured, by its name."""
        problems = {
            name: f"there is no table {quoted_with_hint(name, survey.all_names)}"
            for name in self._options.tables
            if name not in survey.tables and not is_pattern(name)
        }
        unmatched = self.unmatched_exclusions(survey)
        for name, table in survey.tables.items():
            found = list(self._problems_of(table, survey))
            # The column may have a new name, so the table is not copied without its exclusion.
            found += [
                f"it has no column for --exclude-column {each}"
                for each in unmatched
                if matches(name, each.rpartition(".")[0])
            ]
            if found:
                problems[name] = f"{name}: {joined(found)}"
        return problems

    def migration_risks(self, survey: Survey, *, is_first_start: bool) -> Iterator[str]:
        """Yield how the publication can make a later migration fail, and how to prevent that."""
        alter = f"ALTER PUBLICATION {self._options.slot}"
        problems = self.problems(survey)
        tables = [table for name, table in survey.tables.items() if name not in problems]
        if any(table.membership_oid and not table.is_listed for table in tables):
            yield (
                "a whole schema is published, so the UPDATEs and DELETEs of each new table "
                "without a key fail. To list the tables instead, which copies them again, "
                + _run(f"{alter} SET TABLE {_publication_list(tables)}")
            )
        if self._server.has_trigger or not is_first_start:
            return
        if any(part.identity != "f" for table in tables for part in table.parts):
            yield LogOnly(  # This is advice for nearly every database.
                "a migration that drops the key of a published table and then updates rows fails. "
                f"Begin it by giving that table REPLICA IDENTITY FULL, or use {SET_UP}"
            )
        for table in tables:
            if table.virtual:  # FULL conflicts with a virtual column.
                yield (
                    f"{table.name}: because of its virtual column, begin such a migration with"
                    + to_paste(f"{alter} DROP TABLE {_publication_list([table])}")
                )

    def unmatched_exclusions(self, survey: Survey) -> list[str]:
        columns = [
            f"{name}.{column}"
            for name, table in survey.tables.items()
            for column in (*(each.name for each in table.columns), *table.unpublished)
        ]
        return [
            pattern
            for pattern in self._options.excluded
            if not any(matches(column, pattern) for column in columns)
        ]

    def _problems_of(self, table: Table, survey: Survey) -> Iterator[str]:
        if any(part.kind not in "rp" or not part.is_logged for part in table.parts):
            yield "the WAL has no changes of views, or of foreign and unlogged tables"
            return
        if not table.columns:
            yield "it has no columns"
        for name, other in survey.tables.items():
            if other.partitions and table.root.oid in other.part_oids and other is not table:
                yield f"it is a partition of {name}, whose topic gets its changes"
                break
        else:
            if table.published_ancestor is not None:
                yield f"the publication sends its changes as those of {table.published_ancestor}"
        yield from self._identity_problems(table)
        yield from self._reading_problems(table)
        yield from self.value_problems(table)
        yield from self._publishing_problems(table, survey)

    def _identity_problems(self, table: Table) -> Iterator[str]:
        """Yield the problems of the replica identity and the key.

        Without a usable identity, PostgreSQL refuses each UPDATE and DELETE of a published table.
        """
        key = table.root.key
        if table.virtual and refuses_updates(table):
            usable = f"USING INDEX {table.usable_index}" if table.usable_index else "DEFAULT"
            first = "" if key or table.usable_index else "give it a primary key, and "
            yield (
                "its UPDATEs fail while it is published, because with the virtual column "
                f"{table.virtual[0]}, only a key can be its replica identity: "
                f"{first}{_how_to_identify(table.parts, usable)}"
            )
        elif lacking := _without_identity(table):
            # With an index, the events have a key, so that the topic can be compacted.
            identity = f"USING INDEX {table.usable_index}" if table.usable_index else "FULL"
            yield (
                "its UPDATEs and DELETEs fail while it is published, because it has no replica "
                "identity: give it a primary key that is not deferrable, "
                f"or {_how_to_identify(lacking, identity)}"
            )
        for column in table.nullable_key:
            constraint = table.unvalidated[column]
            validate = f"ALTER TABLE {table.root.quoted} VALIDATE CONSTRAINT {constraint}"
            # PostgreSQL does not drop the constraint of an identity index.
            drop = "drop that constraint, or " if table.root.identity == "f" else ""
            yield (
                f"the column {column} of its key is NOT NULL only for new rows, so old rows can "
                f"have the same key: {drop}give those rows a value and {_run(validate)}"
            )
        for column in key:
            if column in table.unpublished:
                yield f"the generated column {column} of its key needs PostgreSQL 18"
            elif self._options.excludes(table.name, column):
                yield f"the column {column} belongs to its key, so it can't be left out"

    def value_problems(self, table: Table) -> Iterator[str]:
        """Yield why events would have wrong values. That also keeps a capture from continuing."""
        scale = self._server.money_scale
        columns = [
            name
            for name, column in table.declarations.items()
            if column.item_type == "money" and not self._options.excludes(table.name, name)
        ]
        if columns and scale != MONEY_SCALE:
            accept = _run(f"ALTER ROLE {self._server.quoted_user} SET lc_monetary = 'C'")
            yield (
                f"the currency of lc_monetary has {scale} decimals, but events have money with "
                f"{MONEY_SCALE}, so an amount of 1 in {', '.join(columns)} would become "
                f"{10**scale / 10**MONEY_SCALE:.2f}. Change the type to numeric, or use "
                f"--exclude-column. If all readers expect such amounts, {accept}"
            )

    def _reading_problems(self, table: Table) -> Iterator[str]:
        user = self._server.quoted_user
        grants = []
        if not table.may_use_schema:
            grants.append(f"GRANT USAGE ON SCHEMA {table.quoted_schema} TO {user}")
        if any(not self._options.excludes(table.name, column) for column in table.unreadable):
            grants.append(f"GRANT SELECT ON {table.root.quoted} TO {user}")
        if grants:
            yield f"the user may not read it: {_run(*grants)}"
        if table.hides_rows:
            bypass = _run(f"ALTER ROLE {user} BYPASSRLS")
            yield f"row security may hide rows from the user: {bypass}"

    def _publishing_problems(self, table: Table, survey: Survey) -> Iterator[str]:
        name = self._options.slot
        publication = survey.publication
        if table.is_filtered:
            drop = f"ALTER PUBLICATION {name} DROP TABLE ONLY {table.root.quoted}"
            yield f"the publication has only some of its rows or columns: {_run(drop)}"
        if self._server.has_trigger:
            return  # set_up.sql lets the user publish any table.
        may_change = self._server.may_create if publication is None else publication.is_owned
        add = f"ALTER PUBLICATION {name} ADD TABLE ONLY {table.root.quoted}"
        if table.membership_oid is None and _has_unsafe_partitions(table):
            statements = [self._creation, add] if publication is None else [add]
            yield (
                f"{NEW_PARTITIONS}: give it a primary key. Or, if you set that whenever you "
                f"create a partition, {_run(*statements)}"
            )
        elif table.membership_oid is None and not (may_change and table.is_owned):
            yield f"the user may not publish it: as its owner, {_run(add)}"

    @property
    def _creation(self) -> str:
        return f"CREATE PUBLICATION {self._options.slot} WITH ({self._publication_options})"

    def publication_problems(self, survey: Survey) -> Iterator[str]:
        name = self._options.slot
        publication = survey.publication
        if publication is None:
            if not (self._server.may_create and all(t.is_owned for t in survey.tables.values())):
                yield f"the user may not publish the tables: as their owner, {_run(self._creation)}"
        elif publication.has_all_tables:
            drop = f"DROP PUBLICATION {name}"
            yield f"the publication {name} must list its tables or schemas: {_run(drop)}"
        elif not publication.has_all_changes:
            alter = f"ALTER PUBLICATION {name} SET ({self._publication_options})"
            yield f"the publication {name} leaves out changes: {_run(alter)}"


def _identifies_rows(part: Part, key: tuple[str, ...]) -> bool:
    """True if the WAL of this table or partition has the key of each old row, or the whole row."""
    if part.identity == "f":
        return True
    return part.identity != "n" and bool(key) and set(key) <= set(part.key)
