# Runs the checks and the main tests on Linux. `.ci/run` does the same on any other machine.
name: Tests

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  checks-and-tests:
    runs-on: ubuntu-latest
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The tests of upgrades take earlier releases from the history.
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - run: .ci/run
