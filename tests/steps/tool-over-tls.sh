#!/bin/bash
# Runs `locks doctor` against a Redis whose certificates have keys on one elliptic curve.
#
#   tool-over-tls.sh PROGRAM CURVE
set -euo pipefail
program=$(realpath "$1")
folder=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null; wait; rm -rf "$folder"' EXIT
cd "$folder"

if [ "$2" = P-521 ]; then hash=sha512; else hash=sha256; fi
certificate=(openssl req -x509 -newkey ec -pkeyopt "ec_paramgen_curve:$2" "-$hash" -nodes -days 1)
"${certificate[@]}" -subj /CN=authority -keyout ca.key -out ca.pem
"${certificate[@]}" -subj /CN=localhost -keyout server.key -out server.pem -CA ca.pem -CAkey ca.key \
  -addext subjectAltName=DNS:localhost -addext basicConstraints=CA:FALSE

port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
redis-server --bind 127.0.0.1 --port 0 --tls-port "$port" --save '' --tls-auth-clients no \
  --tls-cert-file server.pem --tls-key-file server.key >log &
timeout 60 sh -c 'until grep -qs "Ready to accept" log; do sleep 0.1; done'
"$program" --redis-url "rediss://localhost:$port" --redis-ca ca.pem --prefix shop: doctor
