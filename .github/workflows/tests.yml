# This workflow has been checked with actionlint, but has not run yet.
name: tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  linux:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # some tests resume the runs of earlier releases, which they take from the history
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Install PyTorch's CPU build
        run: |
          python -m venv .venv
          .venv/bin/pip install uv
          .venv/bin/uv pip install --torch-backend cpu -c constraints.txt torch
      - run: make check
      - run: make demo

  macos-and-windows:
    strategy:
      fail-fast: false
      matrix:
        system: [macos-latest, windows-latest]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: python -m pip install -c constraints.txt ".[test]"
      - run: paceline doctor
      - run: paceline demo
      # The other tests, and their conftest.py, need Linux.
      - run: python -m pytest --noconftest -m "slow or not slow" tests/systems/test_primitives.py tests/systems/test_one_computer.py
