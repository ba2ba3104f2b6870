# Functions for the scripts that use this project as a template.

# Changes to a clone of this checkout, with its uncommitted changes. The clone shares the build folder.
enter_copy() { # enter_copy [OPTION OF GIT CLONE]...
  export CARGO_TARGET_DIR=$PWD/target
  local snapshot=(git --git-dir target/snapshot.git --work-tree . -c user.name=ci -c user.email=ci@localhost)
  rm -rf target/copy target/snapshot.git
  git init --quiet --bare target/snapshot.git
  "${snapshot[@]}" add --all
  "${snapshot[@]}" commit --quiet --no-gpg-sign --message snapshot
  git clone --quiet "$@" target/snapshot.git target/copy
  cd target/copy
}

poll() { curl --silent --fail --retry 120 --retry-delay 1 --retry-all-errors "$@"; }
