name: nightly

on:
  schedule:
    - cron: "17 2 * * *" # 02:17 UTC, because GitHub delays the many runs that start on the hour
  workflow_dispatch: # before a release, or for a branch that changes what this stage checks

permissions:
  contents: read

jobs:
  nightly:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: Swatinem/rust-cache@d1527c8f67ef9af357290475d4af4b0fab8f12e0 # v2.9.3
      - run: .ci/run nightly
        env:
          CARGO_TARGET_DIR: target # the folder that rust-cache keeps
