# Turns a tag into a draft of a release, which a maintainer then publishes. See docs/dev/releasing.md.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  changes:
    uses: ./.github/workflows/check.yml
    with:
      command: .ci/run
      cache: changes

  release:
    strategy:
      fail-fast: false
      matrix:
        group: [lints, cluster, clients, simulation, upgrades, platforms, machines]
    uses: ./.github/workflows/check.yml
    with:
      command: scripts/test.sh --release ${{ matrix.group }}
      cache: ${{ matrix.group }}

  # This job has no cache, so that nothing from another run gets into the program that we ship.
  packages:
    strategy:
      matrix:
        machine: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.machine }}
    timeout-minutes: 60
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - name: Let root use the runner's checkout
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - run: scripts/release.sh build "$GITHUB_REF_NAME" target/packages
      - run: mv target/packages/SHA256SUMS "target/packages/SHA256SUMS-$(uname -m)"
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ matrix.machine }}
          path: target/packages
          if-no-files-found: error

  # Only this job gets the key and may write to the repository. It compiles nothing, so it runs no code of a dependency.
  draft:
    needs: [changes, release, packages]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    environment: release
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          pattern: packages-*
          merge-multiple: true
          path: target/packages
      - name: Join the checksums of both architectures
        working-directory: target/packages
        run: |
          sort --unique --key 2 SHA256SUMS-* >SHA256SUMS
          rm SHA256SUMS-*
          sha256sum --check SHA256SUMS
      - run: scripts/release.sh sign target/packages
        env:
          MINISIGN_KEY: ${{ secrets.MINISIGN_KEY }}
          MINISIGN_PASSWORD: ${{ secrets.MINISIGN_PASSWORD }}
      - run: scripts/release.sh draft "$GITHUB_REF_NAME" target/packages
        env:
          GH_TOKEN: ${{ github.token }}
