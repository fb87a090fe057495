"""Part of `log`."""
