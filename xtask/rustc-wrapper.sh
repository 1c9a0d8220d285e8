#!/usr/bin/env bash
# Compiles quick test programs without optimization. A unit-test program compiles its whole crate again, and optimizing
# that takes far longer than its tests run. A Cargo profile cannot tell a crate's tests from its library.
#
# `cargo xtask test` sets this as RUSTC_WRAPPER. That variable is in none of Cargo's fingerprints, so the other commands
# reuse the results. It needs bash, because dash drops variables such as CARGO_BIN_EXE_krita-bench.
case "${CARGO_CRATE_NAME:-}" in
# These tests compute a lot, or measure time.
glommio | gossip | krita_engine | krita_node_meta | sim | simulated_group | storage) ;;
*)
  for argument; do
    if [ "$argument" = --test ]; then set -- "$@" -C opt-level=0; fi
  done
  ;;
esac
exec ${KRITA_NEXT_RUSTC_WRAPPER:+"$KRITA_NEXT_RUSTC_WRAPPER"} "$@"
