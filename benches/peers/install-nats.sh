#!/bin/sh
# Unpacks the NATS server of Debian 14 (forky). Earlier releases lack NATS 2.12, which can delay a
# message.
# Usage: install-nats.sh ABSOLUTE_PROGRAM_PATH
#
# apt uses the configured mirror with private package lists, so the script needs no root privileges
# and does not change the system.
set -eu
program=$1
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir -p sources lists/partial cache

mirror=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' | grep -m 1 '/debian/$') ||
    { echo "apt has no Debian mirror" >&2; exit 1; }
echo "deb $mirror forky main" > sources/nats.list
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
apt-get -qq -c apt.conf download nats-server/forky
dpkg-deb --extract nats-server_*.deb package
install -D package/usr/sbin/nats-server "$program"
