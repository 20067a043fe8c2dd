# This workflow passes actionlint, but has not been run on GitHub.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      # The interoperability tests install Debian 12's packages.
      image: rust:1.100-bookworm
      # The cluster and package tests create namespaces and mounts.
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
      - run: rustup component add clippy rustfmt
      - uses: Swatinem/rust-cache@v2
        with:
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: .ci/run

  # What a developer's machine needs: the file operations, fault tests, the demo with a restart, and
  # a saga on SQLite.
  desktop:
    strategy:
      fail-fast: false
      matrix:
        os: [windows-2025, macos-15]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    env:
      RUSTUP_TOOLCHAIN: "1.100"
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install 1.100 --profile minimal --no-self-update
      - uses: Swatinem/rust-cache@v2
        with:
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: cargo check --locked -p corriere --features testing,activemq,postgres,mysql,sqlite
      - name: Test the file operations, and the journal on a real disk
        run: cargo test --locked --no-fail-fast -p corriere-broker-store -p corriere-broker-simulation -p corriere-broker-journal --lib -- fs::tests simulated_and_real store::tests::threads
      - name: Run an example's fault tests
        run: cargo test --locked --example orders
      - run: cargo run --locked --example order_pipeline -- --data data
      - name: Recover the demo's data directory
        run: cargo run --locked --example order_pipeline -- --data data
      - run: cargo test --locked -p checkout
