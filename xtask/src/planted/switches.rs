//! Compiles many planted bugs into one program, each behind a switch, because a build takes far longer than the test
//! that catches a bug. Mutation testing calls this a mutant schema.
//!
//! A function that a patch changes gets a new first statement: if [`VARIABLE`] names the patch, it runs the patched
//! body instead of its own. Functions are found by their indentation, which rustfmt makes reliable.

use std::ops::Range;

/// The environment variable that names the active bug.
pub(super) const VARIABLE: &str = "PLANTED_BUG";

/// A statement, and the offset in the original file at which to insert it.
pub(super) type Switch = (usize, String);

/// Returns the switches that make `original` behave like `patched`. `None` if they differ outside of function bodies.
pub(super) fn between(original: &str, patched: &str, name: &str) -> Option<Vec<Switch>> {
    let (mut switches, mut old_end, mut new_end) = (Vec::new(), 0, 0);
    for (old, new) in bodies(original).into_iter().zip(bodies(patched)) {
        if original[old_end..old.start] != patched[new_end..new.start] {
            return None;
        }
        (old_end, new_end) = (old.end, new.end);
        let (offset, body) = (old.start, &patched[new]);
        if original[old] != *body {
            let is_on = format!("::std::env::var({VARIABLE:?}).is_ok_and(|bug| bug == {name:?})");
            let once =
                format!("static ON: ::std::sync::LazyLock<bool> = ::std::sync::LazyLock::new(|| {is_on})");
            switches.push((offset, format!("if {{ {once}; *ON }} {{ return {{\n{body}}}; }}\n")));
        }
    }
    (original[old_end..] == patched[new_end..]).then_some(switches)
}

/// Inserts the switches of any number of patches.
pub(super) fn insert(mut original: String, mut switches: Vec<Switch>) -> String {
    switches.sort();
    // Inserting from the end keeps the remaining offsets valid.
    for (offset, statement) in switches.iter().rev() {
        original.insert_str(*offset, statement);
    }
    original
}

/// Returns the bodies of the outermost functions that can have a switch. A `const fn` cannot read a variable, and two
/// bodies that return `impl Trait` would have different types.
fn bodies(text: &str) -> Vec<Range<usize>> {
    let mut lines = text.split_inclusive('\n').scan(0, |end, line| {
        *end += line.len();
        Some((*end - line.len()..*end, line.trim_end()))
    });
    let mut bodies = Vec::new();
    while let Some((first, line)) = lines.next() {
        let is_qualifier = |word: &&str| word.starts_with("pub") || word.ends_with(')') || *word == "async";
        if line.split_whitespace().find(|word| !is_qualifier(word)) != Some("fn") {
            continue;
        }
        let mut signature = std::iter::once((first.clone(), line)).chain(&mut lines);
        let last = signature.find(|(_, line)| line.ends_with(['{', '}', ';']));
        let Some((open, _)) = last.filter(|(_, line)| line.ends_with('{')) else { continue };
        let closing = format!("{}}}", &line[..line.len() - line.trim_start().len()]);
        let Some((close, _)) = lines.find(|(_, line)| *line == closing) else { break };
        if !text[first.start..open.end]
            .split_once(") -> ")
            .is_some_and(|(_, result)| result.contains("impl "))
        {
            bodies.push(open.end..close.start);
        }
    }
    bodies
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = "const A: u8 = 1;\nimpl B {\n    fn empty() {}\n    pub(crate) async fn b(\n        \
        self,\n    ) -> u8 {\n        2\n    }\n}\nconst fn c() -> u8 {\n    3\n}\n\
        fn d() -> impl Sized {\n    4\n}\n";

    #[test]
    fn patched_bodies_precede_the_original_one() {
        let switches = ["x", "y"].map(|name| between(SOURCE, &SOURCE.replace('2', name), name).unwrap());
        let text = insert(SOURCE.to_owned(), switches.concat());
        let body: Vec<&str> = text.lines().skip(6).take(7).map(str::trim).collect();
        assert!(body[0].contains("bug == \"x\"") && body[3].contains("bug == \"y\""), "{text}");
        assert_eq!([body[1], body[4], body[6]], ["x", "y", "2"]);
    }

    #[test]
    fn constants_signatures_and_opaque_results_have_no_switch() {
        for changed in ["1", "self", "3", "4"] {
            assert_eq!(between(SOURCE, &SOURCE.replace(changed, "x"), "x"), None, "{changed}");
        }
    }
}
