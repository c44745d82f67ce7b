# Runs the checks that are too slow to run for each change, or that can fail without a code change.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    outputs:
      commands: ${{ steps.list.outputs.commands }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # for the tag of the last release
      # Each line of the list is a command, two or more spaces, and a description.
      - name: List the long runs
        id: list
        run: |
          release=$(git describe --tags --abbrev=0 --match 'v[0-9]*' 2>/dev/null || echo HEAD)
          seed=$((GITHUB_RUN_NUMBER * 10000)) # different seeds in each run
          commands=$(cargo xtask test --list | jq -Rnc --arg release "$release" --arg seed "$seed" '[
            inputs | split("  ")[0] |
            if   . == "cargo xtask test gate"     then empty
            elif . == "cargo xtask test upgrades" then "\(.) --from \($release | @sh)"
            elif . == "cargo xtask sim"           then "\(.) --backend \("raft", "paxos") --first \($seed)"
            elif . == "cargo xtask platforms"     then ., "\(.) --wine"
            else . end
          ]')
          echo "commands=$commands" >> "$GITHUB_OUTPUT"

  long:
    name: ${{ matrix.command }}
    needs: list
    strategy:
      fail-fast: false
      matrix:
        command: ${{ fromJSON(needs.list.outputs.commands) }}
    uses: ./.github/workflows/debian.yml
    with:
      command: ${{ matrix.command }}

  # Builds the project as a user would: with the runner's stable Rust, and without root permissions or servers.
  platforms:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: cargo test --locked
      - run: cargo demo
      - uses: arduino/setup-protoc@v3 # installed late, because the steps above must work without it
        with:
          repo-token: ${{ github.token }}
      - run: cargo build --locked -p election -p elect --all-features

  advisories:
    uses: ./.github/workflows/debian.yml
    with:
      command: |
        micromamba create --yes --quiet --prefix "$PWD/target/deny" -c conda-forge cargo-deny
        target/deny/bin/cargo-deny check advisories
