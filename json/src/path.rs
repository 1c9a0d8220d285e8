//! The path of a field in a JSON object, with its wire and text forms.

use std::fmt;
use std::str::FromStr;

use krita_proto::v1;

use crate::error::check_limit;
use crate::scanner::quote;
use crate::text::{Cursor, is_bare_name, is_keyword};
use crate::{Error, PATH_BYTES_MAX, PATH_DEPTH_MAX};

/// Names a field: one member name for each level of nesting. After a name, `[]` stands for any element of an
/// array. Only filters, indexes and aggregates accept such a path.
///
/// The text form joins the names with dots, and quotes those that are not plain words: `a.b."c.d"`, `lines[].sku`.
/// A single dot names the whole value, such as a counter. Only aggregates accept that.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Path {
    /// The member names, outermost first. The list is empty only for the whole value.
    names: Vec<String>,
    /// For each `[]`, the number of names before it. The list is sorted, and never empty: comparing two empty lists
    /// calls `memcmp` with dangling pointers, which is very slow with AVX-512.
    elements: Option<Vec<usize>>,
}

/// The text form of the whole value.
const WHOLE_VALUE: &str = ".";

impl Path {
    /// Builds a path from literal member names. Fails if `names` is empty, or if the path exceeds a limit.
    pub fn new(names: impl IntoIterator<Item: Into<String>>) -> Result<Self, Error> {
        let names = names.into_iter().take(PATH_DEPTH_MAX + 1).map(Into::into).collect();
        let path = Self { names, elements: None };
        path.validate()?;
        Ok(path)
    }

    /// Parses the text form.
    pub fn parse(text: &str) -> Result<Self, Error> {
        if text == WHOLE_VALUE {
            return Ok(Self { names: Vec::new(), elements: None });
        }
        let mut cursor = Cursor::new(text);
        let path = cursor.path()?;
        if !cursor.is_at_end() {
            return Err(cursor.expected("a dot or the end of the field; put other names in double quotes"));
        }
        Ok(path)
    }

    /// Parses one or more paths, separated by commas.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, Error> {
        if text == WHOLE_VALUE {
            return Ok(vec![Self::parse(text)?]);
        }
        let mut cursor = Cursor::new(text);
        let mut paths = vec![cursor.path()?];
        while cursor.take(",") {
            paths.push(cursor.path()?);
        }
        if !cursor.is_at_end() {
            return Err(cursor.expected("a comma or the end of the list"));
        }
        Ok(paths)
    }

    /// Validates the wire form.
    pub fn from_wire(path: &v1::JsonPath) -> Result<Self, Error> {
        match (path.names.is_empty(), path.text.is_empty()) {
            (_, true) => Self::new(&path.names),
            (true, false) => Self::parse(&path.text),
            (false, false) => Err(Error::new("a field path must set either names or text")),
        }
    }

    /// Returns the wire form.
    pub fn to_wire(&self) -> v1::JsonPath {
        if self.has_elements() || self.is_whole_value() {
            // A node that does not know `text` must find no names, or it would read another field.
            return v1::JsonPath { names: Vec::new(), text: self.to_string() };
        }
        v1::JsonPath { names: self.names.clone(), text: String::new() }
    }

    /// The member names, outermost first. Only the whole value has none. They identify the path only if it has no
    /// elements.
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// Whether the path contains `[]`, and can therefore name several fields of one value.
    pub fn has_elements(&self) -> bool {
        self.elements.is_some()
    }

    /// Whether the path is a single dot.
    pub fn is_whole_value(&self) -> bool {
        self.names.is_empty()
    }

    /// Fails if the path has elements, or is the whole value. `action` completes "cannot ... FIELD", as `order by`
    /// does.
    pub fn reject_elements(&self, action: &str) -> Result<(), Error> {
        if self.has_elements() {
            return Err(Error::new(format!(
                "cannot {action} {self}: only filters, indexes and aggregates accept `[]`"
            )));
        }
        self.validate()
    }

    /// The part of the path before its first `[]`.
    pub(crate) fn stem(&self) -> Self {
        Self { names: self.stem_names().to_vec(), elements: None }
    }

    /// Returns the stems of `paths`, sorted and distinct.
    pub(crate) fn stems<'a>(paths: impl IntoIterator<Item = &'a Self>) -> Vec<Self> {
        let mut stems: Vec<_> = paths.into_iter().map(Self::stem).collect();
        stems.sort();
        stems.dedup();
        stems
    }

    /// The position of this path's stem in `stems`, which is sorted and contains it.
    pub(crate) fn stem_position(&self, stems: &[Self]) -> usize {
        stems.partition_point(|stem| stem.names() < self.stem_names())
    }

    pub(crate) fn stem_names(&self) -> &[String] {
        &self.names[..self.elements().first().copied().unwrap_or(self.names.len())]
    }

    /// For each `[]`, the number of names before it.
    pub(crate) fn elements(&self) -> &[usize] {
        self.elements.as_deref().unwrap_or_default()
    }

    /// Starts a path for the filter builder, which checks the limits later.
    pub(crate) fn unchecked(name: String) -> Self {
        Self { names: vec![name], elements: None }
    }

    pub(crate) fn push_unchecked(&mut self, name: String) {
        self.names.push(name);
    }

    pub(crate) fn push_elements_unchecked(&mut self) {
        self.elements.get_or_insert_default().push(self.names.len());
    }

    pub(crate) fn bytes(&self) -> usize {
        self.names.iter().map(String::len).sum()
    }

    pub(crate) fn validate(&self) -> Result<(), Error> {
        if self.names.is_empty() {
            return Err(Error::new(
                "a field path must have at least one name: only aggregates accept a single dot",
            ));
        }
        check_limit("a field path", self.names.len() + self.elements().len(), PATH_DEPTH_MAX, "names")?;
        check_limit("a field path", self.bytes(), PATH_BYTES_MAX, "bytes")
    }
}

impl FromStr for Path {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        Self::parse(text)
    }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_whole_value() {
            return f.write_str(WHOLE_VALUE);
        }
        for (depth, name) in self.names.iter().enumerate() {
            if depth > 0 {
                f.write_str(".")?;
            }
            if is_bare_name(name) && !(depth == 0 && self.stem_names().len() == 1 && is_keyword(name)) {
                f.write_str(name)?;
            } else {
                f.write_str(&quote(name))?;
            }
            self.elements()
                .iter()
                .filter(|names| **names == depth + 1)
                .try_for_each(|_| f.write_str("[]"))?;
        }
        Ok(())
    }
}
