//! The declarations of secondary indexes. Part of shard 0's state.
//!
//! This module only stores them. The leader of each data shard reads them, and builds or drops its part of each index.

use bytes::Bytes;
use krita_json::Path;
use krita_node_base::failure::Failure;
use krita_node_machine::indexes::{Definition, INDEXES_MAX, IndexId, PREFIX_BYTES_MAX};
use krita_proto::error::ErrorCode;
use krita_proto::v1;

use crate::command::Command;
use crate::refusal::{Effect, Outcome, Refusal};
use crate::types::NAME_BYTES_MAX;

/// The maximum number of indexes that cover one key. A put parses its value once for each index.
pub const INDEXES_PER_KEY_MAX: usize = 8;

const NAME_TAKEN: &str = "cannot create the index: an index with another definition has this name; drop it, or \
                          choose another name";
const NO_SUCH_INDEX: &str = "there is no index with this name and prefix";

/// One index of the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NamedIndex {
    /// The index's name, which is unique in the cluster.
    pub name: String,
    /// What it indexes.
    pub definition: Definition,
}

impl NamedIndex {
    /// Decodes an index. Fails if the field is not a valid path. The other limits are checked when the index is
    /// created.
    pub fn from_wire(wire: v1::MetaIndex) -> Result<Self, Failure> {
        let field = Path::new(wire.field)
            .map_err(|error| Failure::invalid(format!("cannot index this field: {error}")))?;
        // Copy the prefix, so that the state pins no frame in memory.
        let prefix = Bytes::copy_from_slice(&wire.prefix);
        Ok(Self { name: wire.name, definition: Definition { id: IndexId(wire.id), prefix, field } })
    }

    /// The wire form.
    pub fn to_wire(&self) -> v1::MetaIndex {
        let Definition { id, prefix, field } = &self.definition;
        v1::MetaIndex {
            id: id.0,
            name: self.name.clone(),
            prefix: prefix.clone(),
            field: field.names().to_vec(),
        }
    }

    fn with_id(&self, id: IndexId) -> Self {
        Self { name: self.name.clone(), definition: Definition { id, ..self.definition.clone() } }
    }

    fn check(&self) -> Result<(), Refusal> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
        if !(1..=NAME_BYTES_MAX).contains(&self.name.len())
            || !self.name.bytes().all(is_allowed)
            || self.name.starts_with(['-', '.'])
        {
            return Err(Refusal::Invalid(
                "the name of an index must be 1 to 128 ASCII letters, digits, '_', '-' or '.', and must not start with \
                 '-' or '.'",
            ));
        }
        match self.definition.prefix.len() <= PREFIX_BYTES_MAX {
            true => Ok(()),
            false => Err(Refusal::Invalid("the prefix of an index must be at most 1,024 bytes")),
        }
    }
}

/// All indexes: at most [`INDEXES_MAX`], sorted by id, each name once.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct IndexCatalog {
    indexes: Vec<NamedIndex>,
    last_id: IndexId,
}

impl IndexCatalog {
    /// The indexes, sorted by id.
    pub fn all(&self) -> &[NamedIndex] {
        &self.indexes
    }

    /// The index with this name.
    pub fn named(&self, name: &str) -> Option<&NamedIndex> {
        self.indexes.iter().find(|index| index.name == name)
    }

    /// The index with this id.
    pub fn get(&self, id: IndexId) -> Option<&NamedIndex> {
        self.indexes.iter().find(|index| index.definition.id == id)
    }

    /// The highest id that an index has ever had.
    pub fn last_id(&self) -> IndexId {
        self.last_id
    }

    /// Whether the index is known to have been dropped. False for an id that is newer than this catalog, which may be
    /// stale.
    pub fn has_dropped(&self, id: IndexId) -> bool {
        id <= self.last_id && self.get(id).is_none()
    }

    /// Decodes the catalog from a snapshot; `None` if it breaks an invariant.
    pub fn from_wire(indexes: Vec<v1::MetaIndex>, last_id: u64) -> Option<Self> {
        let mut catalog = Self::default();
        for index in indexes {
            let index = NamedIndex::from_wire(index).ok()?;
            let is_next = index.definition.id > catalog.last_id;
            (is_next && catalog.create(&index) == Ok(Effect::Changed)).then_some(())?;
        }
        let last_id = IndexId(last_id);
        (catalog.last_id..=IndexId::MAX).contains(&last_id).then_some(Self { last_id, ..catalog })
    }

    /// Creates an index with the id in its definition, or with the next unused id if that is higher.
    pub fn create(&mut self, index: &NamedIndex) -> Outcome {
        index.check()?;
        match self.named(&index.name) {
            Some(current) if *current == index.with_id(current.definition.id) => {
                return Ok(Effect::Unchanged);
            }
            Some(_) => return Err(Refusal::Invalid(NAME_TAKEN)),
            None => {}
        }
        let id = index.definition.id.max(self.last_id.next());
        if self.indexes.len() >= INDEXES_MAX || id > IndexId::MAX {
            return Err(Refusal::Full("64 indexes"));
        }
        // It suffices to check each index's prefix: a key is covered by the same indexes as the longest prefix that
        // covers it.
        let all = || self.indexes.iter().chain([index]).map(|index| &index.definition);
        if all().any(|inner| all().filter(|outer| outer.covers(&inner.prefix)).count() > INDEXES_PER_KEY_MAX)
        {
            return Err(Refusal::Invalid(
                "a key must be covered by at most 8 indexes: drop an index whose prefix overlaps this one",
            ));
        }
        self.indexes.push(index.with_id(id));
        self.last_id = id;
        Ok(Effect::Changed)
    }

    /// Drops an index. Its id is never reused.
    pub fn drop_index(&mut self, id: IndexId) -> Outcome {
        self.get(id).ok_or(Refusal::Invalid(NO_SUCH_INDEX))?;
        self.indexes.retain(|index| index.definition.id != id);
        Ok(Effect::Changed)
    }
}

/// An admin's request to change an index.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum IndexChange {
    /// Creates an index.
    Create(NamedIndex),
    /// Drops an index.
    Drop {
        /// The index's name.
        name: String,
        /// The prefix that the request was authorized for. It must equal the index's prefix.
        prefix: Bytes,
    },
}

impl IndexChange {
    /// Decodes a request to create an index.
    pub fn create(wire: v1::MetaIndex) -> Result<Self, Failure> {
        NamedIndex::from_wire(wire).map(Self::Create)
    }

    pub(crate) fn drop(wire: v1::MetaIndex) -> Self {
        Self::Drop { name: wire.name, prefix: wire.prefix }
    }

    /// The prefix on which the change requires the admin permission.
    pub fn prefix(&self) -> &Bytes {
        match self {
            Self::Create(index) => &index.definition.prefix,
            Self::Drop { prefix, .. } => prefix,
        }
    }

    /// The command that makes the change. `None` if there is nothing to change, as in a retry after a lost response.
    ///
    /// A new id is at least the log time, because a forced recovery of shard 0 can lose `last_id`. If an id were
    /// reused, a shard could mistake the entries of an old index for those of a new one.
    pub fn command(&self, catalog: &IndexCatalog, now_ms: u64) -> Result<Option<Command>, Failure> {
        match self {
            Self::Create(index) => match catalog.named(&index.name) {
                Some(current) if *current == index.with_id(current.definition.id) => Ok(None),
                Some(_) => Err(Failure::new(ErrorCode::ConditionFailed, NAME_TAKEN)),
                None => {
                    index.check().map_err(|refusal| Failure::invalid(refusal.to_string()))?;
                    Ok(Some(Command::CreateIndex(index.with_id(IndexId(now_ms)))))
                }
            },
            Self::Drop { name, prefix } => {
                let index = catalog.named(name).filter(|index| index.definition.prefix == prefix);
                let index = index.ok_or_else(|| Failure::invalid(NO_SUCH_INDEX))?;
                Ok(Some(Command::DropIndex(index.definition.id)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use krita_proto::feature::Feature;

    use super::*;
    use crate::MetaState;
    use crate::testing::{apply, formed};

    const NOW_MS: u64 = 1_000;

    fn wire(name: &str, prefix: &str, field: &str) -> v1::MetaIndex {
        v1::MetaIndex {
            id: 7,
            name: name.into(),
            prefix: prefix.to_owned().into(),
            field: vec![field.into()],
        }
    }

    fn cluster() -> MetaState {
        let mut state = formed(3, 8, 3);
        state.feature = Feature::Queries.version();
        state.members.values_mut().for_each(|member| member.node.feature_max = Feature::Queries.version());
        state
    }

    /// Applies a change, and returns whether the state changed.
    fn change(state: &mut MetaState, change: &IndexChange) -> Result<bool, ErrorCode> {
        let Some(command) = change.command(&state.indexes, NOW_MS).map_err(|failure| failure.code)? else {
            return Ok(false);
        };
        assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
        Ok(apply(state, &command).map_err(|_| ErrorCode::InvalidArgument)? == Effect::Changed)
    }

    fn create(state: &mut MetaState, name: &str, prefix: &str, field: &str) -> Result<bool, ErrorCode> {
        change(state, &IndexChange::create(wire(name, prefix, field)).unwrap())
    }

    #[test]
    fn create_is_idempotent_and_never_changes_a_definition() {
        let mut state = cluster();
        assert_eq!(create(&mut state, "by_email", "acct/", "email"), Ok(true));
        assert_eq!(create(&mut state, "by_email", "acct/", "email"), Ok(false));
        assert_eq!(create(&mut state, "by_email", "acct/", "mail"), Err(ErrorCode::ConditionFailed));
        assert_eq!(create(&mut state, "by_email", "user/", "email"), Err(ErrorCode::ConditionFailed));
    }

    #[test]
    fn index_ids_start_at_the_log_time_and_are_not_reused_after_a_snapshot_restore() {
        let mut state = cluster();
        create(&mut state, "a", "acct/", "email").unwrap();
        create(&mut state, "b", "acct/", "name").unwrap();
        change(&mut state, &IndexChange::drop(wire("b", "acct/", ""))).unwrap();
        let mut restored = MetaState::decode(&state.encode()).unwrap();
        assert_eq!(restored, state);
        create(&mut restored, "b", "acct/", "name").unwrap();
        let ids: Vec<u64> = restored.indexes().all().iter().map(|index| index.definition.id.0).collect();
        assert_eq!(ids, [NOW_MS, NOW_MS + 2]);
    }

    #[test]
    fn drop_must_name_the_prefix_that_was_authorized() {
        let mut state = cluster();
        create(&mut state, "by_email", "acct/", "email").unwrap();
        for (name, prefix) in [("by_email", "shop/"), ("by_email", "acct/x"), ("other", "acct/")] {
            let dropped = change(&mut state, &IndexChange::drop(wire(name, prefix, "")));
            assert_eq!(dropped, Err(ErrorCode::InvalidArgument));
        }
    }

    #[test]
    fn invalid_names_and_long_definitions_are_rejected() {
        let long = "x".repeat(PREFIX_BYTES_MAX + 1);
        for name in ["", "a/b", "a b", "..", "-f", &long] {
            assert_eq!(create(&mut cluster(), name, "acct/", "email"), Err(ErrorCode::InvalidArgument));
        }
        assert_eq!(create(&mut cluster(), "a", &long, "email"), Err(ErrorCode::InvalidArgument));
        assert!(IndexChange::create(v1::MetaIndex { field: Vec::new(), ..wire("a", "", "") }).is_err());
    }

    #[test]
    fn indexes_are_limited_per_key_and_per_cluster() {
        let mut state = cluster();
        for number in 0..INDEXES_PER_KEY_MAX {
            create(&mut state, &format!("a{number}"), "a/b/", "f").unwrap();
        }
        for prefix in ["", "a/", "a/b/", "a/b/c/"] {
            assert_eq!(create(&mut state, "more", prefix, "f"), Err(ErrorCode::InvalidArgument));
        }
        for number in INDEXES_PER_KEY_MAX..INDEXES_MAX {
            create(&mut state, &format!("a{number}"), &format!("a/{number}/"), "f").unwrap();
        }
        assert_eq!(create(&mut state, "more", "z/", "f"), Err(ErrorCode::InvalidArgument));
    }

    #[test]
    fn creating_an_index_is_refused_until_the_cluster_enables_indexes() {
        let index = NamedIndex::from_wire(wire("a", "acct/", "email")).unwrap();
        let refusal = apply(&mut formed(3, 8, 3), &Command::CreateIndex(index));
        assert!(
            matches!(refusal, Err(Refusal::Feature { needed, .. }) if needed == Feature::Queries.version()),
            "{refusal:?}"
        );
    }
}
