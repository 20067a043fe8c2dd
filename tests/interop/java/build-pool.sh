#!/bin/sh
# Builds ActiveMQ's connection pool, which Debian ships only in the `activemq` source package.
# Usage: build-pool.sh ABSOLUTE_JAR_PATH
set -eu
jar=$1
here=$(cd "$(dirname "$0")" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir classes

sh "$here/fetch-source.sh" activemq
tar -xf activemq_*.orig.tar.* --strip-components=1 --wildcards '*/activemq-jms-pool/src/main/java'

sources=activemq-jms-pool/src/main/java
jars=$(printf '/usr/share/java/%s.jar:' commons-pool2 geronimo-jms_1.1_spec geronimo-jta-1.2-spec slf4j-api)
javac -nowarn -cp "$jars" -sourcepath "$sources" -d classes \
    "$sources/org/apache/activemq/jms/pool/PooledConnectionFactory.java"
jar -cf "$jar.tmp" -C classes .
mv "$jar.tmp" "$jar"
