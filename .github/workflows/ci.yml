# `make test` and `make test-rest` for every change, and `make long` every night or on request.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    container:
      # The tests take their databases and their browser from Debian's packages.
      image: python:3.14-bookworm
      options: --init --shm-size=1g
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests read the earlier releases from the history
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run

  long:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    container:
      image: python:3.14-bookworm
      # A test starts its own Docker engine, whose data cannot be on the container's overlay.
      options: --init --shm-size=1g --privileged --volume /tmp
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: apt-get update -qq && apt-get install --yes --no-install-recommends iproute2
      - uses: mamba-org/setup-micromamba@v3 # for MySQL
        with:
          init-shell: none
      - run: .ci/run long
        env:
          SEED: ${{ github.run_number }} # other fault plans in each run
      - uses: actions/upload-artifact@v6
        if: always()
        with:
          name: long-results
          include-hidden-files: true
          path: |
            .cache/ci.log
            .cache/long.jsonl
