# Runs on the real systems what `scripts/macos` and `scripts/windows` run in an imitation and under Wine.
name: Systems

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tour-and-kit:
    strategy:
      fail-fast: false
      matrix:
        system: [macos-latest, windows-latest, ubuntu-24.04-arm]
        python: ["3.14", "3.15"]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 45
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - name: Install into a virtual environment
        run: |
          python -m venv "$RUNNER_TEMP/venv"
          if [[ $RUNNER_OS == Windows ]]; then programs=Scripts; else programs=bin; fi
          "$RUNNER_TEMP/venv/$programs/python" -m pip install ".[all,kit]"
          echo "$RUNNER_TEMP/venv/$programs" >>"$GITHUB_PATH"
      - name: Run the tour
        run: python scripts/checks/tour.py
      - name: Test the test kit, and the package for the system
        if: ${{ !cancelled() }}
        run: | # They run elsewhere, so that the source tree can't be imported.
          mkdir -p "$RUNNER_TEMP/run/tests"
          cp -R tests/kit tests/base/system/test_system_files.py tests/base/system/test_windows_processes.py "$RUNNER_TEMP/run"
          cp tests/waiting.py "$RUNNER_TEMP/run/tests"
          cd "$RUNNER_TEMP/run"
          printf '[pytest]\nmarkers =\n  long\n  soak\ntimeout = 600\n' >pytest.ini
          python -m pytest -rfEs -m "not soak" kit test_system_files.py test_windows_processes.py

  scripts-on-macos:
    runs-on: macos-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: Start and stop a cluster with the system's bash
        run: |
          /bin/bash scripts/up --detach --base-port 19092
          .venv/bin/raftlog status
          .venv/bin/raftlog down

  alpine:
    runs-on: ubuntu-latest
    container: python:3.15-alpine
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - name: Install without a compiler, and send a record
        run: |
          pip install . kafka-python
          raftlog up --detach --base-port 19092
          python -c 'import kafka; kafka.KafkaProducer(bootstrap_servers="127.0.0.1:19092").send("orders", b"tea").get(60)'
          test "$(raftlog consume orders --bootstrap-server 127.0.0.1:19092)" = tea
          raftlog down
