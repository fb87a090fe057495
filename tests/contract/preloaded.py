"""Imports all that the readers need. Their processes are forks of one that has done so."""

import gc
import pkgutil
from importlib import import_module

from raftlog_cli.main import make_app

import raftlog.pipelines.jobs

MODULES = (
    "confluent_kafka",
    "pandas",
    "pyarrow.dataset",
    "pyiceberg.catalog.sql",
    "pytest",
    "raftlog.pipelines.workers",
    "tests.contract.processes",
    "tests.contract.programs",
)

gc.disable()
for name in MODULES:
    import_module(name)
for module in pkgutil.walk_packages(raftlog.pipelines.jobs.__path__, "raftlog.pipelines.jobs."):
    import_module(module.name)
make_app(["capture", "jobs", "mirror", "sink", "sql"])
gc.freeze()
gc.enable()
