# Functions for the scripts that use this project as a template.

# Changes to a copy of this checkout, which shares its build folder.
enter_copy() {
  export CARGO_TARGET_DIR=$PWD/target
  rm -rf target/copy
  mkdir -p target/copy
  tar -cf - --exclude ./target --exclude ./.git . | tar -xf - -C target/copy
  cd target/copy
  git init --quiet # the documentation tests ask git for the files
}

poll() { curl --silent --fail --retry 120 --retry-delay 1 --retry-all-errors "$@"; }
