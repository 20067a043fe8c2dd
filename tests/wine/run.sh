#!/usr/bin/env bash
# Builds the README's program and the fault tests of the example `orders` for Windows, and runs them
# under Wine.
# `cargo xtask release-check wine` installs the tools, writes the program to DIRECTORY/shop, and
# calls this script.
#
# Usage: run.sh DIRECTORY
set -euo pipefail

directory=$(realpath "$1")
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

target=x86_64-pc-windows-gnu
export CARGO_TARGET_DIR=$directory/target CARGO_TARGET_X86_64_PC_WINDOWS_GNU_RUNNER=wine
export WINEPREFIX=$directory/prefix WINEDEBUG=-all
# This stops only the programs of this prefix.
trap 'wineserver --kill || true' EXIT
wineboot --init

# Rust's standard library needs this library, which Wine has only since version 8.14.
library=$WINEPREFIX/drive_c/windows/system32/bcryptprimitives.dll
if [ ! -e "$library" ]; then
  x86_64-w64-mingw32-gcc -shared -o "$library" tests/wine/bcryptprimitives.c
fi

cargo test --locked --target "$target" --example orders

cp Cargo.lock "$directory/shop"
cd "$directory/shop"
cargo build --target "$target"

# The program runs until it is stopped. It is killed once it has confirmed its order.
run_until_confirmed() {
  : >output.log
  wine "$CARGO_TARGET_DIR/$target/debug/shop.exe" >output.log 2>&1 &
  for _ in $(seq 120); do
    if grep --quiet 'order 4711 is confirmed' output.log; then
      cat output.log
      wineserver --kill
      wait
      return
    fi
    sleep 0.5
  done
  cat output.log
  echo "The README's program did not confirm its order." >&2
  return 1
}

# The second run reopens the directory of the killed first one.
rm -rf data
run_until_confirmed
test -d data
run_until_confirmed
