# Runs one command of tests.yml as root in a fresh Debian, and keeps its results.
name: in Debian

on:
  workflow_call:
    inputs:
      name:
        type: string
        required: true
      command:
        type: string
        required: true

jobs:
  run:
    runs-on: ubuntu-latest
    timeout-minutes: 350
    container:
      image: debian:12
      # The tests mount FUSE, make namespaces, and create loop devices.
      options: --privileged --init --volume /dev:/dev
    defaults:
      run:
        shell: bash
    steps:
      - run: apt-get update && apt-get install -y bzip2 ca-certificates git
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # Some tests build earlier releases.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: ${{ inputs.command }}
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: ${{ inputs.name }}
          path: .cache/test-results/
          include-hidden-files: true
