//! Projections, which reduce a JSON value to selected fields.

use krita_proto::v1;

use crate::document::find_fields;
use crate::error::check_limit;
use crate::scanner::quote;
use crate::{Error, Path, SELECT_FIELDS_MAX};

/// A selection of fields.
#[derive(Clone, Debug)]
pub struct Projection {
    /// The selected paths, sorted and without duplicates.
    paths: Vec<Path>,
    members: Vec<Selected>,
}

impl Projection {
    /// Creates a projection of `paths`. A path inside another selected field has no effect. Fails if there are too many
    /// paths, or if one has elements.
    pub fn new(paths: Vec<Path>) -> Result<Self, Error> {
        check_limit("a projection", paths.len(), SELECT_FIELDS_MAX, "fields")?;
        paths.iter().try_for_each(|path| path.reject_elements("select"))?;
        let mut sorted = paths.clone();
        sorted.sort();
        sorted.dedup();
        let mut members = Vec::new();
        for path in &paths {
            select(&mut members, path.names(), sorted.partition_point(|other| other < path));
        }
        Ok(Self { paths: sorted, members })
    }

    /// Validates the wire form.
    pub fn from_wire(paths: &[v1::JsonPath]) -> Result<Self, Error> {
        Self::new(paths.iter().take(SELECT_FIELDS_MAX + 1).map(Path::from_wire).collect::<Result<_, _>>()?)
    }

    /// Returns an object with the selected fields that exist in `value`, or `None` if `value` is not JSON. The fields
    /// are nested as in `value`, appear in the order of selection, and keep their exact text.
    pub fn apply(&self, value: &[u8]) -> Option<Vec<u8>> {
        let mut found = vec![None; self.paths.len()];
        find_fields(value, &self.paths, &mut found)?;
        let mut output = String::new();
        write_object(&self.members, &found, &mut output);
        Some(output.into_bytes())
    }
}

/// A member of the output.
#[derive(Clone, Debug)]
struct Selected {
    quoted_name: String,
    content: Content,
}

#[derive(Clone, Debug)]
enum Content {
    /// A complete field, by its position in `Projection::paths`.
    Field(usize),
    Object(Vec<Selected>),
}

impl Content {
    fn is_present(&self, found: &[Option<&str>]) -> bool {
        match self {
            Self::Field(slot) => found[*slot].is_some(),
            Self::Object(members) => members.iter().any(|member| member.content.is_present(found)),
        }
    }
}

fn select(members: &mut Vec<Selected>, names: &[String], slot: usize) {
    let quoted_name = quote(&names[0]);
    let position = members.iter().position(|member| member.quoted_name == quoted_name).unwrap_or_else(|| {
        members.push(Selected { quoted_name, content: Content::Object(Vec::new()) });
        members.len() - 1
    });
    match (&mut members[position].content, &names[1..]) {
        (content, []) => *content = Content::Field(slot),
        (Content::Object(members), rest) => select(members, rest, slot),
        (Content::Field(_), _) => {}
    }
}

fn write_object(members: &[Selected], found: &[Option<&str>], output: &mut String) {
    output.push('{');
    for (position, member) in members.iter().filter(|member| member.content.is_present(found)).enumerate() {
        if position > 0 {
            output.push(',');
        }
        output.push_str(&member.quoted_name);
        output.push(':');
        match &member.content {
            Content::Field(slot) => output.extend(found[*slot]),
            Content::Object(members) => write_object(members, found, output),
        }
    }
    output.push('}');
}
