#!/bin/sh
# Downloads the upstream archive of a Debian source package into the current directory.
# Usage: fetch-source.sh PACKAGE
#
# apt uses the configured mirrors with private package lists, so the script needs no root privileges
# and does not change the system.
set -eu
work=$PWD
mkdir -p sources lists/partial cache

# These are the configured repositories, each as "URI RELEASE COMPONENT".
apt-get indextargets --no-release-info --format '$(REPO_URI) $(RELEASE) $(COMPONENT)' | sort -u > repositories
# On Debian, use the sources of Debian 13, because some mirrors lack those of older releases.
mirror=$(awk '$1 ~ /\/debian\/$/ && $3 == "main" { print $1; exit }' repositories)
if [ -n "$mirror" ]; then
    echo "deb-src $mirror trixie main"
else
    sed 's/^/deb-src /' repositories
fi > sources/sources.list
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
# A third-party repository may have no sources. The download fails if the required repository is
# missing.
apt-get -qq -c apt.conf update || true
# Only the upstream archive is needed, and some mirrors lack Debian's own files.
apt-get -qq -c apt.conf source --download-only "$1" || ls "$1"_*.orig.tar.*z
