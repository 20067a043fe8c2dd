#!/bin/sh
# Builds the JMS transport of Apache Axis, which Debian ships only in the `axis` source package.
# Usage: build-axis.sh ABSOLUTE_JAR_PATH
set -eu
jar=$1
here=$(cd "$(dirname "$0")" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir classes

sh "$here/fetch-source.sh" axis
tar -xf axis_*.orig.tar.* --strip-components=1 --wildcards '*/src/org/apache/axis/*/jms'

jars=$(printf '/usr/share/java/%s.jar:' axis axis-jaxrpc axis-saaj commons-discovery commons-logging geronimo-jms_1.1_spec)
javac -nowarn -encoding ISO-8859-1 -cp "$jars" -d classes src/org/apache/axis/transport/jms/*.java \
    src/org/apache/axis/components/jms/J*.java
jar -cf "$jar.tmp" -C classes .
mv "$jar.tmp" "$jar"
