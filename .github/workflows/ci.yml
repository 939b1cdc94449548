name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 55
    # In a container the job runs as root, so .ci/run installs Chromium, nginx and promtool itself.
    container:
      image: python:3.11-bookworm
      # The tests of `acp run` create namespaces, and would otherwise report NOT RUN.
      options: --privileged
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # .ci/run uses micromamba to install Vale, Docker Compose, the newest Python, and npm for `make browser`.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
          micromamba-binary-path: /usr/local/bin/micromamba
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # Ubuntu's kernel restricts the user namespaces that bubblewrap needs. The runner is discarded after the job.
      - run: echo 0 >/proc/sys/kernel/apparmor_restrict_unprivileged_userns || true
      - run: .ci/run
