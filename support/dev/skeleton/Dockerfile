# One image holds all programs; each container names the one that it runs.

FROM rust:1.100-slim-bookworm AS build
WORKDIR /src
# A profile of Cargo.toml. docker-compose.yml chooses `compose`, which is not optimised and compiles much faster.
ARG PROFILE=release
ENV SQLX_OFFLINE=true CARGO_INCREMENTAL=0
COPY . .
# The library is a git dependency. If its repository is private, the build cannot fetch it, and your credentials should
# never enter a build. So you fetch the library into target/docker yourself, and the build takes it from there.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    if [ -d target/docker/git ]; then cp -R target/docker/git /usr/local/cargo/; fi \
 && cargo fetch --locked \
 || { echo 'If the library is private, run this first: CARGO_HOME=target/docker cargo fetch'; exit 1; }
# The cache mounts keep the compiled crates, so that a rebuild compiles only those that changed. A mount is not part
# of the layer, which is why the same step copies the programs out of it.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    services=$(find . -maxdepth 1 -name '*-service' -printf '%f ') \
 && cargo build --locked --profile $PROFILE --workspace --exclude dev --features service-kit/wal-tls \
 && mkdir /programs \
 && cd target/$PROFILE \
 && cp $services outbox-relay outboxctl /programs

# No shell, no package manager, and an unprivileged user.
FROM gcr.io/distroless/cc-debian13:nonroot
COPY --from=build /programs /usr/local/bin
ENV LOG_FORMAT=json
# The default, 127.0.0.1, could be reached only from within the container.
ENV HTTP_ADDR=0.0.0.0:8080
