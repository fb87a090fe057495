"""Part of `local`."""
