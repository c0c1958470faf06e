# Calls the scripts of .ci, which also run on a developer's machine. Add checks there, not here.
name: CI

on:
  push:
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  # A change gets .ci/run and .ci/slow. A nightly or manual run gets .ci/analysis, and a job for each part of .ci/long.
  select:
    runs-on: ubuntu-24.04
    outputs:
      scripts: ${{ steps.select.outputs.scripts }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - id: select
        run: |
          case "$GITHUB_EVENT_NAME" in
            push | pull_request) scripts='["run", "slow"]' ;;
            *) scripts=$(.ci/long --list | jq -Rnc '[inputs | "long " + split(" ")[0]] + ["analysis"]') ;;
          esac
          echo "scripts=$scripts" >>"$GITHUB_OUTPUT"

  check:
    needs: select
    name: .ci/${{ matrix.script }}
    strategy:
      fail-fast: false
      matrix:
        script: ${{ fromJSON(needs.select.outputs.scripts) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The scripts install Debian's packages. The tests need io_uring, namespaces and loop devices, and an init process
    # that reaps orphans.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    env:
      # The runners lack cgroup version 1, and their containers cannot pass a controller of version 2 to a child.
      ALLOW_SKIPS: a file system of the type cgroup,a memory cgroup,the kind quota
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          # The upgrades build the previous release from the history. A depth of 0 fetches all of it.
          fetch-depth: ${{ startsWith(matrix.script, 'long') && '0' || '1' }}
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - name: Install the toolchain
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup toolchain install
          apt-get update -qq
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install the coverage tools and Miri
        if: matrix.script == 'analysis'
        run: |
          rustup component add llvm-tools
          rustup toolchain install nightly --profile minimal --component miri,rust-src
          cargo install --locked cargo-llvm-cov
      - run: .ci/${{ matrix.script }}
      - name: Keep the coverage report and the files of failed chaos rounds
        if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.script }}
          path: |
            target/llvm-cov/html
            target/chaos
          if-no-files-found: ignore

  # No script has this check, because its result changes without a commit, and it fetches a database from GitHub.
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - run: cargo install --locked --debug cargo-deny@0.22.3
      - run: cargo deny --locked check advisories

  client:
    name: client on ${{ matrix.os }}
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup toolchain install
      # The client's tests start a node, which needs Linux.
      - run: cargo build -p ringkv --locked

  # The files of a tag stay with the run. Nothing is published.
  artifacts:
    if: github.ref_type == 'tag'
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 90
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - run: .ci/artifacts
      - uses: actions/upload-artifact@v7
        with:
          name: ringkv-${{ runner.arch }}
          path: target/artifacts
