//! The fields of an index in a `MetaIndex`, which clients, front ends, backups and the cluster metadata all use.
//!
//! Programs that predate compound indexes know only `MetaIndex.field`, and ignore the rest. It is therefore set only if
//! it describes the index completely. They reject an index without it.
//!
//! An index per hash tag is stored with the tag as its last field, which is also the only form that
//! release 0ab8f97 knows. A node converts the option `per_tag` of a request to that form.

use krita_proto::v1;

use crate::{Error, Path};

/// Stands for the key's hash tag in a declaration. It is no valid path, so earlier releases reject the index.
pub const TAG_FIELD: &str = "{tag}";

/// Stands for the tag in a listing, which earlier clients must be able to parse. No real field is listed in this form.
const LISTED_TAG_FIELD: &str = "\"{tag}\"";

/// Which keys must differ in the fields of an index. The numbers are a disk format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Uniqueness {
    /// The index is not unique.
    None = 0,
    /// Any two keys of the index.
    Global = 1,
    /// Any two keys with the same hash tag.
    PerTag = 2,
}

/// The options `unique` and `per_tag` of an index.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct IndexKind {
    /// No two keys may have the same values in the fields.
    pub is_unique: bool,
    /// The index serves queries, and compares keys, only inside each hash tag.
    pub is_per_tag: bool,
}

impl IndexKind {
    /// The kind that an index declares.
    pub fn of(index: &v1::MetaIndex) -> Self {
        let is_per_tag = matches!(&index.fields[..], [_, .., last] if last == TAG_FIELD);
        Self { is_unique: index.unique, is_per_tag }
    }

    /// Returns the kind of a listed index, and its fields without the tag.
    pub fn of_listed(index: &v1::IndexInfo) -> (Self, &[v1::JsonPath]) {
        let is_per_tag = index.fields.last().is_some_and(|last| last.text == LISTED_TAG_FIELD);
        (
            Self { is_unique: index.unique, is_per_tag },
            &index.fields[..index.fields.len() - usize::from(is_per_tag)],
        )
    }

    /// Like [`declare_index`], for this kind.
    pub fn declare(self, fields: &[Path]) -> v1::MetaIndex {
        let mut index = declare_index(fields, self.is_unique || self.is_per_tag);
        index.fields.extend(self.is_per_tag.then(|| TAG_FIELD.to_owned()));
        v1::MetaIndex { unique: self.is_unique, ..index }
    }

    /// Returns `IndexInfo.fields`.
    pub fn list(self, fields: &[Path]) -> Vec<v1::JsonPath> {
        let tag = || v1::JsonPath { names: Vec::new(), text: LISTED_TAG_FIELD.to_owned() };
        fields.iter().map(Path::to_wire).chain(self.is_per_tag.then(tag)).collect()
    }

    /// Which keys must differ.
    pub fn uniqueness(self) -> Uniqueness {
        match (self.is_unique, self.is_per_tag) {
            (false, _) => Uniqueness::None,
            (true, false) => Uniqueness::Global,
            (true, true) => Uniqueness::PerTag,
        }
    }
}

impl Uniqueness {
    /// See [`IndexKind::declare`].
    pub fn declare(self, fields: &[Path]) -> v1::MetaIndex {
        IndexKind { is_unique: self != Self::None, is_per_tag: self == Self::PerTag }.declare(fields)
    }
}

/// Returns an index on these fields. The caller adds its name and prefix.
pub fn declare_index(fields: &[Path], unique: bool) -> v1::MetaIndex {
    match fields {
        [field] if !unique && !field.has_elements() => {
            v1::MetaIndex { field: field.names().to_vec(), ..Default::default() }
        }
        _ => v1::MetaIndex {
            fields: fields.iter().map(Path::to_string).collect(),
            unique,
            ..Default::default()
        },
    }
}

/// Returns the fields of an index. There is at least one.
pub fn declared_fields(index: &v1::MetaIndex) -> Result<Vec<Path>, Error> {
    let fields = &index.fields[..index.fields.len() - usize::from(IndexKind::of(index).is_per_tag)];
    match (index.field.is_empty(), fields.is_empty()) {
        (true, true) => Err(Error::new("an index must have at least one field")),
        (true, false) if fields.len() > crate::INDEX_FIELDS_MAX => {
            Err(Error::new(format!("an index must have at most {} fields", crate::INDEX_FIELDS_MAX)))
        }
        (true, false) => fields.iter().map(|text| Path::parse(text)).collect(),
        (false, true) if !index.unique => Ok(vec![Path::new(&index.field)?]),
        (false, _) => Err(Error::new("`field` must not be combined with `fields` or `unique`")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tag_is_never_mistaken_for_a_field_of_that_name() {
        let fields = [Path::parse("a").unwrap(), Path::new([TAG_FIELD]).unwrap()];
        for (is_unique, is_per_tag) in [(false, false), (false, true), (true, false), (true, true)] {
            let kind = IndexKind { is_unique, is_per_tag };
            let index = kind.declare(&fields);
            assert_eq!((IndexKind::of(&index), &declared_fields(&index).unwrap()[..]), (kind, &fields[..]));
            assert_eq!(declared_fields(&kind.declare(&fields[..1])).unwrap(), fields[..1]);
            let info =
                v1::IndexInfo { fields: kind.list(&fields), unique: index.unique, ..Default::default() };
            assert_eq!(IndexKind::of_listed(&info), (kind, &info.fields[..2]));
            assert!(
                info.fields.iter().all(|field| Path::from_wire(field).is_ok()),
                "earlier clients parse them"
            );
        }
        assert!(Path::parse(TAG_FIELD).is_err(), "earlier nodes reject it");
    }

    #[test]
    fn only_an_index_that_released_programs_understand_has_the_released_field() {
        for (text, unique, is_released) in [
            ("a.\"b.c\"", false, true),
            ("a", true, false),
            ("a, \"b c\"", false, false),
            ("a[].b", false, false),
        ] {
            let fields = Path::parse_list(text).unwrap();
            let index = declare_index(&fields, unique);
            assert_eq!((!index.field.is_empty(), index.unique), (is_released, unique), "{text}");
            assert_eq!(declared_fields(&index).unwrap(), fields);
        }
    }

    #[test]
    fn declaration_that_a_released_node_would_misread_is_rejected() {
        let plain = declare_index(&[Path::parse("a").unwrap()], false);
        assert!(declared_fields(&v1::MetaIndex { unique: true, ..plain.clone() }).is_err());
        assert!(declared_fields(&v1::MetaIndex { fields: vec!["b".into()], ..plain }).is_err());
    }
}
