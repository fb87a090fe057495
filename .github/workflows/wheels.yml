# Builds the pure wheel, and for each platform and Python a wheel with the compiled modules.
name: Wheels

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  wheel:
    strategy:
      fail-fast: false
      matrix:
        # Build on old Linux systems: users need a C library at least as new as the builder's.
        system: [ubuntu-22.04, ubuntu-22.04-arm, macos-latest]
        python: ["3.11", "3.12", "3.13", "3.14", "3.15"]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - run: scripts/wheel --compiled python
      - uses: actions/upload-artifact@v4
        with:
          name: wheels-${{ matrix.system }}-${{ matrix.python }}
          path: dist/*.whl
