name: ci

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      # If the library's repository is private, create the secret LIBRARY_CREDENTIALS with a token that may read that
      # repository, such as https://ci:TOKEN@git.example. The job then fetches over HTTPS, also in place of SSH.
      # Create it as a Dependabot secret too, because a run for one of Dependabot's pull requests gets no Actions secrets.
      # To update your crates, Dependabot must also read the library itself: see `registries` in its documentation.
      - name: Log in to the library's host
        env:
          CREDENTIALS: ${{ secrets.LIBRARY_CREDENTIALS }}
        if: env.CREDENTIALS != ''
        run: |
          echo "$CREDENTIALS" >~/.git-credentials
          git config --global credential.helper store
          git config --global "url.https://${CREDENTIALS##*@}/.insteadOf" "ssh://git@${CREDENTIALS##*@}/"
      - uses: Swatinem/rust-cache@d1527c8f67ef9af357290475d4af4b0fab8f12e0 # v2.9.3
      - run: cargo fmt --all --check
      - run: cargo clippy --workspace --all-targets --locked -- -D warnings
      - run: cargo dev sqlx --check
      - run: cargo test --workspace -- --include-ignored
      - run: CARGO_HOME=target/docker cargo fetch
      # Until you have a service, the web UI has no database to show, and compose cannot start.
      - if: hashFiles('*-service/Cargo.toml') != ''
        run: docker compose up --build -d --wait
