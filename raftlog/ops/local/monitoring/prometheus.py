"""Writes the scrape configuration and the alert rules for Prometheus."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final

from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import file_error
from raftlog.clients.connection.files import replace_file
from raftlog.ops.local.monitoring.alerts import rules_file

CONFIG_FILE: Final = "prometheus.yml"
ALERTS_FILE: Final = "alerts.yml"  # In the same folder, as is the certificate authority.
USER: Final = "prometheus"
DOCTOR_PORT: Final = 9390  # The default of `raftlog metrics jobs`.
# The file's own path follows this heading. `written_as` reads it to detect a moved directory.
HEADING: Final = (
    "# The metrics of the cluster and its alerts, for Prometheus: prometheus --config.file="
)
TARGETS: Final = re.compile(
    r"^ +- job_name: raftlog\n(?:(?! +- job_name:).*\n)*? +- targets: (\[.*\])$", re.MULTILINE
)
CONFIG: Final = """\
{heading}{path}
global: {{scrape_interval: 15s, evaluation_interval: 15s}}
rule_files: [{alerts}]
scrape_configs:
  - job_name: raftlog
{tls}{login}    static_configs:
      - targets: {targets}
        labels: {{cluster: {cluster}}}
  # The findings of `raftlog doctor`. Keep `raftlog metrics jobs` running on this machine.
  - job_name: raftlog-doctor
    params: {{cluster_id: [{cluster}]}}
{login}    static_configs:
      - targets: ["127.0.0.1:{doctor_port}"]
        labels: {{cluster: {cluster}}}
"""
TLS: Final = """\
    scheme: https
    tls_config: {{ca_file: {authority}}}
"""
LOGIN: Final = """\
    basic_auth: {{username: {user}, password: {password}}}
"""
ALERTS: Final = rules_file()


def write_prometheus_files(
    folder: Path,
    addresses: Sequence[str],
    *,
    cluster_id: str = "",
    former: Collection[str] = (),
    authority: str = "",
    password: str = "",
) -> Path:
    """Write the configuration and the alerts, and return the path of the configuration.

    Existing files keep the user's edits: only the heading changes, and `addresses` replace the
    `former` targets. `cluster_id` becomes the label `cluster` of all series. With a `password`,
    Prometheus logs in over TLS and trusts the file `authority`. Raises ClientError.
    """
    path = folder / CONFIG_FILE
    try:
        text = path.read_text(encoding="utf-8")
    except FileNotFoundError:
        tls = login = ""
        if password:
            tls = TLS.format(authority=json.dumps(authority))
            login = LOGIN.format(user=USER, password=json.dumps(password))
        targets = json.dumps(list(addresses))
        text = CONFIG.format(
            heading=HEADING,
            path=path,
            alerts=ALERTS_FILE,
            tls=tls,
            login=login,
            targets=targets,
            cluster=json.dumps(cluster_id),
            doctor_port=DOCTOR_PORT,
        )
        replace_file(path, text)
    except (OSError, UnicodeDecodeError) as error:
        raise file_error(path, error) from None
    else:
        rest = text.partition("\n")[2] if text.startswith(HEADING) else text
        edited = f"{HEADING}{path}\n{_with_targets(rest, addresses, former)}"
        if edited != text:
            replace_file(path, edited, keeps_access=True)
    if not (folder / ALERTS_FILE).exists():
        replace_file(folder / ALERTS_FILE, ALERTS)
    return path


def _with_targets(text: str, addresses: Sequence[str], former: Collection[str]) -> str:
    """Return the configuration with `addresses` in place of the `former` targets.

    It stays unchanged if the user has written the targets in another form.
    """
    found = TARGETS.search(text)
    if found is None or set(addresses) == set(former):
        return text
    try:
        present = [str(target) for target in json.loads(found.group(1))]
    except ValueError:
        return text
    kept = [target for target in present if target not in former]
    targets = list(dict.fromkeys((*kept, *addresses)))
    return text[: found.start(1)] + json.dumps(targets) + text[found.end(1) :]


def written_as(path: Path) -> Path | None:
    """Return the path at which `write_prometheus_files` wrote this configuration.

    Returns None if the file is unreadable, or if that function did not write it.
    """
    try:
        first, _, _ = path.read_text(encoding="utf-8").partition("\n")
    except OSError, UnicodeDecodeError:
        return None
    return Path(first.removeprefix(HEADING)) if first.startswith(HEADING) else None


def how_to_watch(config: Path) -> str:
    """Return the instructions for monitoring the cluster."""
    return f"""\
Watch it with Prometheus and Grafana:

  {shell_command("prometheus", f"--config.file={config}")}
  raftlog metrics jobs
  raftlog metrics dashboard --output dashboard.json
"""
