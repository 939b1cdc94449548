# A tag builds the release. Its files stay on the runner unless the owner has set the repository variable
# PUBLISH_RELEASES to `true`. This workflow has never run on GitHub, so signing and publishing are untested.
# See ../releasing.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions: {}

jobs:
  test:
    uses: ./.github/workflows/ci.yml
    permissions:
      contents: read

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476
        with:
          init-shell: none
      # The recipe's shell expands the variable, so a tag's name is never read as a command.
      - run: make release
        env:
          RELEASE_FLAGS: --tag "$$GITHUB_REF_NAME"
      # Everyone who can read the repository can download an artifact.
      - if: vars.PUBLISH_RELEASES == 'true'
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6
        with:
          name: release
          path: dist/
          if-no-files-found: error
          retention-days: 7

  # Only this job can sign and write. It runs none of the project's code or dependencies.
  publish:
    if: vars.PUBLISH_RELEASES == 'true'
    needs: [test, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: release
    permissions:
      attestations: write # to store the signed provenance
      contents: write # to create the draft
      id-token: write # to sign as this workflow
    steps:
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          name: release
          path: dist
      - run: sha256sum --check --strict SHA256SUMS
        working-directory: dist
      - uses: actions/attest-build-provenance@977bb373ede98d70efdf65b84cb5f73e068dcc2a # v3.0.0
        with:
          subject-path: dist/*
      - run: >-
          gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --title "$GITHUB_REF_NAME"
          --notes "See the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_SHA/deploy/docs/reference/changelog.md)."
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
