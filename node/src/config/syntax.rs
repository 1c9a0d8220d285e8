//! Why a text is no YAML, for people who do not know the parser's words, and where they find the mistake.

use serde_yaml::Error;

/// A line and a column, from 1.
type Place = (usize, usize);

/// What the parser says, whether the mistake is where something began rather than where it gave up, and what that
/// means.
const MEANINGS: [(&str, bool, &str); 11] = [
    (
        "did not find expected ',' or",
        true,
        "the list or mapping that starts here is missing a comma or its closing bracket",
    ),
    ("found unexpected end of stream", true, "the quote that starts here is not closed"),
    ("found unexpected document indicator", true, "the quote that starts here is not closed"),
    (
        "found unknown escape character",
        false,
        "a backslash starts an escape sequence in double quotes: use single quotes",
    ),
    ("could not find expected ':'", true, "a key must be followed by a colon and a space, as in port: 8080"),
    (
        "mapping values are not allowed",
        false,
        "unexpected key: indent it like the other keys, or quote a value that contains a colon",
    ),
    ("did not find expected key", false, "expected a key, indented like the other keys"),
    (
        "did not find expected '-'",
        false,
        "expected a list item that starts with -, indented like the other items",
    ),
    (
        "character that cannot start any token",
        false,
        "a value that starts with this character must be quoted",
    ),
    ("control characters are not allowed", false, "control characters are not allowed: remove them"),
    ("unknown anchor", false, "a value that starts with * must be quoted"),
];

/// The place of the mistake, if there is one, and what it is.
pub(super) fn explained(text: &str, error: &Error) -> (Option<Place>, String) {
    let said = error.to_string();
    let place = error.location().map(|at| (at.line(), at.column()));
    if let Some((line, _)) = place
        && let Some(column) = tab_in_margin(text, line)
    {
        return (Some((line, column)), "tabs are not allowed for indentation: use spaces".to_owned());
    }
    if said.contains("more than one document") {
        let last = |begins: &dyn Fn(&str) -> bool| {
            let lines = (1..).zip(text.lines()).filter(|(_, line)| begins(line));
            lines.last().map(|(line, _)| (line, 1))
        };
        if let Some(mark) = last(&|line| line.starts_with("---")) {
            let reason = "a second YAML document starts here, but only one is allowed: remove this line";
            return (Some(mark), reason.to_owned());
        }
        // The first lines are indented, and end where one is not.
        let outermost = last(&|line| !line.is_empty() && !line.starts_with([' ', '#']));
        return (outermost, "inconsistent indentation: indent all top-level keys like this one".to_owned());
    }
    match MEANINGS.iter().find(|(part, ..)| said.contains(part)) {
        Some((_, true, meaning)) => (began(&said).or(place), (*meaning).to_owned()),
        Some((_, false, meaning)) => (place, (*meaning).to_owned()),
        None => (place, said),
    }
}

/// The first column of a tab in front of what a line says.
fn tab_in_margin(text: &str, line: usize) -> Option<usize> {
    let line = text.lines().nth(line.checked_sub(1)?)?;
    let margin = &line[..line.len() - line.trim_start().len()];
    margin.find('\t').map(|at| at + 1)
}

/// Where that began in which the parser found the mistake: the last place that it names.
fn began(said: &str) -> Option<Place> {
    let (_, place) = said.rsplit_once(" at line ")?;
    let (line, column) = place.split_once(" column ")?;
    Some((line.parse().ok()?, column.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistake_is_named_where_it_is() {
        for (text, place, part) in [
            ("a: 1\nb:\n \t- c\n", (3, 2), "tabs"),
            ("a: [1, 2\nb: 3\n", (1, 4), "closing bracket"),
            ("a: \"b\nc: 3\n", (1, 4), "not closed"),
            ("a: 1\nb:2\nc: 3\n", (2, 1), "a colon and a space"),
            ("a: 1\n b: 2\n", (2, 3), "like the other keys"),
            ("  a: 1\nb: 2\n", (2, 1), "inconsistent indentation"),
            ("a: \"C:\\krita\"\n", (1, 7), "single quotes"),
            ("a: 1\n---\nb: 2\n", (2, 1), "a second YAML document"),
            ("a: @b\n", (1, 4), "must be quoted"),
        ] {
            let error = super::super::document::entries(text).unwrap_err();
            let (found, said) = explained(text, &error);
            assert!(said.contains(part), "{text:?}: {said}; the parser says {error}");
            assert_eq!(found, Some(place), "{text:?}: {said}; the parser says {error}");
        }
    }
}
