//! Derives the index that suits a query best: the fields that its filter fixes, and then the field of its order or of a
//! range. Plain data.

use krita_json::{INDEX_FIELDS_MAX, IndexFields, Path, TermKind};
use krita_node_machine::command::step::KeyRange;
use krita_node_machine::indexes::PREFIX_BYTES_MAX;
use krita_proto::keys::prefix_end;

use crate::range::query::Query;

/// The longest name that is suggested.
const NAME_BYTES_MAX: usize = 64;

/// An index that would serve a query.
#[derive(Debug)]
pub struct UsefulIndex {
    prefix: String,
    /// The fields that the filter fixes. Their order does not matter.
    fixed: Vec<Path>,
    last: Option<Path>,
}

/// Returns `None` if no index can serve the query.
pub fn useful_index(query: &Query) -> Option<UsefulIndex> {
    let (mut fixed, mut last) = (Vec::<Path>::new(), query.order_by.clone());
    for path in query.filter.iter().flat_map(|filter| filter.paths()) {
        let has_elements = fixed.iter().chain(&last).any(Path::has_elements);
        if Some(path) == query.order_by.as_ref() || (path.has_elements() && has_elements) {
            continue;
        }
        let fields = IndexFields::new(TermKind::Instant, vec![path.clone()]).ok()?;
        match fields.access(query.filter.as_ref(), None).map(|access| access.fixed) {
            Some(0) if last.is_none() => last = Some(path.clone()),
            Some(1) if fixed.len() + 1 < INDEX_FIELDS_MAX => fixed.push(path.clone()),
            _ => {}
        }
    }
    (!fixed.is_empty() || last.is_some()).then(|| UsefulIndex {
        prefix: prefix_of(&query.range),
        fixed,
        last,
    })
}

impl UsefulIndex {
    /// Whether an index with these fields does the same job.
    pub fn is_like(&self, fields: &IndexFields) -> bool {
        fields.paths().split_at_checked(self.fixed.len()).is_some_and(|(fixed, rest)| {
            self.fixed.iter().all(|path| fixed.contains(path)) && rest == self.last.as_slice()
        })
    }

    /// The same index over all keys that share the first bytes of its prefix.
    #[must_use]
    pub fn widened(mut self, prefix_bytes: usize) -> Self {
        if self.prefix.is_char_boundary(prefix_bytes) {
            self.prefix.truncate(prefix_bytes);
        }
        self
    }

    /// The shell command that creates the index.
    pub fn command(&self) -> String {
        let fields: Vec<String> = self.fixed.iter().chain(&self.last).map(Path::to_string).collect();
        let words = [&self.prefix[..], "by"].into_iter().chain(fields.iter().map(String::as_str));
        let words = words.flat_map(|text| text.split(|it: char| !it.is_ascii_alphanumeric()));
        let mut name = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("_");
        name.truncate(NAME_BYTES_MAX);
        let flag = if fields.len() == 1 { "--field" } else { "--fields" };
        format!(
            "kritactl index create {name} --prefix {} {flag} {}",
            quoted(if self.prefix.is_empty() { ":all:" } else { &self.prefix }),
            quoted(&fields.join(","))
        )
    }
}

/// The longest printable prefix of all keys in the range. It ends before a hash tag, since one index serves all tags.
fn prefix_of(range: &KeyRange) -> String {
    let start = range.start.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    let mut prefix = String::new();
    for character in start.chars().take_while(|it| *it != '{' && !it.is_control()) {
        prefix.push(character);
        if prefix.len() > PREFIX_BYTES_MAX
            || range.end.is_empty()
            || prefix_end(prefix.as_bytes()) < range.end
        {
            prefix.pop();
            break;
        }
    }
    prefix
}

/// Quotes a word for a POSIX shell, if it needs that.
fn quoted(word: &str) -> String {
    match !word.is_empty()
        && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-./:,".contains(&byte))
    {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

#[cfg(test)]
mod tests {
    use krita_json::Filter;
    use krita_proto::v1;

    use super::*;

    fn command(prefix: &'static str, filter: &str, order_by: Option<&str>) -> Option<String> {
        let query = v1::Query {
            prefix: prefix.into(),
            filter: Some(Filter::parse(filter).unwrap().to_wire()),
            order_by: order_by.map(|field| Path::parse(field).unwrap().to_wire()),
            ..Default::default()
        };
        let command = useful_index(&Query::from_wire(&query).unwrap())?.command();
        Some(command.strip_prefix("kritactl index create ").unwrap().to_owned())
    }

    #[test]
    fn suggested_index_has_the_equalities_first_and_then_the_order_or_a_range() {
        assert_eq!(
            command("order/", "amount > 1 and status = 2", Some("created")).unwrap(),
            "order_by_status_created --prefix order/ --fields status,created"
        );
        assert_eq!(
            command("o/{ann}/", "amount > 1 and tags[] = 2 and z[] = 3", None).unwrap(),
            "o_by_tags_amount --prefix o/ --fields 'tags[],amount'"
        );
        assert_eq!(command("", "a = 1", None).unwrap(), "by_a --prefix :all: --field a");
        assert_eq!(command("it's", "a = 1", None).unwrap(), r"it_s_by_a --prefix 'it'\''s' --field a");
        assert_eq!(command("order/", "a = 1 or b = 1", None), None);
    }
}
