# Once a week, Dependabot proposes updates of your crates, actions and images.
version: 2
updates:
  - package-ecosystem: cargo
    directory: /
    schedule: { interval: weekly }
    # Your services share crates such as sqlx with the library, so a breaking update must wait for the library's.
    # README.md says how to update the library.
    versioning-strategy: lockfile-only
    groups:
      crates: { patterns: ["*"] }
  - package-ecosystem: github-actions
    directory: /
    schedule: { interval: weekly }
  - package-ecosystem: docker
    directory: /
    schedule: { interval: weekly }
  - package-ecosystem: docker-compose
    directory: /
    schedule: { interval: weekly }
