# Puts Debian 13's PgBouncer into ./bin, without root. That of Debian 12 cannot pool prepared statements.

mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' 2>/dev/null | grep -m 1 '/debian/$') || {
  echo "Install PgBouncer 1.21 or newer." >&2
  exit 1
}

# Private sources, lists and cache. With an empty list of installed packages, apt also downloads every library.
mkdir -p apt/lists/partial apt/archives/partial apt/none
touch apt/status
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror trixie main" >apt/sources.list
cat >apt/config <<END
Dir::Etc::SourceList "$PWD/apt/sources.list";
Dir::Etc::SourceParts "$PWD/apt/none";
Dir::State::Lists "$PWD/apt/lists";
Dir::State::Status "$PWD/apt/status";
Dir::Cache "$PWD/apt";
Debug::NoLocking "true";
#clear APT::Update;
END
apt-get -c apt/config -qq update
apt-get -c apt/config -qq install --download-only --no-install-recommends pgbouncer
for package in apt/archives/pgbouncer_*.deb apt/archives/lib*.deb apt/archives/zlib*.deb; do
  dpkg-deb --extract "$package" root
done
rm -r apt

# The program needs a newer C library than the system's, and so that library's loader.
loader=$(echo root/usr/lib/*/ld-linux*.so.*)
mkdir bin
cat >bin/pgbouncer <<END
#!/bin/sh
here=\${0%/*}/..
exec "\$here/$loader" --library-path "\$here/${loader%/*}" "\$here/root/usr/sbin/pgbouncer" "\$@"
END
chmod +x bin/pgbouncer
chmod -R a+rX .
