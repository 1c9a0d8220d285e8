//! The path of a field in a JSON object, with its wire and text forms.

use std::fmt;
use std::str::FromStr;

use krita_proto::v1;

use crate::document::quote;
use crate::error::check_limit;
use crate::text::{Cursor, is_bare_name, is_keyword};
use crate::{Error, PATH_BYTES_MAX, PATH_DEPTH_MAX};

/// Names a field: one member name for each level of nesting. A path does not enter arrays.
///
/// The text form joins the names with dots, and quotes those that are not plain words: `a.b."c.d"`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Path {
    /// The member names, outermost first. The list is never empty.
    names: Vec<String>,
}

impl Path {
    /// Builds a path from literal member names. Fails if `names` is empty, or if the path exceeds a limit.
    pub fn new(names: impl IntoIterator<Item: Into<String>>) -> Result<Self, Error> {
        let path = Self { names: names.into_iter().take(PATH_DEPTH_MAX + 1).map(Into::into).collect() };
        path.validate()?;
        Ok(path)
    }

    /// Parses the text form.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let mut cursor = Cursor::new(text);
        let path = cursor.path()?;
        if !cursor.is_at_end() {
            return Err(cursor.expected("a dot or the end of the field; put other names in double quotes"));
        }
        Ok(path)
    }

    /// Parses one or more paths, separated by commas.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, Error> {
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
        Self::new(&path.names)
    }

    /// Returns the wire form.
    pub fn to_wire(&self) -> v1::JsonPath {
        v1::JsonPath { names: self.names.clone() }
    }

    /// The member names, outermost first. There is at least one.
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// Starts a path for the filter builder, which checks the limits later.
    pub(crate) fn unchecked(name: String) -> Self {
        Self { names: vec![name] }
    }

    pub(crate) fn push_unchecked(&mut self, name: String) {
        self.names.push(name);
    }

    pub(crate) fn bytes(&self) -> usize {
        self.names.iter().map(String::len).sum()
    }

    pub(crate) fn validate(&self) -> Result<(), Error> {
        if self.names.is_empty() {
            return Err(Error::new("a field path must have at least one name"));
        }
        check_limit("a field path", self.names.len(), PATH_DEPTH_MAX, "names")?;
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
        for (depth, name) in self.names.iter().enumerate() {
            if depth > 0 {
                f.write_str(".")?;
            }
            if is_bare_name(name) && !(self.names.len() == 1 && is_keyword(name)) {
                f.write_str(name)?;
            } else {
                f.write_str(&quote(name))?;
            }
        }
        Ok(())
    }
}
