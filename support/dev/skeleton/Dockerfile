# One image holds all programs; each container names the one that it runs.

# The library is a git dependency, and its repository may be private. Your credentials should never enter a build,
# so the build takes the library from cargo's cache on your machine. docker-compose.yml does that for you. By hand:
#   cargo fetch && docker build --build-context cargo-git="$HOME/.cargo/git/db" .
# Without that option, this stage is empty, and the build fetches the library itself, which works if it is public.
FROM scratch AS cargo-git

FROM rust:1.95-slim-bookworm AS build
WORKDIR /src
# A profile of Cargo.toml. docker-compose.yml chooses `compose`, which is not optimised and compiles much faster.
ARG PROFILE=release
ENV SQLX_OFFLINE=true CARGO_INCREMENTAL=0
COPY . .
# The cache mounts keep the compiled crates, so that a rebuild compiles only those that changed. A mount is not part
# of the layer, which is why the same step copies the programs out of it.
RUN --mount=type=bind,from=cargo-git,target=/usr/local/cargo/git/db,rw \
    --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    services=$(find . -maxdepth 1 -name '*-service' -printf '%f ') \
 && cargo build --locked --profile $PROFILE --workspace --exclude dev --features service-kit/wal-tls \
 && mkdir /programs \
 && cd target/$PROFILE \
 && cp $services outbox-relay outboxctl /programs

# No shell, no package manager, and an unprivileged user.
FROM gcr.io/distroless/cc-debian12:nonroot
COPY --from=build /programs /usr/local/bin
ENV LOG_FORMAT=json
