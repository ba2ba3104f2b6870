# One image holds all programs; each container names the one that it runs.

FROM rust:1.100-slim-bookworm AS build
WORKDIR /src
# A profile of Cargo.toml. docker-compose.yml chooses `compose`, which is not optimised and compiles much faster.
ARG PROFILE=release
ENV SQLX_OFFLINE=true CARGO_INCREMENTAL=0
COPY . .
# The cache mounts keep the compiled crates, so that a rebuild compiles only those that changed. A mount is not part
# of the layer, which is why the same step copies the programs out of it.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    services=$(echo *-service) \
 && packages=$(printf ' --package %s' $services service-kit outboxctl) \
 && cargo build --locked --profile $PROFILE --features service-kit/wal-tls $packages \
 && mkdir /programs \
 && cd target/$PROFILE \
 && cp $services outbox-relay outboxctl /programs

# No shell, no package manager, and an unprivileged user.
FROM gcr.io/distroless/cc-debian13:nonroot
COPY --from=build /programs /usr/local/bin
ENV LOG_FORMAT=json
# The default, 127.0.0.1, could be reached only from within the container. On this address, a service with routes starts
# only with OIDC_ISSUER, or with ALLOW_ANONYMOUS=true.
ENV HTTP_ADDR=0.0.0.0:8080
