#!/usr/bin/env bash
# Compiles quick test programs without optimization. A unit-test program compiles its whole crate again, and optimizing
# that takes far longer than its tests run. A Cargo profile cannot tell a crate's tests from its library.
#
# `cargo xtask test` sets this as RUSTC_WRAPPER. That variable is in none of Cargo's fingerprints, so the other commands
# reuse the results. It needs bash, because dash drops variables such as CARGO_BIN_EXE_krita-bench.
if [[ " $* " == *" --test "* ]]; then
  case "${CARGO_CRATE_NAME:-}" in
  # These tests compute a lot, or measure time.
  glommio | gossip | sim | simulated_group) ;;
  *) set -- "$@" -C opt-level=0 ;;
  esac
  # Recording the state for incremental builds costs a fifth more, so it starts once a program is built again.
  if [[ "$*" =~ -C\ extra-filename=([^ ]+)\ --out-dir\ ([^ ]+) &&
    ! -e "${BASH_REMATCH[2]}/$CARGO_CRATE_NAME${BASH_REMATCH[1]}.d" ]]; then
    for argument; do
      shift
      if [[ "$argument" == incremental=* ]]; then argument=codegen-units=16; fi
      set -- "$@" "$argument"
    done
  fi
fi
exec ${KRITA_NEXT_RUSTC_WRAPPER:+"$KRITA_NEXT_RUSTC_WRAPPER"} "$@"
