#!/bin/sh
# Unpacks the PgBouncer of Debian 13 (trixie), and writes the launcher DIRECTORY/pgbouncer.
# The version in Debian 12 cannot track prepared statements.
# Usage: install-pgbouncer.sh ABSOLUTE_DIRECTORY
#
# apt uses the configured mirror with private package lists, so the script needs no root privileges
# and does not change the system.
set -eu
directory=$1
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir -p sources lists/partial cache "$directory"

mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' | grep -m 1 '/debian/$') ||
    { echo "apt has no Debian mirror" >&2; exit 1; }
echo "deb $mirror trixie main" > sources/pgbouncer.list
# The system's update hooks must not run for the private lists.
cat > apt.conf <<EOF
#clear APT::Update;
Dir::Etc::SourceList "/dev/null";
Dir::Etc::SourceParts "$work/sources";
Dir::State::Lists "$work/lists";
Acquire::Retries "3";
Dir::Cache "$work/cache";
EOF
# apt downloads as an unprivileged user when it runs as root.
chmod 755 "$work"
apt-get -qq -c apt.conf update

# The program needs a newer C library than Debian 12 has, so it gets its own loader and libraries.
for package in pgbouncer libc6 libcares2 libevent-2.1-7t64 libpam0g libssl3t64 libsystemd0 \
    libaudit1 libcap2 libcap-ng0 libzstd1 zlib1g; do
    apt-get -qq -c apt.conf download "$package/trixie"
    dpkg-deb --extract "$package"_*.deb "$directory"
done
loader=$(echo "$directory"/usr/lib/*/ld-linux*)
cat > launcher <<EOF
#!/bin/sh
exec "$loader" --library-path "$(dirname "$loader")" "$directory/usr/sbin/pgbouncer" "\$@"
EOF
install launcher "$directory/pgbouncer"
