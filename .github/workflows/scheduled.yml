# What takes too long for each change, or can start to fail without one.
name: Scheduled checks
on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  check:
    strategy:
      fail-fast: false
      matrix:
        command: [advisories, kernels, slow-tests]
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/debian
        with:
          run: cargo xtask ${{ matrix.command }}
