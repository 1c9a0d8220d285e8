//! `log_files` of `tests/fuzz`, for libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| (krita_fuzz::target("log_files").run)(input));
