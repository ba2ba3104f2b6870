# One image holds all programs; docker-compose.yml names the program of each container.

FROM rust:1.95-slim-bookworm AS build
WORKDIR /src
# CI sets `dev`, which builds three times faster.
ARG PROFILE=release
ENV SQLX_OFFLINE=true CARGO_INCREMENTAL=0
COPY . .
# The cache mounts make rebuilds incremental.
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \
    cargo build --profile $PROFILE --locked $(printf ' -p %s' *-service) -p service-kit -p outboxctl \
      --features service-kit/wal-tls \
 && mkdir /programs && built=target/$(echo $PROFILE | sed s/^dev$/debug/) \
 && for program in *-service outbox-relay outboxctl; do cp $built/$program /programs; done

# No shell, no package manager, and an unprivileged user.
FROM gcr.io/distroless/cc-debian12:nonroot
COPY --from=build /programs /usr/local/bin
ENV LOG_FORMAT=json
