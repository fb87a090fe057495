"""Part of `records`."""
