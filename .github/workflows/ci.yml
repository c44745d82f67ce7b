# This workflow has passed actionlint, and has not run on GitHub yet.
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

env:
  # What lints the project. The oldest that builds it is `rust-version` in Cargo.toml.
  RUSTUP_TOOLCHAIN: "1.95"

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # Debian, for the versions of the servers; privileged, for namespaces and cgroups.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --tmpfs /dev/shm:exec,size=4g
    steps:
      - uses: actions/checkout@v4
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - uses: mamba-org/setup-micromamba@v2 # for cargo-deny and kube-apiserver
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
      - run: .ci/run

  # Long runs that need no server.
  long:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - run: sudo apt-get update && sudo apt-get install --yes protobuf-compiler
      - run: cargo xtask check --all
      - run: cargo xtask sim --backend raft --seeds 400
      - run: cargo xtask sim --backend paxos --seeds 200

  platforms:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - name: Without servers or protoc
        run: |
          cargo test --locked
          cargo demo
      - uses: arduino/setup-protoc@v3
        with:
          repo-token: ${{ github.token }}
      - run: cargo build --locked -p election -p elect --all-features

  release:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: sudo apt-get update && sudo apt-get install --yes protobuf-compiler
      - run: cargo publish --workspace --all-features --locked --dry-run
      - name: The oldest Rust
        run: |
          oldest=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$oldest" --profile minimal
          cargo "+$oldest" check --locked -p election -p elect \
            --features etcd,zk-tls,raft,paxos,postgres,kubernetes,axum-forward,schedule,tokio-util,sqlite,tokio-postgres
