//! The YAML dialect of `krita.yaml`. Nodes and clients read the same file, so they must parse it alike, and a file that
//! an earlier release accepted must keep its meaning.

use serde::de::DeserializeOwned;
use serde_saphyr::granit_parser::ErrorKind;
use serde_saphyr::{DuplicateKeyPolicy, Error, ExternalMessageSource, MergeKeyPolicy, NonFiniteFloatPolicy};

/// The maximum number of rewrites by [`corrected`] in one file.
const CORRECTIONS_MAX: usize = 256;

/// Parses a YAML document. `007`, `1_000` and `yes` are strings, and lines inside brackets may have any indentation.
///
/// # Errors
/// The text is not valid YAML, or does not match `T`.
pub fn parse<T: DeserializeOwned>(text: &str, duplicate_keys: DuplicateKeyPolicy) -> Result<T, Error> {
    let options = serde_saphyr::options! {
        allow_numeric_underscores: false,
        bom_inside_document_as_content: true,
        duplicate_keys: duplicate_keys,
        leading_zero_numbers_as_strings: true,
        lowercase_radix_prefixes_only: true,
        merge_keys: MergeKeyPolicy::AsOrdinary,
        non_finite_float_policy: NonFiniteFloatPolicy::Reject,
        reject_unsupported_tags: true,
        strict_booleans: true,
        strict_indentation: false,
        // Omit source snippets from error messages, because they could reveal a token.
        with_snippet: false,
    };
    let mut text = text.to_owned();
    for _ in 0..CORRECTIONS_MAX {
        match serde_saphyr::from_str_with_options(&text, options.clone()) {
            Ok(value) => return Ok(value),
            Err(error) => text = corrected(&text, &error).ok_or(error)?,
        }
    }
    serde_saphyr::from_str_with_options(&text, options)
}

/// Rewrites two forms that earlier releases accepted but that this parser cannot be configured to accept. One is a
/// comment directly after a quote or a bracket. The other is an unquoted id such as `123e45678901`, which looks like a
/// number but is too large for one.
fn corrected(text: &str, error: &Error) -> Option<String> {
    let at = error.location()?;
    let line_start: usize =
        text.split_inclusive('\n').take((at.line() as usize).checked_sub(1)?).map(str::len).sum();
    let (column, _) = text[line_start..].char_indices().nth((at.column() as usize).checked_sub(1)?)?;
    let (before, rest) = text.split_at(line_start + column);
    match error {
        Error::NonFiniteFloat { .. } => {
            let after = rest.trim_start_matches(|it: char| it.is_ascii_alphanumeric() || ".+-".contains(it));
            let scalar = &rest[..rest.len() - after.len()];
            (!scalar.is_empty()).then(|| format!("{before}\"{scalar}\"{after}"))
        }
        Error::ExternalMessage { source, .. } => match &**source {
            ExternalMessageSource::Parser(error) if *error.kind() == ErrorKind::CommentNotSeparated => {
                Some(format!("{before} {rest}"))
            }
            _ => None,
        },
        _ => None,
    }
}
