# Each change gets the gate, on both versions of Python. Once a week, all tests run.
name: tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  WORKERS: 4

jobs:
  gate:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    name: gate on Python ${{ matrix.python }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        # The slow tests need Ray, which has no build for Python 3.15.
        include:
          - {python: "3.14", targets: check docs test test-gate}
          - {python: "3.15", targets: test}
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # `make test-gate` looks for the merge base.
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - uses: astral-sh/setup-uv@v8.3.1
      - name: Make room for PyTorch
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - run: make ${{ matrix.targets }} PYTHON=python${{ matrix.python }}
        env:
          BASE: ${{ github.event.pull_request.base.sha || github.event.before }}
      - if: matrix.python == '3.15'
        run: |
          .venv-python3.15/bin/python -m pytest -n "$WORKERS" -m "gate and not slow"
          .ci/installed

  everything:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    name: share ${{ matrix.share }}
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    strategy:
      fail-fast: false
      matrix:
        share: [1, 2, 3, 4, 5, 6]
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: astral-sh/setup-uv@v8.3.1
      - uses: mamba-org/setup-micromamba@v3
      - name: Make room for PyTorch
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      # Only root can install the tools, and make the networks between test hosts.
      - name: Run a share of all tests, with this week's own seeds
        run: >-
          sudo --preserve-env env "PATH=$PATH" bash -c
          'git config --global --add safe.directory "$PWD" && source .ci/tools &&
          make test-all SEED=${{ github.run_number }}000 SHARE=${{ matrix.share }}/6'
