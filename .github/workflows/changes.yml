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
  changes:
    uses: ./.github/workflows/check.yml
    with:
      command: .ci/run
      cache: changes
