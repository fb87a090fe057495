"""Captures the changes of PostgreSQL tables into topics."""
