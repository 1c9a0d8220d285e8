//! Runs every target on its examples and on thousands of deterministic mutations.
//!
//! `KRITA_SEEDS=a..b` tries other mutations, and `KRITA_BLESS=1` regenerates the examples. An input that has found a
//! bug stays in `corpus/TARGET`.

#![allow(clippy::disallowed_methods, reason = "this test reads files of the source tree")]

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;

use krita_fuzz::mutation::{mutated, mutated_with_dictionary};
use krita_fuzz::{TARGETS, TARGETS_WITH_JSON, target};
use krita_runtime::sim::Random;
use krita_tests::seeds;

/// The memory limit: more than any target needs, but less than a bogus length would allocate.
#[cfg(target_os = "linux")]
const MEMORY_BYTES_MAX: u64 = 3 << 30;

fn corpus(target: &str) -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "corpus", target].iter().collect()
}

fn inputs(target: &str) -> Vec<Vec<u8>> {
    let files = fs::read_dir(corpus(target)).expect("each target has examples");
    let mut paths: Vec<PathBuf> = files.map(|file| file.expect("it can be listed").path()).collect();
    paths.sort();
    paths.iter().map(|path| fs::read(path).expect("it can be read")).collect()
}

fn rewrite(name: &str) {
    let folder = corpus(name);
    fs::create_dir_all(&folder).expect("the source can be written");
    for (number, example) in (target(name).examples)().iter().enumerate() {
        fs::write(folder.join(format!("example-{number:02}")), example).expect("the source can be written");
    }
}

/// Runs one input, and prints it if the target panics.
fn run_input(name: &str, input: &[u8]) {
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| (target(name).run)(input))) {
        println!("{name} panics with these {} bytes:\n{}", input.len(), input.escape_ascii());
        resume_unwind(panic);
    }
}

fn check(name: &str) {
    #[cfg(target_os = "linux")]
    {
        use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
        let limit = Rlimit { current: Some(MEMORY_BYTES_MAX), maximum: getrlimit(Resource::As).maximum };
        setrlimit(Resource::As, limit).expect("lowering a limit is always allowed");
    }
    if std::env::var_os("KRITA_BLESS").is_some_and(|value| !value.is_empty()) {
        rewrite(name);
    }
    let examples = inputs(name);
    examples.iter().for_each(|example| run_input(name, example));
    let mutate = if TARGETS_WITH_JSON.contains(&name) { mutated_with_dictionary } else { mutated };
    for seed in seeds::chosen([1]) {
        let random = Random::new(seed);
        for _ in 0..target(name).tries {
            run_input(name, &mutate(&examples, &random));
        }
    }
}

macro_rules! tests {
    ($($name:ident)*) => {
        $(
            #[test]
            fn $name() {
                check(stringify!($name));
            }
        )*

        #[test]
        fn every_target_has_a_test() {
            assert_eq!([$(stringify!($name)),*], TARGETS.map(|target| target.name));
        }
    };
}

tests! {
    frames gossip raft membership command machine meta small_file config import batch backup json log_files
    log_open placement stranger client node grpc rest server documents records
}
