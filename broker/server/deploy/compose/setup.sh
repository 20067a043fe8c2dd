#!/bin/sh
# Creates the cluster's certificates and the first user in /secrets, unless an earlier run has done
# so.
set -eu
umask 077
cd /secrets

if [ ! -e users.toml ]; then
  : "${CORRIERE_PASSWORD:?set it to the password for the user operator}"
  new() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 3650 "$@"; }
  new -subj /CN=cluster-ca -keyout cluster-ca.key -out cluster-ca.pem
  for member in a b c; do
    new -subj "/CN=$member" -CA cluster-ca.pem -CAkey cluster-ca.key -keyout key -out certificate \
      -addext basicConstraints=CA:FALSE -addext "subjectAltName=DNS:$member"
    cat certificate key >"$member.pem"
  done
  rm cluster-ca.key certificate key
  printf '%s\n' "$CORRIERE_PASSWORD" | corriere user add operator --group admins --file users.toml
fi
chown -R 10001 .
