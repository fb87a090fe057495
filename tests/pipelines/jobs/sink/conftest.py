"""One cluster for each file, and a new topic for each test."""

from tests.pipelines.tables.fixtures import admin, cluster, lake, old_tables, topic_with

__all__ = ["admin", "cluster", "lake", "old_tables", "topic_with"]
