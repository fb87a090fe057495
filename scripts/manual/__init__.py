"""Generates parts of the manual, for `scripts/pages`.

Start in `pages.py`, which says what goes into which page.

commands.py, metrics.py and python_names.py each write one reference. figures.py formats
the figures of benchmarks. comparison_summary.py and
fault_summary.py copy figures from the page of benchmarks into README.
markdown.py has what they share.

site/ has the configuration with which `scripts/site` builds the manual as a site.
"""
