"""Part of `replication`."""
