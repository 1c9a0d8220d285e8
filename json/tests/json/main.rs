//! Tests of the crate's public API, in one program so that it is linked once.

mod elements;
mod filters;
mod generate;
mod golden;
mod indexes;
mod patches;
mod projections;
mod syntax;
mod terms;
mod times;

use krita_json::{Filter, Path};

fn filter(text: &str) -> Filter {
    Filter::parse(text).unwrap_or_else(|error| panic!("{}", error.annotate(text)))
}

fn path(text: &str) -> Path {
    Path::parse(text).unwrap()
}

/// Wraps `innermost` in `depth` nested objects, each with the single member `a`.
fn nested(depth: usize, innermost: &str) -> String {
    format!("{}{innermost}{}", r#"{"a":"#.repeat(depth), "}".repeat(depth))
}
