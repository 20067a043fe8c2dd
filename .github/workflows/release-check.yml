# This workflow passes actionlint, but has not been run on GitHub.
name: Release check

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  release-check:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    container:
      # The same container as in ci.yml.
      image: rust:1.100-bookworm
      options: --privileged --shm-size 2g
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - uses: ./.github/actions/toolchains
      - run: rustup component add clippy
      - name: Let the container's user clone the checkout, which the runner's user owns
        run: git config --global --add safe.directory '*'
      - run: cargo xtask release-check
        env:
          CARGO_INCREMENTAL: "0"
