//! The declarations of secondary indexes. Part of shard 0's state.
//!
//! This module only stores them. The leader of each data shard reads them, and builds or drops its part of each index.
//!
//! An index with text terms is **rebuilt** with instant terms in three steps. Its replacement is added under a new id,
//! but hidden from queries and listings. Once the replacement is ready, the two swap places. Later the old index is
//! dropped.

use std::collections::BTreeSet;

use bytes::Bytes;
use krita_json::{IndexFields, IndexKind, TermKind, declared_fields};
use krita_node_failure::Failure;
use krita_node_machine::indexes::{
    Definition, FIELDS_BYTES_MAX, INDEXES_MAX, IndexId, PREFIX_BYTES_MAX, Scope, TEXT_INDEXES_MAX,
};
use krita_proto::error::ErrorCode;
use krita_proto::ordering::{CollectTree as _, SortCold as _};
use krita_proto::v1;
use krita_proto::v1::meta_rebuild_index::Step as WireStep;

use crate::command::Command;
use crate::index_limits::{Creator, Tenants};
use crate::refusal::{Effect, Outcome, Refusal};
use crate::state::MetaState;
use crate::types::NAME_BYTES_MAX;

const NAME_TAKEN: &str = "cannot create the index: an index with another definition has this name; drop it, or \
                          choose another name";
const NEEDS_TAGS: &str = "cannot create an index per hash tag: turn on the cluster's hash tags first";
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
    /// Decodes an index. Fails if its fields are invalid. The other limits are checked when the index is created.
    pub fn from_wire(wire: v1::MetaIndex) -> Result<Self, Failure> {
        let has_only_tag_entries = wire.per_tag;
        let options = IndexKind::of(&wire);
        let is_tags = options.is_per_tag && (has_only_tag_entries || !options.is_unique);
        let scope = if is_tags { Scope::Tags } else { Scope::All };
        let is_text = !wire.instant_terms && !wire.field.is_empty();
        let kind = if is_text { TermKind::Text } else { TermKind::Instant };
        let fields = declared_fields(&wire)
            .and_then(|paths| IndexFields::new(kind, paths))
            .map_err(|error| Failure::invalid(format!("cannot index this field: {error}")))?;
        // Copy the prefix, so that the state pins no frame in memory.
        let prefix = Bytes::copy_from_slice(&wire.prefix);
        let definition =
            Definition { id: IndexId(wire.id), prefix, fields, unique: options.uniqueness(), scope };
        Ok(Self { name: wire.name, definition })
    }

    /// The wire form.
    pub fn to_wire(&self) -> v1::MetaIndex {
        let Definition { id, prefix, fields, scope, .. } = &self.definition;
        v1::MetaIndex {
            id: id.0,
            name: self.name.clone(),
            prefix: prefix.clone(),
            instant_terms: !self.definition.has_text_terms(),
            per_tag: *scope == Scope::Tags,
            ..self.definition.kind().declare(fields.paths())
        }
    }

    fn id(&self) -> IndexId {
        self.definition.id
    }

    fn with_id(&self, id: IndexId) -> Self {
        Self { name: self.name.clone(), definition: Definition { id, ..self.definition.clone() } }
    }

    fn with_instant_terms(mut self) -> Self {
        self.definition.fields = IndexFields::new(TermKind::Instant, self.definition.fields.paths().to_vec())
            .expect("instant terms allow all fields that text terms allow");
        self
    }

    /// Whether a user would call both the same index. The id, the kind of terms and the scope of a unique
    /// index are the cluster's choice.
    fn is_declared_like(&self, other: &Self) -> bool {
        let (own, other) = (&self.definition, &other.definition);
        own.prefix == other.prefix && own.fields.paths() == other.fields.paths() && own.kind() == other.kind()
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
        if self.definition.fields_bytes() > FIELDS_BYTES_MAX {
            return Err(Refusal::Invalid("the fields of an index must be at most 2,048 bytes in all"));
        }
        (self.definition.prefix.len() <= PREFIX_BYTES_MAX)
            .ok_or(Refusal::Invalid("the prefix of an index must be at most 1,024 bytes"))
    }
}

/// A step in rebuilding an index with instant terms.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RebuildStep {
    /// Adds the hidden replacement of an index.
    Start {
        /// The index with text terms.
        id: IndexId,
        /// The id of the replacement, unless the next unused one is higher.
        replacement_id: IndexId,
    },
    /// Gives the name of the index with this id to its replacement, and hides it instead.
    Swap(IndexId),
    /// Drops the index with this id, which has been replaced.
    Finish(IndexId),
}

impl RebuildStep {
    pub(crate) fn from_wire(wire: v1::MetaRebuildIndex) -> Option<Self> {
        let id = IndexId(wire.id);
        Some(match wire.step? {
            WireStep::Start(replacement_id) => Self::Start { id, replacement_id: IndexId(replacement_id) },
            WireStep::Swap(_) => Self::Swap(id),
            WireStep::Finish(_) => Self::Finish(id),
        })
    }

    pub(crate) fn to_wire(self) -> v1::MetaRebuildIndex {
        let (id, step) = match self {
            Self::Start { id, replacement_id } => (id, WireStep::Start(replacement_id.0)),
            Self::Swap(id) => (id, WireStep::Swap(true)),
            Self::Finish(id) => (id, WireStep::Finish(true)),
        };
        v1::MetaRebuildIndex { id: id.0, step: Some(step) }
    }
}

/// All indexes of the cluster.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct IndexCatalog {
    /// At most [`INDEXES_MAX`], sorted by id, each name once.
    indexes: Vec<NamedIndex>,
    /// At most [`TEXT_INDEXES_MAX`], sorted by id. Each is declared like the visible index with its name, but has the
    /// other kind of terms. At most one has instant terms.
    hidden: Vec<NamedIndex>,
    last_id: IndexId,
}

impl IndexCatalog {
    /// The indexes that queries can use, sorted by id.
    pub fn all(&self) -> &[NamedIndex] {
        &self.indexes
    }

    /// The indexes that shards maintain only because of a rebuild, sorted by id.
    pub fn hidden(&self) -> &[NamedIndex] {
        &self.hidden
    }

    /// The indexes that every shard must have, including hidden ones, in no particular order.
    pub fn maintained(&self) -> impl Iterator<Item = &Definition> {
        self.indexes.iter().chain(&self.hidden).map(|index| &index.definition)
    }

    /// The index with this name.
    pub fn named(&self, name: &str) -> Option<&NamedIndex> {
        self.indexes.iter().find(|index| index.name == name)
    }

    /// The index with this id, unless it is hidden.
    pub fn get(&self, id: IndexId) -> Option<&NamedIndex> {
        Some(&self.indexes[self.indexes.binary_search_by_key(&id, NamedIndex::id).ok()?])
    }

    /// The index that is being rebuilt, and its replacement.
    pub fn rebuild(&self) -> Option<(&NamedIndex, &NamedIndex)> {
        let replacement = self.hidden.iter().find(|index| !index.definition.has_text_terms())?;
        Some((self.named(&replacement.name)?, replacement))
    }

    /// The highest id that an index has ever had.
    pub fn last_id(&self) -> IndexId {
        self.last_id
    }

    /// Whether the index is known to have been dropped. False for an id that is newer than this catalog, which may be
    /// stale.
    pub fn has_dropped(&self, id: IndexId) -> bool {
        id <= self.last_id && self.get(id).is_none() && self.hidden.iter().all(|index| index.id() != id)
    }

    /// Decodes the catalog from a snapshot; `None` if it breaks an invariant.
    pub fn from_wire(indexes: Vec<v1::MetaIndex>, hidden: Vec<v1::MetaIndex>, last_id: u64) -> Option<Self> {
        let last_id = IndexId(last_id);
        let decode = |wire: Vec<v1::MetaIndex>, count_max: usize| {
            let list: Vec<NamedIndex> =
                wire.into_iter().map(NamedIndex::from_wire).collect::<Result<_, _>>().ok()?;
            let names: BTreeSet<&str> = list.iter().map(|index| index.name.as_str()).collect_tree();
            let is_valid = list.len() <= count_max
                && names.len() == list.len()
                && list.is_sorted_by(|first, second| first.id() < second.id())
                && list
                    .iter()
                    .all(|index| index.check().is_ok() && (IndexId(1)..=last_id).contains(&index.id()));
            is_valid.then_some(list)
        };
        let catalog = Self {
            indexes: decode(indexes, INDEXES_MAX)?,
            hidden: decode(hidden, TEXT_INDEXES_MAX)?,
            last_id,
        };
        let has_twin = |hidden: &NamedIndex| {
            let is_twin = |index: &NamedIndex| {
                index.is_declared_like(hidden)
                    && index.definition.has_text_terms() != hidden.definition.has_text_terms()
            };
            catalog.get(hidden.id()).is_none() && catalog.named(&hidden.name).is_some_and(is_twin)
        };
        let replacements = catalog.hidden.iter().filter(|index| !index.definition.has_text_terms()).count();
        let is_valid = last_id <= IndexId::MAX && replacements <= 1 && catalog.hidden.iter().all(has_twin);
        is_valid.then_some(catalog)
    }

    /// Creates an index as the admin of a cluster without tenants does.
    pub fn create(&mut self, index: &NamedIndex) -> Outcome {
        self.create_among(index, &Tenants::default(), Creator::ClusterAdmin)
    }

    /// Creates an index with the id in its definition, or with the next unused id if that is higher.
    pub(crate) fn create_among(
        &mut self,
        index: &NamedIndex,
        tenants: &Tenants,
        creator: Creator,
    ) -> Outcome {
        index.check()?;
        match self.named(&index.name) {
            Some(current) if current.is_declared_like(index) => return Ok(Effect::Unchanged),
            Some(_) => return Err(Refusal::Invalid(NAME_TAKEN)),
            None => {}
        }
        let id = index.id().max(self.last_id.next());
        if index.definition.has_text_terms() {
            // Only old logs create such an index, and replay must apply the limits of their releases.
            if self.maintained().count() >= TEXT_INDEXES_MAX || id > IndexId::MAX {
                return Err(Refusal::Full("64 indexes"));
            }
            Tenants::default().admit(&self.indexes, &index.definition.prefix, Creator::ClusterAdmin)?;
        } else {
            if self.indexes.len() >= INDEXES_MAX || id > IndexId::MAX {
                return Err(Refusal::Full("1,024 indexes"));
            }
            tenants.admit(&self.indexes, &index.definition.prefix, creator)?;
        }
        self.indexes.push(index.with_id(id));
        self.last_id = id;
        Ok(Effect::Changed)
    }

    /// Drops an index, with the other index of its name during a rebuild. Their ids are never reused.
    pub fn drop_index(&mut self, id: IndexId) -> Outcome {
        // A swap may have hidden the index since the command was proposed.
        let index = self.indexes.iter().chain(&self.hidden).find(|index| index.id() == id);
        let name = index.ok_or(Refusal::Invalid(NO_SUCH_INDEX))?.name.clone();
        self.indexes.retain(|index| index.name != name);
        self.hidden.retain(|index| index.name != name);
        Ok(Effect::Changed)
    }

    /// Applies a step of a rebuild. A step that is repeated, or whose index has been dropped, changes nothing.
    pub fn apply_rebuild(&mut self, step: RebuildStep) -> Effect {
        match step {
            RebuildStep::Start { id, replacement_id } => {
                let replacement_id = replacement_id.max(self.last_id.next());
                let can_start = self.rebuild().is_none()
                    && self.hidden.len() < TEXT_INDEXES_MAX
                    && replacement_id <= IndexId::MAX;
                let old = self.get(id).filter(|index| can_start && index.definition.has_text_terms());
                let Some(old) = old else { return Effect::Unchanged };
                let replacement = old.with_id(replacement_id).with_instant_terms();
                self.hidden.push(replacement);
                self.last_id = replacement_id;
            }
            RebuildStep::Swap(id) => {
                let Some((old, new)) = self.rebuild().filter(|(old, _)| old.id() == id) else {
                    return Effect::Unchanged;
                };
                let (old, new) = (old.clone(), new.clone());
                for (list, index) in [(&mut self.indexes, new), (&mut self.hidden, old)] {
                    list.retain(|other| other.name != index.name);
                    list.push(index);
                    list.sort_cold_by_key(NamedIndex::id);
                }
            }
            RebuildStep::Finish(id) => {
                let Some(position) = self.hidden.iter().position(|index| index.id() == id) else {
                    return Effect::Unchanged;
                };
                self.hidden.remove(position);
            }
        }
        Effect::Changed
    }
}

impl MetaState {
    pub(crate) fn create_index(&mut self, index: &NamedIndex, creator: Creator) -> Outcome {
        let tenants = Tenants::of(self);
        self.indexes.create_among(index, &tenants, creator)
    }
}

/// An admin's request to change an index.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum IndexChange {
    /// Creates an index.
    Create(NamedIndex, Creator),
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
        let creator = if wire.by_tenant { Creator::Tenant } else { Creator::ClusterAdmin };
        // The cluster's feature version decides the kind of terms; see `command`.
        let per_tag = !wire.global_entries;
        let index = NamedIndex::from_wire(v1::MetaIndex { instant_terms: false, per_tag, ..wire })?;
        // A listing shows the tag as such a field. A copy of that definition would silently enforce nothing.
        let last = index.definition.fields.paths().last();
        if index.definition.is_unique() && last.is_some_and(|last| last.names() == [krita_json::TAG_FIELD]) {
            return Err(Failure::invalid(
                "the last field of a unique index must not be named {tag}: declare the index as unique per tag",
            ));
        }
        Ok(Self::Create(index, creator))
    }

    pub(crate) fn drop(wire: v1::MetaIndex) -> Self {
        Self::Drop { name: wire.name, prefix: wire.prefix }
    }

    /// The prefix on which the change requires the admin permission.
    pub fn prefix(&self) -> &Bytes {
        match self {
            Self::Create(index, _) => &index.definition.prefix,
            Self::Drop { prefix, .. } => prefix,
        }
    }

    /// The command that makes the change. `None` if there is nothing to change, as in a retry after a lost response.
    ///
    /// A new id is at least the log time, because a forced recovery of shard 0 can lose `last_id`. If an id were
    /// reused, a shard could mistake the entries of an old index for those of a new one.
    pub fn command(&self, state: &MetaState, now_ms: u64) -> Result<Option<Command>, Failure> {
        let catalog = &state.indexes;
        match self {
            Self::Create(index, creator) => match catalog.named(&index.name) {
                Some(current) if current.is_declared_like(index) => Ok(None),
                Some(_) => Err(Failure::new(ErrorCode::ConditionFailed, NAME_TAKEN)),
                None => {
                    index.check().map_err(|refusal| Failure::invalid(refusal.to_string()))?;
                    let index = index.with_id(IndexId(now_ms)).with_instant_terms();
                    if index.definition.kind().is_per_tag && state.tag_phase() != crate::TagPhase::On {
                        return Err(Failure::invalid(NEEDS_TAGS));
                    }
                    Ok(Some(match creator {
                        Creator::ClusterAdmin => Command::CreateIndex(index),
                        Creator::Tenant => Command::CreateTenantIndex(index),
                    }))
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
    use krita_json::{Path, Uniqueness};

    use super::*;
    use crate::index_limits::INDEXES_PER_KEY_MAX;
    use crate::testing::{apply, formed, raise_feature};

    const NOW_MS: u64 = 1_000;

    fn wire(name: &str, prefix: &str, field: &str) -> v1::MetaIndex {
        v1::MetaIndex {
            id: 7,
            name: name.into(),
            prefix: prefix.to_owned().into(),
            ..Uniqueness::None.declare(&Path::parse_list(field).unwrap_or_default())
        }
    }

    fn cluster() -> MetaState {
        let mut state = formed(3, 8, 3);
        raise_feature(&mut state);
        state
    }

    /// Applies the entry with which an old log creates an index with text terms.
    fn create_text(state: &mut MetaState, name: &str, prefix: &str, field: &str) -> Outcome {
        let index = NamedIndex::from_wire(wire(name, prefix, field)).unwrap().with_id(IndexId(NOW_MS));
        assert!(index.definition.has_text_terms());
        apply(state, &Command::decode(&Command::CreateIndex(index).encode()).unwrap())
    }

    /// Applies a change, and returns whether the state changed.
    fn change(state: &mut MetaState, change: &IndexChange) -> Result<bool, ErrorCode> {
        let Some(command) = change.command(state, NOW_MS).map_err(|failure| failure.code)? else {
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
    fn unique_index_per_tag_has_global_entries_only_on_request() {
        for (global_entries, scope) in [(false, Scope::Tags), (true, Scope::All)] {
            let declared = Uniqueness::PerTag.declare(&[Path::parse("n").unwrap()]);
            let change = IndexChange::create(v1::MetaIndex { name: "n".into(), global_entries, ..declared });
            let Ok(IndexChange::Create(index, _)) = change else { panic!("the request is valid") };
            assert_eq!((index.definition.scope, index.definition.unique), (scope, Uniqueness::PerTag));
        }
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
    fn text_indexes_are_limited_per_key_and_per_cluster() {
        let mut state = cluster();
        for number in 0..INDEXES_PER_KEY_MAX {
            create_text(&mut state, &format!("a{number}"), "a/b/", "f").unwrap();
        }
        for prefix in ["", "a/", "a/b/", "a/b/c/"] {
            assert!(create_text(&mut state, "more", prefix, "f").is_err());
        }
        for number in INDEXES_PER_KEY_MAX..TEXT_INDEXES_MAX {
            create_text(&mut state, &format!("a{number}"), &format!("a/{number}/"), "f").unwrap();
        }
        assert!(create_text(&mut state, "more", "z/", "f").is_err());
    }

    /// Applies a step, and checks that the command and the resulting state survive their encodings.
    fn rebuild(state: &mut MetaState, step: RebuildStep) -> Effect {
        let command = Command::RebuildIndex(step);
        assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
        let effect = apply(state, &command).unwrap();
        assert_eq!(MetaState::decode(&state.encode()).unwrap(), *state);
        effect
    }

    fn start(id: IndexId) -> RebuildStep {
        RebuildStep::Start { id, replacement_id: IndexId(1) }
    }

    #[test]
    fn new_indexes_have_instant_terms_beside_an_old_text_index() {
        let mut state = cluster();
        create_text(&mut state, "old", "acct/", "a").unwrap();
        assert_eq!(create(&mut state, "old", "acct/", "a"), Ok(false));
        for (name, fields) in [("plain", "a"), ("compound", "a, b[].c")] {
            assert_eq!(create(&mut state, name, "acct/", fields), Ok(true));
        }
        assert_eq!(create(&mut state, "compound", "acct/", "b[].c, a"), Err(ErrorCode::ConditionFailed));
        let kinds: Vec<bool> = state.indexes.maintained().map(Definition::has_text_terms).collect();
        assert_eq!(kinds, [true, false, false]);
        assert_eq!(MetaState::decode(&state.encode()).unwrap(), state);
    }

    #[test]
    fn rebuild_keeps_exactly_one_visible_index_under_the_name() {
        let mut state = cluster();
        create_text(&mut state, "a", "acct/", "a").unwrap();
        create_text(&mut state, "b", "acct/", "b").unwrap();
        let [a, b, replacement] = [0, 1, 2].map(|number| IndexId(NOW_MS + number));
        let visible = |state: &MetaState| state.indexes.all().iter().map(NamedIndex::id).collect::<Vec<_>>();
        assert_eq!(rebuild(&mut state, start(a)), Effect::Changed);
        for step in [start(a), start(b), RebuildStep::Swap(b)] {
            assert_eq!(rebuild(&mut state, step), Effect::Unchanged);
        }
        assert!(visible(&state) == [a, b] && !state.indexes.has_dropped(replacement));
        assert_eq!(rebuild(&mut state, RebuildStep::Swap(a)), Effect::Changed);
        assert!(visible(&state) == [b, replacement] && !state.indexes.has_dropped(a));
        assert_eq!(rebuild(&mut state, start(replacement)), Effect::Unchanged);
        assert_eq!(rebuild(&mut state, RebuildStep::Finish(a)), Effect::Changed);
        assert!(visible(&state) == [b, replacement] && state.indexes.has_dropped(a));
    }

    #[test]
    fn drop_during_a_rebuild_drops_both_indexes() {
        // The drop is planned before the swap, and applied before or after it.
        for is_swapped in [false, true] {
            let mut state = cluster();
            create_text(&mut state, "a", "acct/", "a").unwrap();
            rebuild(&mut state, start(IndexId(NOW_MS)));
            let command = IndexChange::drop(wire("a", "acct/", "")).command(&state, NOW_MS).unwrap().unwrap();
            if is_swapped {
                rebuild(&mut state, RebuildStep::Swap(IndexId(NOW_MS)));
            }
            apply(&mut state, &command).unwrap();
            assert_eq!(state.indexes.maintained().count(), 0);
        }
    }
}
