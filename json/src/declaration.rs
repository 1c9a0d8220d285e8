//! The fields of an index in a `MetaIndex`, which clients, front ends, backups and the cluster metadata all use.
//!
//! Programs that predate compound indexes know only `MetaIndex.field`, and ignore the rest. It is therefore set only if
//! it describes the index completely. They reject an index without it.

use krita_proto::v1;

use crate::{Error, Path};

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
    match (index.field.is_empty(), index.fields.is_empty()) {
        (true, true) => Err(Error::new("an index must have at least one field")),
        (true, false) if index.fields.len() > crate::INDEX_FIELDS_MAX => {
            Err(Error::new(format!("an index must have at most {} fields", crate::INDEX_FIELDS_MAX)))
        }
        (true, false) => index.fields.iter().map(|text| Path::parse(text)).collect(),
        (false, true) if !index.unique => Ok(vec![Path::new(&index.field)?]),
        (false, _) => Err(Error::new("`field` must not be combined with `fields` or `unique`")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
