# Runs one command as root, with the setup shared by CI checks and extended tests. `cargo xtask` installs the servers.
name: Run on Debian

on:
  workflow_call:
    inputs:
      command:
        description: A command for bash
        type: string
        required: true

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      # Debian 12 has the oldest supported etcd and ZooKeeper. Rust is pinned to the minimum version, so that
      # CI checks that version and a new lint cannot break it.
      image: rust:1.100-bookworm
      # Tests create namespaces and cgroups, and keep the servers' data in /dev/shm.
      options: --privileged --init --tmpfs /dev/shm:exec,size=4g
    # These settings match .ci/run. GitHub sets CI=true, so a skipped test fails the run.
    env:
      CARGO_INCREMENTAL: "0"
      CARGO_PROFILE_DEV_DEBUG: "false"
      RUST_BACKTRACE: "0"
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # `upgrades` builds an earlier revision
      - run: git config --global --add safe.directory '*' # the checkout belongs to another user
      - run: rustup component add clippy rustfmt
      - uses: mamba-org/setup-micromamba@v2 # for cargo-deny, kube-apiserver, Valkey and MinIO
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: ${{ inputs.command }}
        shell: bash
      - name: The whole output of the tests
        if: failure()
        run: if [ -f target/test.log ]; then cat target/test.log; fi
