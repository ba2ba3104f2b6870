# One pull request a week for each kind of dependency, so that one CI run checks them together.
version: 2
updates:
  - package-ecosystem: cargo
    directory: /
    schedule: { interval: weekly }
    groups:
      crates:
        patterns: ["*"]
        # These are in our API, so a breaking update needs a release of ours. It must not hold the other updates back.
        exclude-patterns: [async-nats, "axum*", garde, "metrics*", reqwest, "sqlx*", time, tokio-util, tracing, "utoipa*"]
      metrics: { patterns: ["metrics*"] }
  - package-ecosystem: github-actions
    directory: /
    schedule: { interval: weekly }
  - package-ecosystem: docker
    directory: /
    schedule: { interval: weekly }
  - package-ecosystem: docker-compose
    directories: [/, /deploy] # Dependabot reads only the files there that have "compose" in their name
    schedule: { interval: weekly }
