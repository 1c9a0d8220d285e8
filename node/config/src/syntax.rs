//! Explains YAML syntax errors to operators who do not know the parser's terms, and locates the mistake.

use serde_saphyr::granit_parser::ErrorKind;
use serde_saphyr::{Error, ExternalMessageSource};

/// A line and a column, both counted from 1.
type LineColumn = (usize, usize);

/// Returns the position of the mistake, if it has one, and an explanation.
pub(super) fn explained(text: &str, error: &Error) -> (Option<LineColumn>, String) {
    let position = error.location().map(|at| (at.line() as usize, at.column() as usize));
    if let Some((line, _)) = position
        && let Some(column) = tab_in_margin(text, line)
    {
        return (Some((line, column)), "tabs are not allowed for indentation: use spaces".to_owned());
    }
    let reason = match error {
        Error::MultipleDocuments { .. } => return second_document(text),
        Error::UnknownAnchor { .. } => Some("a value that starts with * must be quoted"),
        Error::ExternalMessage { source, .. } => match &**source {
            ExternalMessageSource::Parser(error) => match error.kind() {
                ErrorKind::ExpectedDocumentStart => return second_document(text),
                kind => explanation(kind),
            },
            _ => None,
        },
        _ => None,
    };
    (position, reason.map_or_else(|| error.to_string(), str::to_owned))
}

fn explanation(kind: &ErrorKind) -> Option<&'static str> {
    Some(match kind {
        ErrorKind::UnclosedFlowCollection { .. } => {
            "the list or mapping that starts here is missing a comma or its closing bracket"
        }
        ErrorKind::TabInPlainScalar => "the line after this value is indented with a tab: use spaces",
        ErrorKind::InvalidColonPlacement => {
            "unexpected key: a list above it may be missing its closing bracket"
        }
        ErrorKind::ExpectedFlowMappingSeparator | ErrorKind::ExpectedFlowSequenceSeparator => {
            "expected a comma or a closing bracket"
        }
        ErrorKind::UnclosedQuotedScalar | ErrorKind::DocumentIndicatorInQuotedScalar => {
            "the quote that starts here is not closed"
        }
        ErrorKind::UnknownQuotedScalarEscape | ErrorKind::InvalidQuotedScalarHexEscape => {
            "a backslash starts an escape sequence in double quotes: use single quotes"
        }
        ErrorKind::SimpleKeyExpected | ErrorKind::InvalidSimpleKey => {
            "a key must be followed by a colon and a space, as in port: 8080"
        }
        ErrorKind::MappingValueNotAllowed => {
            "unexpected key: indent it like the other keys, or quote a value that contains a colon"
        }
        ErrorKind::ExpectedBlockMappingKey => "expected a key, indented like the other keys",
        ErrorKind::ExpectedBlockSequenceEntry => {
            "expected a list item that starts with -, indented like the other items"
        }
        ErrorKind::UnexpectedCharacter { character } if character.is_control() => {
            "control characters are not allowed: remove them"
        }
        ErrorKind::UnexpectedCharacter { .. } => "a value that starts with this character must be quoted",
        _ => return None,
    })
}

/// Explains content after the end of the first document.
fn second_document(text: &str) -> (Option<LineColumn>, String) {
    let last = |begins: &dyn Fn(&str) -> bool| {
        let lines = (1..).zip(text.lines()).filter(|(_, line)| begins(line));
        lines.last().map(|(line, _)| (line, 1))
    };
    if let Some(marker) = last(&|line| line.starts_with("---")) {
        let reason = "a second YAML document starts here, but only one is allowed: remove this line";
        return (Some(marker), reason.to_owned());
    }
    // An indented document ends at the first line that is not indented.
    let outermost = last(&|line| !line.is_empty() && !line.starts_with([' ', '#']));
    (outermost, "inconsistent indentation: indent all top-level keys like this one".to_owned())
}

/// Returns the column of the first tab in a line's indentation.
fn tab_in_margin(text: &str, line: usize) -> Option<usize> {
    let line = text.lines().nth(line.checked_sub(1)?)?;
    let margin = &line[..line.len() - line.trim_start().len()];
    margin.find('\t').map(|at| at + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syntax_errors_are_located_and_explained() {
        for (text, position, part) in [
            ("a: 1\nb:\n\tc: 2\n", (3, 1), "tabs"),
            ("a: [1, 2\nb: 3\n", (2, 2), "closing bracket"),
            ("a: \"b\nc: 3\n", (1, 4), "not closed"),
            ("a: 1\nb:2\nc: 3\n", (2, 1), "a colon and a space"),
            ("a: 1\n b: 2\n", (2, 3), "like the other keys"),
            ("  a: 1\nb: 2\n", (2, 1), "inconsistent indentation"),
            ("a: \"C:\\krita\"\n", (1, 4), "single quotes"),
            ("a: 1\n---\nb: 2\n", (2, 1), "a second YAML document"),
            ("a: @b\n", (1, 4), "must be quoted"),
        ] {
            let error = super::super::document::entries(text).unwrap_err();
            let (found, message) = explained(text, &error);
            assert!(message.contains(part), "{text:?}: {message}; the parser says {error}");
            assert_eq!(found, Some(position), "{text:?}: {message}; the parser says {error}");
        }
    }
}
