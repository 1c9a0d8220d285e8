//! JSON merge patch (RFC 7396), applied to the text so that untouched members keep their spelling and order.

use std::borrow::Cow;
use std::collections::BTreeMap;

use krita_proto::ordering::CollectTree as _;

use crate::document::is_object;
use crate::error::check_limit;
use crate::scanner::{Member, RawJson, unquote, visit_members};
use crate::{Error, PATCH_DEPTH_MAX};

/// Why a patch cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// The patch is not JSON, or is nested too deeply.
    #[error(transparent)]
    InvalidPatch(#[from] Error),
    /// The value to be patched is not JSON.
    #[error("cannot patch the value: it is not JSON")]
    NotJson,
}

/// Applies `patch` to `target`; `None` is an absent value.
///
/// Untouched members keep their exact text and their order, and new ones are appended. Patched objects lose the
/// whitespace between their members. A patched member that occurs several times is reduced to its last occurrence.
pub fn merge_patch(target: Option<&[u8]>, patch: &[u8]) -> Result<Vec<u8>, PatchError> {
    let capacity = target.map_or(0, <[u8]>::len) + patch.len();
    let patch = Change::parse(patch)?;
    let target = target.map(str::from_utf8).transpose().map_err(|_| PatchError::NotJson)?;
    let mut output = String::with_capacity(capacity);
    patch.apply(target, &mut output).ok_or(PatchError::NotJson)?;
    Ok(output.into_bytes())
}

/// Checks that `patch` is a JSON object within [`PATCH_DEPTH_MAX`], so that [`merge_patch`] accepts it.
pub fn validate_patch(patch: &[u8]) -> Result<(), Error> {
    Change::parse(patch).and_then(|_| require_object_patch(patch))
}

/// Refuses a patch that would replace the whole value, as RFC 7396 allows. It does not parse the patch.
pub fn require_object_patch(patch: &[u8]) -> Result<(), Error> {
    match patch.trim_ascii_start().starts_with(b"{") {
        true => Ok(()),
        false => Err(Error::new("a patch must be a JSON object: to replace the whole value, use put")),
    }
}

/// A patch, or the part of it that applies to one member.
enum Change<'a> {
    /// A replacement value: anything but an object. For a member, `null` removes the member.
    Replace(&'a str),
    /// A patch object, which holds one edit per member, keyed by the unescaped member name.
    Merge(BTreeMap<Cow<'a, [u8]>, Edit<'a>>),
}

struct Edit<'a> {
    /// The member's position in the patch. New members are appended in this order.
    position: usize,
    quoted_name: &'a str,
    change: Change<'a>,
}

impl<'a> Change<'a> {
    fn parse(patch: &'a [u8]) -> Result<Self, Error> {
        let text = str::from_utf8(patch).map_err(|_| Error::new("a patch must be JSON in UTF-8"))?;
        Self::parse_at_depth(text, 1)
    }

    fn parse_at_depth(text: &'a str, depth: usize) -> Result<Self, Error> {
        let Some(members) = members_of(text) else {
            let mistake = RawJson::parse(text.as_bytes()).err().map(|error| error.to_string());
            return Err(Error::new(format!("a patch must be JSON: {}", mistake.unwrap_or_default())));
        };
        if !is_object(text) {
            return Ok(Self::Replace(text.trim_ascii()));
        }
        check_limit("a patch", depth, PATCH_DEPTH_MAX, "levels of nested objects")?;
        let mut edits = BTreeMap::new();
        for (position, Member { quoted_name, value, .. }) in members.into_iter().enumerate() {
            let change =
                if is_object(value) { Self::parse_at_depth(value, depth + 1)? } else { Self::Replace(value) };
            edits.insert(unquote(quoted_name), Edit { position, quoted_name, change });
        }
        Ok(Self::Merge(edits))
    }

    /// Appends the patched `target` to `output`. Fails if `target` is not JSON.
    fn apply(&self, target: Option<&str>, output: &mut String) -> Option<()> {
        let members = target.map_or(Some(Vec::new()), members_of)?;
        let edits = match self {
            Self::Replace(text) => {
                output.push_str(text);
                return Some(());
            }
            Self::Merge(edits) => edits,
        };
        let edit_of = |member: &Member<'_>| edits.get(&*unquote(member.quoted_name));
        // For each edit of an existing member, the position of that member's last occurrence.
        let edited: BTreeMap<usize, usize> = (members.iter().enumerate())
            .filter_map(|(position, member)| Some((edit_of(member)?.position, position)))
            .collect_tree();
        let mut added: Vec<_> = edits.values().filter(|edit| !edited.contains_key(&edit.position)).collect();
        added.sort_by_key(|edit| edit.position);

        output.push('{');
        for (position, member) in members.iter().enumerate() {
            match edit_of(member) {
                None => {
                    start_member(member.quoted_name, output);
                    output.push_str(member.value);
                }
                Some(edit) if edited[&edit.position] == position => {
                    edit.change.apply_to_member(member.quoted_name, Some(member.value), output)?;
                }
                Some(_) => {}
            }
        }
        for edit in added {
            edit.change.apply_to_member(edit.quoted_name, None, output)?;
        }
        output.push('}');
        Some(())
    }

    fn apply_to_member(&self, name: &str, value: Option<&str>, output: &mut String) -> Option<()> {
        if matches!(self, Self::Replace("null")) {
            return Some(());
        }
        start_member(name, output);
        self.apply(value, output)
    }
}

/// Validates `text` and returns its members. The list is empty if `text` is not an object.
fn members_of(text: &str) -> Option<Vec<Member<'_>>> {
    let mut members = Vec::new();
    visit_members(text, |member| members.push(member)).map(|()| members)
}

fn start_member(quoted_name: &str, output: &mut String) {
    // No JSON value ends with an opening brace, so a brace at the end means that this is the first member.
    if !output.ends_with('{') {
        output.push(',');
    }
    output.push_str(quoted_name);
    output.push(':');
}
