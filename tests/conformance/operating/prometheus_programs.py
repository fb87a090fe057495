"""Runs Prometheus and its promtool for tests."""

from __future__ import annotations

import json
import shutil
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from raftlog.ops.local.monitoring.prometheus import ALERTS
from raftlog.ops.local.ports import free_ports


@contextmanager
def running_prometheus(config: Path) -> Iterator[str]:
    """Yield the address of a Prometheus with this configuration."""
    program = shutil.which("prometheus")
    if program is None:
        pytest.skip("prometheus is not installed")
    (port,) = free_ports(1)
    command = [
        program,
        f"--config.file={config}",
        f"--storage.tsdb.path={config.parent}/tsdb",
        f"--web.listen-address=127.0.0.1:{port}",
    ]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield f"http://127.0.0.1:{port}"
        finally:
            process.terminate()


def ask(address: str, query: str) -> list[dict[str, Any]]:
    """Return the series that a query gives now, none while Prometheus is starting."""
    try:
        with urllib.request.urlopen(
            f"{address}/api/v1/query?{urllib.parse.urlencode({'query': query})}"
        ) as response:
            found: list[dict[str, Any]] = json.load(response)["data"]["result"]
            return found
    except ConnectionError:
        return []
    except urllib.error.HTTPError as error:
        if error.code == 503:
            return []
        raise AssertionError(f"{query}: {error.read().decode()}") from None
    except urllib.error.URLError:
        return []


def check_query(
    folder: Path, series: Mapping[str, str], query: str, expected: Mapping[str, float], *, at: str
) -> None:
    """Let promtool run the alert rules over series with one value a minute, and then a query.

    `expected` has the labels and the value of each series in the query's result.
    """
    # The test scripts put only a launcher for Prometheus on the path, beside Debian's files.
    unpacked = Path(shutil.which("prometheus") or ".").parent / "usr" / "bin"
    promtool = shutil.which("promtool") or shutil.which("promtool", path=unpacked)
    if promtool is None:
        pytest.skip("promtool is not installed")
    samples = [{"labels": labels, "value": value} for labels, value in expected.items()]
    case = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [{"expr": query, "eval_time": at, "exp_samples": samples}],
    }
    (folder / "alerts.yml").write_text(ALERTS)
    (folder / "test.yml").write_text(json.dumps({"rule_files": ["alerts.yml"], "tests": [case]}))
    subprocess.run([promtool, "test", "rules", "test.yml"], cwd=folder, check=True)
