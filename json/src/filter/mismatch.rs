//! Finds the conditions that fail because a field has another type than the constant, so that `explain` can say why a
//! filter matches nothing.

use std::fmt;

use super::{Comparison, FieldValue, Filter, Node, Predicate};
use crate::document::{visit_from, visit_matches};
use crate::{Path, Scalar};

/// A condition that cannot hold for a value, whatever its constant, because of the type of the field. The `Display`
/// form is a complete message for the user.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TypeMismatch {
    /// The field that has the wrong type.
    pub field: Path,
    /// The type that the condition needs.
    pub expected: FieldType,
    /// The type that the field has.
    pub found: FieldType,
}

/// The type of a field or a constant. `null` is not listed, because it is normal in a field of any type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FieldType {
    /// `true` or `false`.
    Boolean,
    /// A number.
    Number,
    /// A string.
    String,
    /// A string in RFC 3339 form.
    Time,
    /// An array.
    Array,
    /// An object.
    Object,
}

impl Filter {
    /// Returns the conditions that fail for `value` because of a field's type, sorted and distinct. Returns none if
    /// the value matches. Nulls and negated conditions are never reported, and a missing field only if its path
    /// leads into an array.
    pub fn type_mismatches(&self, value: &[u8]) -> Vec<TypeMismatch> {
        let mut mismatches = Vec::new();
        if let Some(fields) = self.fields(value).filter(|fields| !self.root.holds(&self.stems, fields)) {
            let mut missing = None;
            collect(&self.root, &self.stems, &fields, &mut mismatches, &mut missing);
            // This parses the value again, so it is done for one field only.
            mismatches.extend(missing.and_then(|path| array_on_path(path, value)));
        }
        mismatches.sort();
        mismatches.dedup();
        mismatches
    }
}

impl FieldType {
    /// The type's name in lower case, such as `number`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Boolean => "boolean",
            Self::Number => "number",
            Self::String => "string",
            Self::Time => "time",
            Self::Array => "array",
            Self::Object => "object",
        }
    }

    fn of_field(text: &str) -> Option<Self> {
        match text.as_bytes().first()? {
            b'n' => None,
            b't' | b'f' => Some(Self::Boolean),
            b'"' => Some(Self::String),
            b'[' => Some(Self::Array),
            b'{' => Some(Self::Object),
            _ => Some(Self::Number),
        }
    }
}

impl fmt::Display for TypeMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { field, expected, found } = self;
        write!(f, "the filter needs {}s in {field}, but found {}s", expected.name(), found.name())?;
        match (expected, found) {
            (_, FieldType::Array) => write!(f, "; to test their elements, write {field}[]"),
            (FieldType::Time, FieldType::String) => {
                f.write_str(" that are not RFC 3339 times with an offset")
            }
            (FieldType::Number | FieldType::Boolean, FieldType::String) => {
                f.write_str("; if they come from a CSV file, import it with --infer-types or --type")
            }
            _ => Ok(()),
        }
    }
}

/// Adds the mismatches in `node`, and sets `missing` to its first nested field that the value lacks.
fn collect<'a>(
    node: &'a Node,
    stems: &[Path],
    fields: &[Option<FieldValue<'_>>],
    mismatches: &mut Vec<TypeMismatch>,
    missing: &mut Option<&'a Path>,
) {
    match node {
        Node::Condition(path, predicate) => {
            let stem = fields[path.stem_position(stems)].as_ref();
            if stem.is_none() && missing.is_none() && path.stem_names().len() > 1 {
                *missing = Some(path);
            }
            mismatches.extend(stem.and_then(|stem| of_condition(path, predicate, stem.text)));
        }
        Node::List(_, nodes) => {
            nodes.iter().for_each(|node| collect(node, stems, fields, mismatches, missing));
        }
        Node::Not(_) => {}
    }
}

/// Reports the array at which `path` needs an object, as `lines.sku` does if `lines[].sku` was meant. `value` is JSON.
fn array_on_path(path: &Path, value: &[u8]) -> Option<TypeMismatch> {
    let (_, parents) = path.stem_names().split_last()?;
    let mut text = str::from_utf8(value).ok()?;
    for depth in 0..parents.len() {
        let mut member = None;
        visit_from(text, &parents[..=depth], depth, &[], &mut |found| {
            member = Some(found);
            true
        });
        text = member?;
        if text.starts_with('[') {
            let field = Path::new(&parents[..=depth]).ok()?;
            return Some(TypeMismatch { field, expected: FieldType::Object, found: FieldType::Array });
        }
    }
    None
}

fn of_condition(path: &Path, predicate: &Predicate, stem: &str) -> Option<TypeMismatch> {
    let stem_type = FieldType::of_field(stem)?;
    if path.has_elements() && stem_type != FieldType::Array {
        return Some(TypeMismatch { field: path.stem(), expected: FieldType::Array, found: stem_type });
    }
    let accepted: Vec<FieldType> = match predicate {
        Predicate::Compare(Comparison::NotEqual, _) | Predicate::Exists => return None,
        Predicate::Compare(_, constant) => Vec::from_iter(constant.field_type()),
        Predicate::OneOf(constants) => constants.iter().filter_map(Scalar::field_type).collect(),
        Predicate::StartsWith(_) => vec![FieldType::String],
    };
    let expected = *accepted.first()?;
    let mut found = None;
    let some_type_fits = visit_matches(stem, path, &mut |text| {
        let Some(actual) = FieldType::of_field(text) else { return false };
        found.get_or_insert(actual);
        accepted.contains(&actual)
            || accepted.contains(&FieldType::Time) && FieldValue::new(text).time().is_some()
    });
    let found = found.filter(|_| !some_type_fits)?;
    Some(TypeMismatch { field: path.clone(), expected, found })
}
