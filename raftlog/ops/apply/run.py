"""Plans the changes that a file asks for, and makes them. All functions raise ClientError.

    plan = make_plan(brokers, read_file("cluster.toml"))   # changes nothing
    ...                                                    # show `plan.result`, and get consent
    result = carry_out(brokers, plan)

No run keeps a state, apart from logins.py. So after an interruption, the next plan has the rest.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Final

from raftlog.base import dead_letters
from raftlog.base.codes import ApiKey, Code
from raftlog.base.system.clocks import monotonic_s
from raftlog.base.text.display import counted
from raftlog.clients.admin import acls
from raftlog.clients.admin.arguments import successes
from raftlog.clients.admin.config_losses import archived_losses, record_losses
from raftlog.clients.admin.configs import ConfigAdmin
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.queries.configs import TOPIC, Resource
from raftlog.clients.admin.queries.topics import create_partitions
from raftlog.clients.admin.quotas import QuotaAdmin
from raftlog.clients.admin.topics import TopicAdmin
from raftlog.clients.admin.users import UserAdmin
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import (
    ClientError,
    Itemized,
    NotAuthorized,
    NotFound,
    Refused,
    Unreachable,
)
from raftlog.clients.connection.profiles import profiles_file
from raftlog.clients.connection.session import Session
from raftlog.clients.connection.topic_changes import wait_for_writers
from raftlog.clients.connection.wire import check
from raftlog.pipelines.job_state.partitions import partition_risks

from .cluster_state import read_state
from .creations import Creations
from .definition import ClusterFile, Item, Right, login_of
from .diff import Diff, compare
from .logins import LoginFolder
from .steps import (
    AddPartitions,
    AddRights,
    AlterConfigs,
    AlterQuotas,
    CreateTopic,
    CreateUser,
    FileChange,
    RemoveRights,
    Step,
    changes_of,
    item_of,
)

LOGINS_FOLDER: Final = "logins"
START_TIMEOUT_S: Final = 60.0
VISIBLE_POLL_S: Final = 0.05
THROTTLED_PAUSE_S: Final = 0.5


@dataclass(frozen=True, kw_only=True)
class Applied:
    """What `apply` has changed, or would change.

    `refusals` are the differences that it can't remove, and `risks` are the reasons why it needs
    consent. `notes` say what was skipped or looks misspelt. `logins` has the client file of each
    user that was created.
    """

    changes: tuple[FileChange, ...]
    refusals: tuple[str, ...]
    risks: tuple[str, ...]
    notes: tuple[str, ...]
    logins: Mapping[str, Path] = field(default_factory=dict)

    @property
    def differs(self) -> bool:
        """True if the cluster was not as the file says."""
        return bool(self.changes or self.refusals)

    def login_lines(self) -> list[str]:
        return [
            f"{user} logs in with {path}, or from Python and kcat with the .conf file beside it"
            + (", which needs the .pem file there" if any(path.parent.glob("authority-*")) else "")
            for user, path in self.logins.items()
        ]


@dataclass(frozen=True)
class Plan:
    file: ClusterFile
    steps: Sequence[Step]
    logins: LoginFolder
    result: Applied

    def check_possible(self) -> None:
        if self.result.refusals:
            raise Itemized("\n".join([*self.result.refusals, "nothing was changed"]))


def apply_file(
    brokers: Brokers, file: ClusterFile, *, logins: Path | None, consent: str | None
) -> Applied:
    """Plan and change without a question. `consent` says how to accept risks; None accepts them."""
    plan = make_plan(brokers, file, logins=logins)
    plan.check_possible()
    if plan.result.risks and consent is not None:
        raise Itemized("\n".join([*plan.result.risks, f"nothing was changed; {consent}"]))
    return carry_out(brokers, plan)


def apply_at_start(
    session: Session, file: ClusterFile, logins: Path, *, consent: str | None = None
) -> list[str]:
    """Apply a file to a cluster that raftlog has just started. Return the lines for its log."""
    with Brokers(replace(session, timeout_s=START_TIMEOUT_S)) as brokers:
        result = apply_file(brokers, file, logins=logins, consent=consent)
    # What a new cluster gets is in the file. Other changes are news.
    altered = [str(each) for each in result.changes if each.action != "add"]
    summary = f"applied {file.name}: {counted(len(result.changes), 'change')}"
    return [*altered, summary, *result.notes, *result.login_lines()]


def make_plan(
    brokers: Brokers, file: ClusterFile, *, logins: Path | None = None, only_compares: bool = False
) -> Plan:
    """Compare, and let the cluster check each step.

    With `only_compares`, it is no refusal if this user may not make a step. Without `logins`, the
    client files go to the user's own configuration, which is in no repository.
    """
    diff = compare(file, read_state(brokers, file.definition))
    cluster_id = str(brokers.retry(lambda: brokers.metadata(())).cluster_id)
    own_folder = profiles_file().with_name(LOGINS_FOLDER) / Path(cluster_id).name
    folder = LoginFolder(logins or own_folder, cluster_id=cluster_id)
    jobs = cache(partial(_jobs_by_topic, brokers))
    creations = Creations(brokers, diff.steps, validate_only=True)
    for number, step in enumerate(diff.steps):
        try:
            if not creations.succeeds(number):
                _within_quota(brokers, partial(_validate, brokers, step, folder, diff))
            diff.risks += _risks_of(brokers, step, jobs)
        except Unreachable:
            raise
        except ClientError as error:
            if not (only_compares and isinstance(error, NotAuthorized)):
                diff.refusals.append(file.at(_refused_item(step, error), str(error)))
    diff.notes += _login_notes(brokers.session, file, diff.steps, folder)
    result = Applied(
        changes=tuple(change for step in diff.steps for change in changes_of(step)),
        refusals=tuple(dict.fromkeys(diff.refusals)),
        risks=tuple(_merged(diff.risks)),
        notes=tuple(dict.fromkeys(diff.notes)),
    )
    return Plan(file, diff.steps, folder, result)


def _login_notes(
    session: Session, file: ClusterFile, steps: Sequence[Step], logins: LoginFolder
) -> list[str]:
    """Say why a client file may not work."""
    new = {step.name for step in steps if isinstance(step, CreateUser)}
    notes = [
        f"an interrupted run has written {logins.files_of(user)[0]}. It works unless user {user} "
        "got its password in another way"
        for user in filter(None, map(login_of, file.definition.users))
        if user not in new and logins.is_pending(user)
    ]
    if new and "sasl" not in session.properties.get("security.protocol", "").lower():
        notes.append(
            "this command uses a listener without SASL, so put the address of one with SASL "
            "into the client files of the new users"
        )
    return notes


def carry_out(brokers: Brokers, plan: Plan) -> Applied:
    """Make the steps in their order, and stop at the first that fails, or after its group."""
    plan.check_possible()
    creations = Creations(brokers, plan.steps, validate_only=False)
    for number, step in enumerate(plan.steps):
        try:
            if not creations.succeeds(number):
                _within_quota(brokers, partial(make_step, brokers, step, plan.logins))
        except ClientError as error:
            raise _unfinished(plan, number, error) from error
    if any(isinstance(step, AddPartitions) for step in plan.steps):
        wait_for_writers()
    if plan.steps:
        with suppress(NotAuthorized):  # The file may have taken this user's right to look.
            _wait_until_visible(brokers, plan.file)
    for user in filter(None, map(login_of, plan.file.definition.users)):
        plan.logins.finish(user)
    return replace(plan.result, logins=plan.logins.created)


def _within_quota(brokers: Brokers, request: Callable[[], None]) -> None:
    """Repeat a request while the quota `controller_mutation_rate` refuses it (KIP-599).

    Apache Kafka also charges a request that only validates.
    """
    deadline_s = monotonic_s() + brokers.session.timeout_s
    while True:
        try:
            return request()
        except Refused as error:
            if error.code != Code.THROTTLING_QUOTA_EXCEEDED or monotonic_s() > deadline_s:
                raise
        time.sleep(THROTTLED_PAUSE_S)


def make_step(brokers: Brokers, step: Step, logins: LoginFolder) -> None:
    match step:
        case AddRights(rights):
            _add_rights(brokers, rights)
        case RemoveRights(rights):
            _remove_rights(brokers, rights)
        case CreateUser(name, mechanism):
            _create_user(brokers, name, mechanism, logins)
        case _:
            _send(brokers, step, validate_only=False, notes=[])


def _add_rights(brokers: Brokers, rights: Sequence[Right]) -> None:
    request = {"creations": [acls.creation_of(*right) for right in rights]}
    answer = brokers.ask_controller(ApiKey.CREATE_ACLS, request, at_bootstrap=True)
    for right, result in zip(rights, answer.results, strict=True):
        check(result.error_code, result.error_message, about=_with_user(right))


def _remove_rights(brokers: Brokers, rights: Sequence[Right]) -> None:
    filters = [
        acls.filter_of(each.principal, each.resource)
        | {
            "host_filter": each.host,
            "operation": each.operation,
            "permission_type": each.permission,
        }
        for each in rights
    ]
    answer = brokers.ask_controller(ApiKey.DELETE_ACLS, {"filters": filters}, at_bootstrap=True)
    for right, result in zip(rights, answer.filter_results, strict=True):
        for each in (result, *result.matching_acls):
            check(each.error_code, each.error_message, about=_with_user(right))


def _with_user(right: Right) -> str:
    return f"user {acls.user_of(right.principal)}, {right}"


def _create_user(brokers: Brokers, name: str, mechanism: str, logins: LoginFolder) -> None:
    admin = connect(UserAdmin, brokers)
    with suppress(NotFound):
        admin.describe_user(name)
        return  # Somebody has created it since the plan was made.
    password = logins.write(brokers.session, name, mechanism)
    admin.set_password(name, password=password, mechanism=mechanism, force=True)
    logins.created[name] = logins.files_of(name)[0]
    logins.finish(name)


def _validate(brokers: Brokers, step: Step, logins: LoginFolder, diff: Diff) -> None:
    if isinstance(step, CreateUser):
        logins.check(step.name)
    elif not isinstance(step, AddRights | RemoveRights):  # Kafka's protocol can't validate ACLs.
        _send(brokers, step, validate_only=True, notes=diff.notes)


def _send(
    brokers: Brokers,
    step: CreateTopic | AlterConfigs | AddPartitions | AlterQuotas,
    *,
    validate_only: bool,
    notes: list[str],
) -> None:
    match step:
        case CreateTopic(name, topic):
            connect(TopicAdmin, brokers).create_topic(
                name, **topic._asdict(), validate_only=validate_only
            )
        case AlterConfigs(name, configs):
            connect(ConfigAdmin, brokers, warn=notes.append).alter_configs(
                TOPIC,
                name,
                configs={key: value for key, value in configs.items() if value is not None},
                unset=[key for key, value in configs.items() if value is None],
                validate_only=validate_only,
            )
        case AddPartitions(name, total):
            outcomes = create_partitions(brokers, [name], total, validate_only=validate_only)
            successes(outcomes, None, subject="topic {}")
        case AlterQuotas(owner, quotas):
            # Its warning would be about a user that a later step creates.
            connect(QuotaAdmin, brokers, warn=lambda _: None).alter_quotas(
                **owner._asdict(),
                quotas={key: value for key, value in quotas.items() if value is not None},
                unset=[key for key, value in quotas.items() if value is None],
                validate_only=validate_only,
            )


def _risks_of(brokers: Brokers, step: Step, jobs: Callable[[], Mapping[str, str]]) -> list[str]:
    """Return what `topics alter` and `topics add-partitions` ask about."""
    if isinstance(step, AddPartitions):
        return partition_risks(brokers, [step.name], step.total)
    if not isinstance(step, AlterConfigs):
        return []
    resources = [Resource(TOPIC, step.name)]
    sections = (
        archived_losses(brokers, resources, step.changes),
        record_losses(brokers, resources, step.changes),
        _risks_of_writers(step, jobs),
    )
    return ["\n".join(lines) for lines in sections if lines]


def _risks_of_writers(step: AlterConfigs, jobs: Callable[[], Mapping[str, str]]) -> list[str]:
    """Jobs and queues give their topics configs that the file's author may not know."""
    removed = [name for name, value in step.values.items() if value is None]
    if not removed:
        return []
    is_for_letters = step.before.get(dead_letters.ENABLE, "").lower() == "true"
    if is_for_letters and (needed := [n for n in removed if n in dead_letters.NEW_TOPIC_CONFIGS]):
        return [
            f"topic {step.name} takes dead letters, which may be lost without its "
            f"{', '.join(needed)}; to keep that, add it to the file"
        ]
    if job := jobs().get(step.name):
        return [
            f"job {job} writes topic {step.name}, and may need its "
            f"{', '.join(removed)}; to keep that, add it to the file"
        ]
    return []


def _jobs_by_topic(brokers: Brokers) -> dict[str, str]:
    from raftlog.pipelines.job_state.owners import Pipeline  # Its imports are slow.

    with suppress(Refused):
        return {name: role.job for name, role in Pipeline(brokers).topics.items() if role.job}
    return {}


def _merged(risks: Sequence[str]) -> list[str]:
    """Return the risks with each heading once, above the lines of all topics."""
    sections: dict[str, list[str]] = {}
    for risk in risks:
        heading, *lines = risk.split("\n")
        sections.setdefault(heading, []).extend(lines)
    return ["\n".join([heading, *lines]) for heading, lines in sections.items()]


def _refused_item(step: Step, error: ClientError) -> Item | None:
    """Return the config that the cluster's error names, or else the item of the step."""
    if isinstance(step, CreateTopic | AlterConfigs):
        configs = step.topic.configs if isinstance(step, CreateTopic) else step.values
        if named := [name for name in configs if name in str(error) and configs[name] is not None]:
            return step.name, max(named, key=len)
    return item_of(step)


def _unfinished(plan: Plan, number: int, error: ClientError) -> ClientError:
    item = item_of(plan.steps[number])
    text = (
        f"{plan.file.at(item, str(error))}. This stopped at step {number + 1} of "
        f"{len(plan.steps)}; apply the file again to make the rest"
    )
    if plan.logins.created:  # A job of a CI may drop its files after a failure.
        files = ", ".join(map(str, plan.logins.created.values()))
        text += f". Keep the logins of the new users, which no later run can tell: {files}"
    if isinstance(error, Refused):
        return Refused(error.code, text)
    return Unreachable(text) if isinstance(error, Unreachable) else ClientError(text)


def _wait_until_visible(brokers: Brokers, file: ClusterFile) -> None:
    """Apache Kafka answers before its brokers know a change, so a next run could repeat it."""
    deadline_s = monotonic_s() + brokers.session.timeout_s
    while steps := compare(file, read_state(brokers, file.definition)).steps:
        if monotonic_s() > deadline_s:
            raise ClientError(
                f"the cluster has accepted all changes, but still differs from {file.name}: "
                f"{next(changes_of(steps[0]))}. Another program may be changing it, too"
            )
        time.sleep(VISIBLE_POLL_S)
