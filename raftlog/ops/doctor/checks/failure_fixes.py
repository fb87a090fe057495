"""PURE: the commands that remove the cause of a job's error.

pipelines/jobs/runtime/failures.py finds that cause.

All values come from a stored report, which is not trusted. So each is quoted, and none may be a
wildcard or an option. Without its values, a command is left out.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from fnmatch import fnmatchcase
from functools import partial
from typing import Final

from raftlog.base.config.successors import NO_TIME_LIMIT, TIME_LIMITS
from raftlog.base.ids import CAPTURE_TOPIC_PREFIX, SQL_ERRORS_SUFFIX
from raftlog.base.text.shell import shell_command, with_options
from raftlog.clients.admin.queries.partitions import is_pattern
from raftlog.pipelines.job_state.kinds import properties_of
from raftlog.pipelines.job_state.links import database_of
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.reports import JobStatus

from ..facts import Facts
from ..findings import Fix

NAME: Final = re.compile(r"\w[\w.@/-]*")
VARIABLE: Final = re.compile(r"\$\{\w+\}")
PATH_WITH_VARIABLES: Final = re.compile(rf"(/|{VARIABLE.pattern})([\w./-]|{VARIABLE.pattern})*")
ADVISED_RECORD_BYTES: Final = 16 * 1024 * 1024
READING: Final = ("read", "describe-configs")
WRITING: Final = (*READING, "write", "create")
TARGET_RIGHTS: Final = {
    "sql": WRITING,
    "http": ("write", "describe-configs", "create"),
    "capture": (*WRITING, "alter-configs"),
    "mirror": (*WRITING, "alter-configs", "alter"),
}
SESSIONS: Final = "SELECT pid, usename, state, xact_start FROM pg_stat_activity ORDER BY xact_start"
PREPARED: Final = (
    "SELECT prepared, database, format('ROLLBACK PREPARED %L', gid) FROM pg_prepared_xacts"
)
SINK_WAITS: Final = (
    "SELECT pid, state, wait_event, xact_start FROM pg_stat_activity "
    "WHERE application_name = 'raftlog sink'"
)
ALLOW_CHANGES: Final = (
    "import deltalake, sys; "
    'deltalake.DeltaTable(sys.argv[1]).alter.set_table_properties({"delta.appendOnly": "false"})'
)
DROP_CONSTRAINT: Final = (
    "import deltalake, sys; deltalake.DeltaTable(sys.argv[2]).alter.drop_constraint(sys.argv[1])"
)
TRIGGERS: Final = "SELECT pg_get_triggerdef(oid) FROM pg_trigger WHERE NOT tgisinternal"
HBA_RULES: Final = (
    "SELECT line_number, type, database, user_name, address, auth_method FROM pg_hba_file_rules"
)
# By the figure `refusal`: the statement that lets the job connect again, and when to run it.
ADMISSIONS: Final = {
    "login": ("ALTER ROLE {login} LOGIN", "if this user may log in again"),
    "role-limit": ("ALTER ROLE {login} CONNECTION LIMIT -1", "removes the limit of this user"),
    "database-limit": ("ALTER DATABASE {database} CONNECTION LIMIT -1", "removes that limit"),
    "connect": ("GRANT CONNECT ON DATABASE {database} TO {login}", "lets this user connect"),
    "replication": ("ALTER ROLE {login} REPLICATION", "lets this user read the WAL"),
    "expiry": ("ALTER ROLE {login} VALID UNTIL 'infinity'", "only if its password has expired"),
}


def failure_fixes(facts: Facts, job: JobStatus, problem: Problem) -> Iterator[Fix]:
    is_in_database = job.destination is not None and job.destination.format == "postgres"
    # The value of "system" is hidden if "postgres" is also a password.
    if "system" in problem.figures or (problem.code is Cause.STUCK and is_in_database):
        yield from _admission_fixes(job, problem)
        yield from _database_fixes(job, problem)
    else:
        yield from _cluster_fixes(facts, job, problem)
        yield from _file_fixes(job, problem)


def _figure(problem: Problem, name: str) -> str:
    value = problem.figures.get(name)
    # A report has the names of variables in place of their values.
    is_usable = isinstance(value, str) and value.isprintable() and not VARIABLE.search(value)
    return str(value) if is_usable else ""


def _names(names: Iterable[str | None]) -> list[str]:
    return sorted({name for name in names if name and NAME.fullmatch(name)})


# --- clusters ---


def _cluster_fixes(facts: Facts, job: JobStatus, problem: Problem) -> Iterator[Fix]:
    is_of_source = _figure(problem, "side") == "source"
    address = job.origin if is_of_source else job.run.cluster
    if (is_of_source or address) and not re.fullmatch(r"[\w\[][\w.:,\[\]-]*", address or ""):
        return
    cluster = ("-b", address) if address else ()

    def of_topic(verb: str, topic: str, *options: str) -> str:
        return shell_command("raftlog", "topics", verb, *with_options([topic], *options, *cluster))

    topics = _names([_figure(problem, "topic")])
    match problem.code:
        case Cause.RIGHT_MISSING:
            user = _figure(problem, "user") if is_of_source else job.run.user
            resource = _figure(problem, "resource")
            for operations, names in _needed_rights(job, problem) if _names([user]) else ():
                if not cluster:
                    yield from _denial_fixes(facts, user, operations, resource, names)
                words = (*operations, *(word for name in names for word in (f"--{resource}", name)))
                allow = shell_command("raftlog", "acls", "allow", user, *words, *cluster)
                yield Fix(allow, "as an administrator, if this user may have these rights")
            when = "shows the rights; an ACL that denies goes before all that allow"
            yield Fix(shell_command("raftlog", "acls", "list", *cluster), when)
        case Cause.TOPIC_MISSING:
            if not topics and not cluster and facts.partitions is not None:
                existing = {each.name.topic for each in facts.partitions}
                topics = [topic for topic in _sources(job) if topic not in existing]
            for topic in topics:
                yield Fix(of_topic("create", topic), "if the name is right: creates it empty")
            yield Fix(shell_command("raftlog", "topics", "list", *cluster), "shows the topics")
        case Cause.TOO_LARGE if topics:
            present = int(facts.topic_setting(topics[0], "max.message.bytes") or 0)
            limit = f"max.message.bytes={max(2 * present, ADVISED_RECORD_BYTES)}"
            when = "allows larger records"
            if job.kind == "mirror":
                when += "; give the mirror the same --topic-config"
            yield Fix(of_topic("alter", topics[0], "--config", limit), when)
        case Cause.TIME_IN_SECONDS if _names([problem.subject]):
            config = "message.timestamp.type=LogAppendTime"
            when = "if you can't correct the producer: gives new records the time of their arrival"
            yield Fix(of_topic("alter", problem.subject, "--config", config), when)
        case Cause.TOPIC_REFUSES if topics and _figure(problem, "config") == "message.timestamp":
            limits = (f"{key}={NO_TIME_LIMIT}" for key in TIME_LIMITS)
            options = (word for each in limits for word in ("--config", each))
            yield Fix(of_topic("alter", topics[0], *options), "allows old and future timestamps")
        case Cause.TOPIC_REFUSES if topics:
            yield Fix(of_topic("describe", topics[0]), "shows its configs")
        case Cause.UNAVAILABLE:
            yield Fix(
                shell_command("raftlog", "doctor", *cluster), "names the broker or the config"
            )
        case Cause.UNREACHABLE if cluster:
            yield Fix(
                shell_command("raftlog", "doctor", *cluster), f"on {job.host}: tests the link"
            )


def _sources(job: JobStatus) -> list[str]:
    """Return the topics that a sink or a query reads."""
    named = job.destination.topics if job.destination else None
    return _names([named, *(link.source for link in job.links if link.group is not None)])


def _needed_rights(job: JobStatus, problem: Problem) -> list[tuple[tuple[str, ...], list[str]]]:
    """Return the job's rights on the refused kind of resource. A broker does not name the right."""
    resource = _figure(problem, "resource")
    groups = _names(link.group for link in job.links)
    needed: list[tuple[tuple[str, ...], list[str]]] = []
    if resource == "group":
        needed = [(("read",), groups)]
    elif resource == "transactional-id":
        needed = [(("write",), _names([_figure(problem, "transactional_id")]) or groups)]
    elif resource == "topic":
        refused = _names([_figure(problem, "topic")])
        if properties_of(job.kind).writes_tables or _figure(problem, "side") == "source":
            sources = _sources(job) or _names(link.source for link in job.links)
            needed = [(READING, refused or sources)]
        else:
            targets = [link.target for link in job.links]
            if properties_of(job.kind).has_errors_topic:
                targets += [topic + SQL_ERRORS_SUFFIX for topic in targets]
            elif job.kind == "capture":
                targets.append(CAPTURE_TOPIC_PREFIX + job.name)
            rights = TARGET_RIGHTS.get(job.kind, WRITING)
            needed = [(READING, _sources(job)), (rights, _names([*refused, *targets]))]
    return [(operations, names) for operations, names in needed if names]


def _denial_fixes(
    facts: Facts, user: str, operations: Iterable[str], resource: str, names: list[str]
) -> Iterator[Fix]:
    """Name the ACLs that deny these rights. While one exists, no grant has an effect."""
    needed = {*operations, "describe", "all"}
    for acl in facts.denials:
        denied = [name for name in names if fnmatchcase(name, acl.resource_name)]
        applies = acl.user in (user, "*") and acl.resource_type == resource
        if not (denied and applies and acl.operation in needed):
            continue
        option = (f"--{resource}", denied[0])
        if acl.user == user and acl.resource_name in names:
            remove = shell_command("raftlog", "acls", "remove", "--user", user, *option)
            yield Fix(remove, f'first, if "{acl}" is a mistake: removes all its ACLs there')
        else:  # Removing it would also take away rights that other work needs.
            show = shell_command("raftlog", "acls", "list", *option)
            yield Fix(show, f'shows "{acl}", which must go first')


# --- files ---


def _file_fixes(job: JobStatus, problem: Problem) -> Iterator[Fix]:
    lake = _lake_of(job)
    path = _figure(problem, "path")
    file = shell_command(path) if path.startswith("/") else None
    has_pattern = job.destination is not None and is_pattern(job.destination.topics)
    where = f"on {job.host}"
    match problem.code:
        case Cause.NOT_WRITABLE if lake:
            yield Fix(f"chmod -R u+rwX {lake}", f"{where}, if the job's user owns the files")
            yield Fix(f"ls -ld {lake}", f"{where}: shows the owner")
        case Cause.NOT_WRITABLE if file:
            yield Fix(f"chmod u+rwX {file}", f"{where}, if the job's user owns it")
        case Cause.TARGET_FULL:
            yield Fix(f"df -h {lake}" if lake else "df -h", f"{where}: shows the full disk")
        case Cause.FILE_MISSING | Cause.FILE_DAMAGED if lake or file:
            yield Fix(f"ls -l {lake or file}", f"{where}: shows what is there now")
        case Cause.TABLE_CHANGED if lake and not has_pattern and "property" in problem.figures:
            allow = f"{shell_command('python', '-c', ALLOW_CHANGES)} {lake}"
            yield Fix(allow, f"{where}, as the job's user: allows updates and deletes again")
        case Cause.TABLE_CHANGED if lake and not has_pattern:
            for name in _names([_figure(problem, "constraint")]):
                drop = f"{shell_command('python', '-c', DROP_CONSTRAINT, name)} {lake}"
                yield Fix(drop, f"{where}, as the job's user, if such rows are allowed")
        case Cause.TABLE_LOCKED if lake:
            catalog = f"{lake}/catalog.db" if has_pattern else f"{lake}/../catalog.db"
            yield Fix(f"lsof {catalog}", f"{where}: shows who has it open; close all but the sinks")


def _lake_of(job: JobStatus) -> str | None:
    """Return the local directory of a sink, quoted for a shell."""
    destination = job.destination
    if destination is None or destination.format == "postgres" or destination.catalog:
        return None
    if job.target is not None:  # The shell fills in the variables, whose values may be secret.
        is_local = destination.scheme is None
        return f'"{job.target}"' if is_local and PATH_WITH_VARIABLES.fullmatch(job.target) else None
    if destination.digest is not None:
        return None
    path = destination.place.removeprefix("file://").rstrip("/")
    return shell_command(path) if path.startswith("/") and path.isprintable() else None


# --- PostgreSQL ---


def _admission_fixes(job: JobStatus, problem: Problem) -> Iterator[Fix]:
    """The job's own login is refused, so these commands log in as the superuser."""
    server = _server_of(job, user="postgres")
    who = "as a superuser" if server else "as a superuser, on the database's machine"

    def psql(*statements: str) -> str:
        return _psql(server or "-U postgres", *statements)

    refusal = _figure(problem, "refusal")
    names = {figure: _identifier(problem, figure) for figure in ("login", "database")}
    if refusal == "hba":
        when = f"{who}: shows the file and its rules. Undo its last change"
        address = _figure(problem, "client")
        if all(names.values()) and re.fullmatch(r"[0-9a-f.:]+", address):
            network = f"{address}/{128 if ':' in address else 32}"
            rule = f"host {names['database']} {names['login']} {network} scram-sha-256"
            when += f", or make this its first line: {rule}"
        yield Fix(psql("SHOW hba_file", HBA_RULES), when)
        yield Fix(psql("SELECT pg_reload_conf()"), "after that: applies the file")
    elif refusal in ADMISSIONS:
        statement, when = ADMISSIONS[refusal]
        if all(name for figure, name in names.items() if f"{{{figure}}}" in statement):
            yield Fix(psql(statement.format(**names)), f"{who}: {when}")


def _psql(server: str, *statements: str) -> str:
    words = (word for each in statements for word in ("-c", each))
    return f"{shell_command('psql', *words)} {server}"


def _identifier(problem: Problem, figure: str) -> str:
    name = _figure(problem, figure).replace('"', '""')
    return name and f'"{name}"'


def _database_fixes(job: JobStatus, problem: Problem) -> Iterator[Fix]:
    server = _server_of(job)
    if server is None:
        return

    psql = partial(_psql, server)
    match problem.code:
        case Cause.TABLE_LOCKED | Cause.CAPTURE_WARNING:
            if fixes := list(_prepared_fixes(job, problem)):
                yield from fixes
                return
            if (pid := problem.figures.get("pid")) and isinstance(pid, int):
                when = "only if that transaction may be undone; this may need an administrator"
                yield Fix(psql(f"SELECT pg_terminate_backend({pid})"), when)
            yield Fix(psql(SESSIONS), "shows the open transactions")
            if not pid:  # A prepared transaction has no session.
                when = "shows the prepared transactions, each with the SQL that undoes it"
                yield Fix(psql(PREPARED), when)
        case Cause.TABLE_CHANGED if "in_function" in problem.figures:
            yield Fix(psql(TRIGGERS), "shows the triggers: correct or drop the one that fails")
        case Cause.ROWS_DISCARDED:
            yield Fix(psql(TRIGGERS), "shows the triggers: make that one return NEW")
            yield Fix("raftlog docs sink-reference", "says how to fill the table again")
        case Cause.RIGHT_MISSING if closed := _names([_figure(problem, "closed_database")]):
            allow = psql(f'ALTER DATABASE "{closed[0]}" ALLOW_CONNECTIONS true')
            # The last -d counts. If the first is a URL, the server's address would go with it.
            if not server.startswith("-d"):
                yield Fix(f"{allow} -d postgres", "with the login of the owner or an administrator")
        case Cause.STUCK:
            when = "shows what it waits for; with SyncRep, start the standby that is named"
            yield Fix(psql(SINK_WAITS, "SHOW synchronous_standby_names"), when)
            when = (
                "on the database's machine: a process in state T is frozen, and `kill -CONT PID` "
                "continues it; one in state D waits for its disk"
            )
            yield Fix("ps -o pid,stat,args -C postgres", when)
        case Cause.RIGHT_MISSING if grants := _grants(problem):
            yield Fix(psql(*grants), "with the login of the owner or an administrator")
        case Cause.NOT_WRITABLE:
            off = "SET default_transaction_read_only = off"
            when = "lets the job's user write again, unless the server is a standby"
            yield Fix(psql(off, f"ALTER ROLE CURRENT_USER {off}"), when)
        case Cause.LIMIT_REACHED:
            yield Fix(psql(SESSIONS), "with the login of an administrator: shows the connections")
        case Cause.TARGET_FULL:
            yield Fix("df -h", "on the database's machine: shows the full disk")
        case Cause.UNREACHABLE:
            yield Fix(f"pg_isready {server}", f"on {job.host}: says whether PostgreSQL answers")


def _prepared_fixes(job: JobStatus, problem: Problem) -> Iterator[Fix]:
    """Yield the two ways to end a prepared transaction. Both work only in its own database."""
    gid = _figure(problem, "gid").replace("'", "''")
    databases = _names([_figure(problem, "database")])
    server = _server_of(job, user="postgres")
    if not (gid and databases and server) or "\\" in gid:
        return
    connect = f"\\connect {databases[0]}"
    for verb, when in (("ROLLBACK", "may be undone"), ("COMMIT", "must be kept")):
        command = _psql(server, connect, f"{verb} PREPARED '{gid}'")
        yield Fix(command, f"as a superuser, if that transaction {when}")


def _grants(problem: Problem) -> list[str]:
    identifier = partial(_identifier, problem)
    role = identifier("role")
    schema = identifier("schema")
    if not (role and schema):
        return []
    if secured := identifier("secured_table"):
        # Policies still apply to all others.
        return [f"ALTER TABLE {schema}.{secured} OWNER TO {role}, NO FORCE ROW LEVEL SECURITY"]
    grants = [f"GRANT USAGE, CREATE ON SCHEMA {schema} TO {role}"]
    names = filter(None, map(identifier, ("table", "errors_table", "state_table")))
    if tables := ", ".join(f"{schema}.{name}" for name in names):
        grants.append(f"GRANT ALL ON {tables} TO {role}")
    return grants


def _server_of(job: JobStatus, user: str | None = None) -> str | None:
    """Return the options of PostgreSQL's tools for a job's database, quoted for a shell."""
    login = ("-U", user) if user else ()
    if job.destination is None:
        is_known = job.origin and re.fullmatch(r"[\w.:,/\[\]-]+", job.origin)
        return shell_command(*login, "-d", f"postgresql://{job.origin}") if is_known else None
    if job.target is not None and VARIABLE.fullmatch(job.target):
        return None if user else f'-d "{job.target}"'  # The URL has its own user.
    parts = database_of(job.destination.place)
    options = {"host": "-h", "port": "-p", "user": "-U", "dbname": "-d"}
    values = {option: parts[name] for name, option in options.items() if name in parts}
    is_plain = all(re.fullmatch(r"[\w/:][\w.:,/@ -]*", each) for each in values.values())
    is_secret = job.target is not None and any(each not in job.target for each in values.values())
    if "-d" not in values or "/" in values["-d"] or not is_plain or is_secret:
        return None
    if user:
        values["-U"] = user
    return shell_command(*(word for pair in values.items() for word in pair))
