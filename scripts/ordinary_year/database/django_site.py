"""A Django project with the applications of django.contrib, and their real migration history.

Django has one configuration in a process, so this runs as a program:
python django_site.py URL first | next
"""

from __future__ import annotations

import sys
import time
from typing import Final
from urllib.parse import urlsplit

APPLICATIONS: Final = (
    "contenttypes",
    "auth",
    "admin",
    "sessions",
    "sites",
    "flatpages",
    "redirects",
)
FIRST_RELEASE: Final = [("auth", "0001_initial"), ("sites", "0001_initial")]
PAUSE_S: Final = 0.5  # The load writes rows of each version of a table.


def main(url: str, release: str) -> None:
    import django
    from django.conf import settings
    from django.db import connection
    from django.db.migrations.executor import MigrationExecutor

    parts = urlsplit(url)
    database = {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": parts.hostname,
        "PORT": parts.port,
        "USER": parts.username,
        "NAME": parts.path[1:],
    }
    settings.configure(
        DATABASES={"default": database},
        INSTALLED_APPS=[f"django.contrib.{name}" for name in APPLICATIONS],
    )
    django.setup()

    executor = MigrationExecutor(connection)
    if release == "first":
        executor.migrate(FIRST_RELEASE)
        return
    for migration, _ in executor.migration_plan(executor.loader.graph.leaf_nodes()):
        MigrationExecutor(connection).migrate([(migration.app_label, migration.name)])
        print(migration)
        time.sleep(PAUSE_S)


if __name__ == "__main__":
    main(*sys.argv[1:])
