"""Part of `storage`."""
