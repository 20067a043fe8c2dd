#!/bin/sh
# Builds and runs one client. Usage: run.sh LANGUAGE [HOST:PORT]
set -eu
cd "$(dirname "$0")"
language=${1:?usage: run.sh LANGUAGE [HOST:PORT]}
shift
build=$(mktemp -d)
trap 'rm -r "$build"' EXIT

case $language in
c) cc -std=c23 c/order.c -lqpid-proton -o "$build/order" && "$build/order" "$@" ;;
cpp) c++ -std=c++23 cpp/order.cpp -lqpid-proton-cpp -o "$build/order" && "$build/order" "$@" ;;
csharp) mcs csharp/Order.cs -out:"$build/Order.exe" && mono "$build/Order.exe" "$@" ;;
java)
    mvn --batch-mode --quiet --file java/pom.xml package >&2
    java -jar java/target/order-client.jar ${1:+"--spring.activemq.broker-url=tcp://$1"}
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
