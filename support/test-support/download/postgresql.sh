# Puts PostgreSQL's programs into ./bin, without root: the distribution's build through apt, or else conda-forge's.

has() { command -v "$1" >/dev/null; }

from_apt() {
  has apt-get || return
  [ -d /usr/share/zoneinfo ] || { echo "The build from apt needs the system package tzdata." >&2; return 1; }
  # Private package lists and cache, and no hooks: nothing outside this folder changes.
  mkdir -p apt/lists/partial apt/archives/partial
  cat >apt/config <<END
Dir::State::Lists "$PWD/apt/lists";
Dir::Cache "$PWD/apt";
Debug::NoLocking "true";
#clear APT::Update;
END
  apt-get -c apt/config -qq update
  version=$(LC_ALL=C apt-cache -c apt/config depends postgresql | sed -n 's/.*Depends: postgresql-\([0-9]*\)$/\1/p')
  [ "${version:-0}" -ge 15 ] || return
  # This includes the libraries that the system lacks.
  apt-get -c apt/config -qq install --download-only --reinstall --no-install-recommends \
    "postgresql-$version" "postgresql-client-$version" libpq5 || return
  for package in apt/archives/*.deb; do
    dpkg-deb --extract "$package" root || return
  done
  rm -r apt
  libraries=$(dirname root/usr/lib/*/libpq.so.5)
  mkdir bin
  for program in postgres initdb pg_basebackup; do
    cat >bin/$program <<END
#!/bin/sh
here=\${0%/*}/..
export LD_LIBRARY_PATH="\$here/$libraries:\$here/root/${libraries#root/usr/}"
exec "\$here/root/usr/lib/postgresql/$version/bin/$program" "\$@"
END
    chmod +x bin/$program
  done
}

from_conda() {
  for client in micromamba mamba conda; do
    has $client || continue
    CONDA_PKGS_DIRS=$PWD/packages $client create --quiet --yes --prefix "$PWD/conda" \
      --override-channels --channel conda-forge 'postgresql>=15' || return
    ln -s conda/bin bin
    return
  done
  return 1
}

install_command() {
  if [ "$(uname)" = Darwin ] || has brew; then echo 'brew install postgresql@18'
  elif has apt-get; then echo 'sudo apt-get install postgresql'
  elif has dnf; then echo 'sudo dnf install postgresql-server'
  elif has zypper; then echo 'sudo zypper install postgresql-server'
  elif has pacman; then echo 'sudo pacman -S postgresql'
  elif has apk; then echo 'sudo apk add postgresql'
  else echo 'see https://www.postgresql.org/download/'
  fi
}

if ! from_apt && ! from_conda; then
  printf 'Start Docker, or install PostgreSQL 15 or newer:\n\n    %s\n' "$(install_command)" >&2
  exit 1
fi
chmod -R a+rX .
