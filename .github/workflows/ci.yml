name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    # In a container the job runs as root, so .ci/run installs Chromium, nginx and promtool itself.
    container: python:3.11-bookworm
    steps:
      # The first part of .ci/run uses Debian's own Python, with the README's prerequisites.
      - run: apt-get update && apt-get install -y python3-venv
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      # .ci/run uses micromamba to install Vale, Helm, the oldest and the newest Python, and npm for `make browser`.
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476
        with:
          init-shell: none
          micromamba-binary-path: /usr/local/bin/micromamba
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run
