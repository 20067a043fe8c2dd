#!/bin/sh
# Builds ActiveMQ's connection pool, which Debian ships only in the `activemq` source package.
# Usage: build-pool.sh ABSOLUTE_JAR_PATH
#
# apt uses the configured mirrors with private package lists, so the script needs no root privileges and
# does not change the system.
set -eu
jar=$1
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir -p sources lists/partial cache classes

# These are the configured repositories, each as "URI RELEASE COMPONENT".
apt-get indextargets --no-release-info --format '$(REPO_URI) $(RELEASE) $(COMPONENT)' | sort -u > repositories
# On Debian, use the sources of Debian 13 (ActiveMQ 5.17.6), because some mirrors lack those of older releases.
mirror=$(awk '$1 ~ /\/debian\/$/ && $3 == "main" { print $1; exit }' repositories)
if [ -n "$mirror" ]; then
    echo "deb-src $mirror trixie main"
else
    sed 's/^/deb-src /' repositories
fi > sources/pool.list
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
# A third-party repository may have no sources. The download fails if the required repository is missing.
apt-get -qq -c apt.conf update || true
apt-get -qq -c apt.conf source --download-only activemq
tar -xf activemq_*.orig.tar.* --strip-components=1 --wildcards '*/activemq-jms-pool/src/main/java'

sources=activemq-jms-pool/src/main/java
jars=$(printf '/usr/share/java/%s.jar:' commons-pool2 geronimo-jms_1.1_spec geronimo-jta-1.2-spec slf4j-api)
javac -nowarn -cp "$jars" -sourcepath "$sources" -d classes \
    "$sources/org/apache/activemq/jms/pool/PooledConnectionFactory.java"
jar -cf "$jar.tmp" -C classes .
mv "$jar.tmp" "$jar"
