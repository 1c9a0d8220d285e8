//! `small_file` of `tests/fuzz`, for libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| (krita_fuzz::target("small_file").run)(input));
