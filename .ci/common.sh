# What the scripts of CI have in common.

# The path is absolute, because the scripts also build in copies of the checkout.
CARGO_TARGET_DIR=$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target}")
export CARGO_TARGET_DIR
mkdir -p target # for logs and for a copy of the sources

# Commits this checkout, with its uncommitted changes, to a new bare repository.
snapshot() { # snapshot REPOSITORY
  local git=(git --git-dir "$1" --work-tree . -c user.name=ci -c user.email=ci@localhost)
  rm -rf "$1"
  git init --quiet --bare "$1"
  "${git[@]}" add --all
  "${git[@]}" commit --quiet --no-gpg-sign --message snapshot
}

poll() { curl --silent --fail --retry 120 --retry-delay 1 --retry-all-errors "$@"; }

# A machine without an image registry may have a script beside the checkout that starts an engine with local images.
prepare_engine() {
  local script=../shared/tools/docker-standins/docker-standins
  if [[ -f $script ]]; then
    echo "Running $script, from outside this repository, for a Docker engine and local images (see docs/CONTRIBUTING.md)."
    docker info >/dev/null 2>&1 || engine_is_ours=yes
    bash $script postgres:{18.6-,18-,}alpine nats:{2.15.1,2.15,2}-alpine --for Dockerfile
  fi
  docker info >/dev/null
  # A run that was killed has left its volumes behind, but the checks expect empty databases.
  remove_compose_project
}

remove_compose_project() { docker compose --profile '*' down --volumes --remove-orphans --timeout 5; }

clean_up_docker() {
  remove_compose_project >/dev/null 2>&1 || true
  if [[ ${engine_is_ours:-} ]]; then
    local engine
    engine=$(</var/run/docker.pid)
    kill "$engine" && tail --pid "$engine" --follow /dev/null
  fi
}

# Without buildx, Docker uses its classic builder, which reads .dockerignore in its own way.
both_builders_get_the_same_files() {
  local builder
  for builder in 0 1; do
    printf '%s\nCOPY . /context\n' "$(grep --max-count 1 ^FROM Dockerfile)" |
      DOCKER_BUILDKIT=$builder docker build --quiet --tag "$COMPOSE_PROJECT_NAME-context" --file - . >/dev/null
    docker run --rm "$COMPOSE_PROJECT_NAME-context" find /context -type f | sort >"target/context-$builder"
    docker rmi "$COMPOSE_PROJECT_NAME-context" >/dev/null
  done
  diff target/context-{0,1}
}

start_compose() {
  if ! docker compose up -d --wait --wait-timeout 120; then
    docker compose ps --all
    docker compose logs --tail 40
    return 1
  fi
}

refuses() { # refuses MESSAGE COMMAND...
  local output
  if output=$("${@:2}" 2>&1) || ! grep --quiet "$1" <<<"$output"; then
    printf '%s should fail with "%s", but printed:\n%s\n' "${*:2}" "$1" "$output"
    return 1
  fi
}

# The remaining functions are for the repository that .ci/init generates.

commit() { git add --all && git -c user.name=ci -c user.email=ci@localhost commit --quiet --no-gpg-sign --message "$1"; }

plant() { # plant FILE SED_SCRIPT
  sed -i "$2" "$1"
  ! git diff --quiet "$1" || { echo "$2 changes nothing in $1"; return 1; }
}

# Also removes the bug again.
is_found() { # is_found TEST MESSAGE
  refuses "$2" cargo test --workspace --test guarantees "$1"
  echo "found: $2"
  git checkout --quiet .
  git clean --quiet --force
}
