# Builds the pure wheel, and for each platform and Python a wheel with the compiled modules.
# For a tag, it also publishes the container image.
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
        python: ["3.14", "3.15"]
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

  # This job has not run yet.
  image:
    if: startsWith(github.ref, 'refs/tags/v')
    needs: wheel
    runs-on: ubuntu-latest
    timeout-minutes: 45
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v4
      - name: Build and publish the image for x86-64
        shell: bash
        env:
          TOKEN: ${{ secrets.GITHUB_TOKEN }}
        run: |
          image="ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}"
          git archive HEAD | docker build -f scripts/deploy/Containerfile -t "$image" -
          docker run --rm --read-only "$image" --version
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          docker push "$image"
