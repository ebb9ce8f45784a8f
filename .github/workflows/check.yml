# Runs one of our scripts on a machine that has what the tests need. The other workflows call this one.
name: Check

on:
  workflow_call:
    inputs:
      command:
        description: The script with its arguments
        type: string
        required: true
      cache:
        description: Checks with the same name here share their compiled dependencies
        type: string
        required: true

permissions:
  contents: read

jobs:
  check:
    runs-on: ${{ vars.TEST_RUNNER || 'ubuntu-24.04' }}
    timeout-minutes: 360
    # The tests need Debian, and root with the right to mount and to create namespaces.
    container:
      # The oldest supported Rust, as in Cargo.toml.
      image: rust:1.100-bookworm
      options: --privileged --init
      volumes:
        # For FUSE, and for loop devices that appear later.
        - /dev:/dev
        # Nodes keep their data here, which should not be on an overlay file system.
        - /tmp
    env:
      CARGO_INCREMENTAL: 0
    steps:
      - uses: actions/checkout@v7
        with:
          # Earlier releases are built from the history.
          fetch-depth: 0
          persist-credentials: false
      - name: Let root use the runner's checkout
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      # Ubuntu forbids them by default. This is a setting of the host's kernel, which a privileged container may change.
      - name: Allow ordinary users to create user namespaces
        run: |
          setting=/proc/sys/kernel/apparmor_restrict_unprivileged_userns
          if [ -e "$setting" ]; then echo 0 >"$setting"; fi
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
        with:
          shared-key: ${{ inputs.cache }}
          cache-on-failure: true
          # Other branches and tags read the caches of the default branch.
          save-if: ${{ github.ref_name == github.event.repository.default_branch || github.event_name == 'schedule' }}
      - run: ${{ inputs.command }}
      - name: Keep the logs of failed tests
        if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs-${{ inputs.cache }}-${{ job.check_run_id }}
          path: target/hfcache-tests/failed
          if-no-files-found: ignore
          overwrite: true
