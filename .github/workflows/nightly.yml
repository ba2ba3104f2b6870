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
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      - run: .ci/run nightly
        env:
          CARGO_TARGET_DIR: target # the folder that rust-cache keeps
