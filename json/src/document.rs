//! Reads fields of a JSON value as slices of its text, without building a tree.
//!
//! What is skipped is still validated, without recursion, so a value may have any depth.

use std::borrow::Cow;

use crate::scanner::{Member, RawJson, unquote, visit_elements, visit_members};
use crate::{Error, Path};

/// The longest value whose members a [`Document`] caches. Their list can be several times as large as the value.
const CACHED_BYTES_MAX: usize = 64 << 10;

/// The initial capacity of that list.
const MEMBERS_CAPACITY: usize = 16;

/// A value in which several indexes can find their fields with one scan. Only nodes use it.
pub struct Document<'a> {
    /// `None` if the value is known not to be JSON.
    text: Option<&'a str>,
    /// All top-level members, if they are cached.
    members: Option<Vec<Member<'a>>>,
}

impl<'a> Document<'a> {
    /// Wraps a value, which need not be JSON.
    pub fn new(value: &'a [u8]) -> Self {
        Self { text: str::from_utf8(value).ok(), members: None }
    }

    /// Scans the value once for all later searches, unless it is large. No result depends on this.
    pub fn cache_members(&mut self) {
        if let Some(text) = self.text
            && self.members.is_none()
            && text.len() <= CACHED_BYTES_MAX
        {
            let mut members = Vec::with_capacity(MEMBERS_CAPACITY);
            match visit_members(text, |member| members.push(member)) {
                Some(()) => self.members = Some(members),
                None => self.text = None,
            }
        }
    }

    /// Like [`find_fields`].
    pub(crate) fn find_fields(&self, paths: &[Path], found: &mut [Option<&'a str>]) -> Option<()> {
        assert_eq!(paths.len(), found.len());
        match &self.members {
            Some(members) => find_at_depth(members.as_slice(), 0, paths, found),
            None => find_at_depth(self.text?, 0, paths, found),
        }
    }
}

/// Returns whether `value` is one JSON text in UTF-8.
pub fn is_json(value: &[u8]) -> bool {
    str::from_utf8(value).is_ok_and(|text| visit_members(text, |_| ()).is_some())
}

/// Like [`is_json`], with an error that says where `value` is malformed.
pub fn validate_json(value: &[u8]) -> Result<(), Error> {
    RawJson::parse(value).map(drop).map_err(|error| Error::new(format!("the value must be JSON: {error}")))
}

pub(crate) fn is_object(text: &str) -> bool {
    text.trim_ascii_start().starts_with('{')
}

/// Sets `found[i]` to the text of the field `paths[i]`, or to `None` if it is missing. Returns `None` if `value` is not
/// JSON. `paths` must be sorted, distinct and without elements. Each object on the paths is parsed once.
pub(crate) fn find_fields<'a>(value: &'a [u8], paths: &[Path], found: &mut [Option<&'a str>]) -> Option<()> {
    assert_eq!(paths.len(), found.len());
    let text = str::from_utf8(value).ok()?;
    // The whole value sorts first.
    let whole = usize::from(paths.first().is_some_and(Path::is_whole_value));
    found[..whole].fill(Some(text.trim_ascii()));
    find_at_depth(text, 0, &paths[whole..], &mut found[whole..])
}

/// Calls `visit` with the text of each field that `path` names, until it returns true. Returns whether it did. `stem`
/// is the valid JSON text of the path's stem.
pub(crate) fn visit_matches<'a>(stem: &'a str, path: &Path, visit: &mut dyn FnMut(&'a str) -> bool) -> bool {
    visit_from(stem, path.names(), path.stem_names().len(), path.elements(), visit)
}

/// Continues [`visit_matches`] at `text`, to which the first `depth` names lead. `elements` has the remaining `[]`.
pub(crate) fn visit_from<'a>(
    text: &'a str,
    names: &[String],
    depth: usize,
    elements: &[usize],
    visit: &mut dyn FnMut(&'a str) -> bool,
) -> bool {
    if elements.first() == Some(&depth) {
        return visit_elements(text, &mut |element| visit_from(element, names, depth, &elements[1..], visit));
    }
    let Some(name) = names.get(depth) else { return visit(text) };
    let mut found = None;
    let mut keep_last = |member: Member<'a>| {
        if *unquote(member.quoted_name) == *name.as_bytes() {
            found = Some(member.value);
        }
    };
    visit_members(text, &mut keep_last)
        .and(found)
        .is_some_and(|member| visit_from(member, names, depth + 1, elements, visit))
}

/// An object, as its text or as the list of its members.
trait Object<'a> {
    /// Like [`visit_members`].
    fn visit(self, visit: impl FnMut(Member<'a>)) -> Option<()>;
}

impl<'a> Object<'a> for &'a str {
    #[inline]
    fn visit(self, visit: impl FnMut(Member<'a>)) -> Option<()> {
        visit_members(self, visit)
    }
}

impl<'a> Object<'a> for &[Member<'a>] {
    #[inline]
    fn visit(self, visit: impl FnMut(Member<'a>)) -> Option<()> {
        self.iter().copied().for_each(visit);
        Some(())
    }
}

/// Finds `paths` inside `object`. All of them share their first `depth` names, which lead to `object`, and each has at
/// least one more name.
fn find_at_depth<'a>(
    object: impl Object<'a>,
    depth: usize,
    paths: &[Path],
    found: &mut [Option<&'a str>],
) -> Option<()> {
    // Paths with the same next name form a group. The member's text is stored in the group's first slot of `found`.
    found.fill(None);
    let wanted = paths.iter().fold(0, |bits, path| bits | name_bit(path.names()[depth].as_bytes()));
    object.visit(|Member { quoted_name, is_escaped, value }| {
        let written = &quoted_name.as_bytes()[1..quoted_name.len() - 1];
        if !is_escaped && wanted & name_bit(written) == 0 {
            return;
        }
        let name = if is_escaped { unquote(quoted_name) } else { Cow::Borrowed(written) };
        // Names are short and differ early, so comparing bytes here is faster than a call to `memcmp`.
        let first = paths.partition_point(|path| path.names()[depth].as_bytes().iter().lt(name.iter()));
        if paths.get(first).is_some_and(|path| path.names()[depth].as_bytes() == &*name) {
            found[first] = Some(value);
        }
    })?;
    if paths.iter().all(|path| path.names().len() == depth + 1) {
        return Some(());
    }

    let mut first = 0;
    for group in paths.chunk_by(|a, b| a.names()[depth] == b.names()[depth]) {
        // A path that ends at this member sorts first in its group, so the first slot already holds its result.
        let deeper = first + usize::from(group[0].names().len() == depth + 1)..first + group.len();
        if let Some(member) = found[first]
            && !deeper.is_empty()
        {
            find_at_depth(member, depth + 1, &paths[deeper.clone()], &mut found[deeper])?;
        }
        first += group.len();
    }
    Some(())
}

/// A name's bit in a Bloom filter of one word, which rules out most members without a search.
fn name_bit(name: &[u8]) -> u64 {
    1 << ((7 * name.len() + usize::from(name.first().copied().unwrap_or(0))) % 64)
}
