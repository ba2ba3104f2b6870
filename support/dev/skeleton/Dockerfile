# One image holds all programs; each container names the one that it runs. The file needs no BuildKit, which Compose 5
# uses only if buildx is installed.

# The workspace with empty services. It stays the same when you edit a service, so Docker keeps what is compiled from it.
FROM rust:1.100-slim-bookworm AS dependencies
WORKDIR /src
COPY . .
RUN rm -rf migrations \
 && for service in $(find . -maxdepth 1 -name '*-service'); do \
      rm -rf $service/src $service/.sqlx && mkdir $service/src && touch $service/src/lib.rs \
      && echo 'fn main() {}' >$service/src/main.rs || exit; \
    done

FROM rust:1.100-slim-bookworm AS build
WORKDIR /src
# A profile of Cargo.toml. docker-compose.yml chooses `compose`, which is not optimised and compiles much faster.
ARG PROFILE=release
ENV SQLX_OFFLINE=true CARGO_INCREMENTAL=0
COPY --from=dependencies /src .
# The library is a git dependency. If its repository is private, the build cannot fetch it, and your credentials should
# never enter a build. So you fetch the library into target/docker yourself, and the build takes it from there.
RUN if [ -d target/docker/git ]; then cp -R target/docker/git /usr/local/cargo/; fi \
 && cargo fetch --locked \
 || { echo 'If the library is private, run this first: CARGO_HOME=target/docker cargo fetch'; exit 1; }
ARG BUILD="cargo build --locked --profile $PROFILE --features service-kit/wal-tls --workspace --exclude dev"
# A crate that uses a service cannot compile yet. The next step reports any real error or warning.
RUN CARGO_BUILD_WARNINGS=allow $BUILD || true
# Cargo goes by the times of files, so without `touch` it would keep the empty services.
COPY . .
RUN services=$(find . -maxdepth 1 -name '*-service' -printf '%f ') \
 && for service in $services; do touch $service/src/*.rs; done \
 && $BUILD \
 && mkdir /programs \
 && cd target/$PROFILE \
 && cp $services outbox-relay outboxctl /programs

# No shell, no package manager, and an unprivileged user.
FROM gcr.io/distroless/cc-debian13:nonroot
COPY --from=build /programs /usr/local/bin
ENV LOG_FORMAT=json
# The default, 127.0.0.1, could be reached only from within the container.
ENV HTTP_ADDR=0.0.0.0:8080
