# The gate for each change, and the soak each night. See docs/internals/testing.md.
# actionlint accepts this file, but it has not yet run on GitHub Actions.
name: tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  gate:
    if: github.event_name != 'schedule'
    uses: ./.github/workflows/in-debian.yml
    with:
      name: gate
      command: .ci/run

  soak:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: simulation
            paths: tests/sim
          - name: units
            paths: tests --ignore=tests/sim --ignore=tests/e2e
          - name: platforms
            paths: tests/e2e/*/
          - name: journeys-a-to-f
            paths: tests/e2e/test_[a-f]*.py
          - name: journeys-g-to-p
            paths: tests/e2e/test_[g-p]*.py
          - name: journeys-q-to-z
            paths: tests/e2e/test_[q-z]*.py
    uses: ./.github/workflows/in-debian.yml
    with:
      name: soak-${{ matrix.name }}
      command: tools/test -m soak ${{ matrix.paths }}
