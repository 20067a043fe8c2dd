#!/bin/sh
# Builds and runs one client with Debian's libraries. Usage: run.sh LANGUAGE [HOST:PORT]
set -eu
cd "$(dirname "$0")"
language=${1:?usage: run.sh LANGUAGE [HOST:PORT]}
shift
build=$(mktemp -d)
trap 'rm -r "$build"' EXIT

case $language in
c) cc c/order.c -lqpid-proton -o "$build/order" && "$build/order" "$@" ;;
cpp) c++ cpp/order.cpp -lqpid-proton-cpp -o "$build/order" && "$build/order" "$@" ;;
csharp) mcs csharp/Order.cs -out:"$build/Order.exe" && mono "$build/Order.exe" "$@" ;;
java)
    jars=$(printf '/usr/share/java/%s.jar:' activemq-client hawtbuf slf4j-api slf4j-nop \
        geronimo-jms_1.1_spec geronimo-j2ee-management-1.1-spec)
    java -cp "$jars" java/Order.java "$@"
    ;;
perl) perl perl/order.pl "$@" ;;
php) php php/order.php "$@" ;;
python) /usr/bin/python3 python/order.py "$@" ;;
ruby) ruby ruby/order.rb "$@" ;;
*)
    echo "unknown language '$language': expected c, cpp, csharp, java, perl, php, python or ruby" >&2
    exit 2
    ;;
esac
