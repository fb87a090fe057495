# Runs the checks and the tests on Linux. `.ci/run` does the same on any machine with Debian.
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
    timeout-minutes: 90
    container:
      image: buildpack-deps:bookworm
      options: --init --privileged # Some tests make network namespaces.
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The tests of upgrades take earlier releases from the history.
      - uses: mamba-org/setup-micromamba@v2
        with: # Debian's versions are too old.
          environment-name: toolchains
          create-args: python=3.14 gcc=16 openjdk=25
      - name: Install Maven, which conda-forge does not have in this version
        env:
          VERSION: 3.10.3
        run: |
          curl --fail --silent --show-error --output /tmp/maven.tar.gz \
            "https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/$VERSION/apache-maven-$VERSION-bin.tar.gz"
          tar -xzf /tmp/maven.tar.gz -C /opt
          ln -s "/opt/apache-maven-$VERSION/bin/mvn" /usr/local/bin/mvn
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/run
        shell: bash -el {0} # A login shell activates the toolchains.
