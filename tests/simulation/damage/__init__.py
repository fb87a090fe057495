"""Damages the files of a cluster that has lived, one at a time, and checks what it then serves."""
