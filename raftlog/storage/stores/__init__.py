"""The real object stores of the archive. `environment.ObjectStore` is their contract.

opening.py      opens the store that `archive.url` names. Start here
directory.py    a directory, such as a network drive
"""
