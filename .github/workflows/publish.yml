# Publishes the packages and the manual for a tag such as v0.8.0, which `make release` has checked before.
# This workflow has been checked with actionlint, but has not run yet. CONTRIBUTING.md says what it needs.
name: publish

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Install PyTorch's CPU build, and the tools
        run: |
          python -m venv .venv
          .venv/bin/pip install uv
          .venv/bin/uv pip install --torch-backend cpu -c constraints.txt -e '.[release]'
      - name: Check that the tag names this version
        run: test "paceline ${GITHUB_REF_NAME#v}" = "$(.venv/bin/paceline --version)"
      - run: .venv/bin/python -m tests.packages
      - run: make docs
      - uses: actions/upload-artifact@v7
        with:
          name: packages
          path: dist/
      - uses: actions/upload-pages-artifact@v5
        with:
          path: site/

  packages:
    needs: build
    runs-on: ubuntu-latest
    environment: pypi
    permissions:
      id-token: write # for trusted publishing
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: packages
          path: dist/
      - uses: pypa/gh-action-pypi-publish@release/v1

  site:
    needs: build
    runs-on: ubuntu-latest
    environment: github-pages # it must allow the tags v*; by default, it allows only the main branch
    permissions:
      id-token: write
      pages: write
    steps:
      - uses: actions/deploy-pages@v5
