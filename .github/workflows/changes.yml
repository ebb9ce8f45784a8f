name: Changes

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: changes-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  tests:
    strategy:
      fail-fast: false
      matrix:
        part: [1, 2, 3]
    uses: ./.github/workflows/check.yml
    with:
      command: .ci/run --part ${{ matrix.part }}/3
      cache: changes
  lints:
    uses: ./.github/workflows/check.yml
    with:
      command: scripts/lint.sh
      cache: lints
