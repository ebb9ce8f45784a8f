name: Daily

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  daily:
    strategy:
      fail-fast: false
      matrix:
        group: [lints, cluster, clients, simulation, upgrades, platforms, machines]
    uses: ./.github/workflows/check.yml
    with:
      command: scripts/test.sh --daily ${{ matrix.group }}
      cache: ${{ matrix.group }}
