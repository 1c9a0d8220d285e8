//! Lists the keys of a [span delete](krita_node_machine::command::span), from which the replica restores the write.

use bytes::Bytes;
use krita_engine::{Direction, KeyRange, PinnedView, ReadError, ScanRange, ShardId, Store};
use krita_node_machine::command::span::Span;
use krita_node_machine::command::{WriteCommand, has_operations};
use krita_node_machine::ownership::Ownership;
use krita_proto::keys::successor;

use super::{ReadAhead, Scope, Wanted};

/// The stored keys of a span.
#[derive(Default)]
pub struct Listing {
    /// The keys that the shard owns, with their versions. Expired ones are included.
    pub keys: Vec<(Bytes, u64)>,
    /// Whether the span also has keys of another shard. Replicas may differ in those.
    has_foreign_keys: bool,
}

/// A span delete that is the next entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct WantedSpan {
    command: WriteCommand,
    ownership: Ownership,
}

/// What a replica applies for a span delete.
#[derive(Clone)]
pub(crate) struct Expansion {
    /// The original write, or else the entry's own command, which has no effect.
    pub(crate) command: WriteCommand,
    /// A range that has no other keys than those of the write.
    pub(crate) emptied: Option<KeyRange>,
}

impl Listing {
    /// `None` if the span has more keys than it should, or if it takes more than `pages_max` pages.
    pub async fn read(
        view: &PinnedView,
        span: &Span,
        ownership: &Ownership,
        pages_max: usize,
    ) -> Result<Option<Self>, ReadError> {
        let mut listing = Self::default();
        let mut rest = span.range().clone();
        for _ in 0..pages_max {
            let page = view.page(rest.to_scan(Direction::Forward), span.count() + 1).await?;
            for (key, slot) in page.items {
                match ownership.owns_key(&key) {
                    true => listing.keys.push((key, slot.version.0)),
                    false => listing.has_foreign_keys = true,
                }
            }
            match page.examined_to {
                _ if listing.keys.len() > span.count() => break,
                Some(last) => rest.start = successor(&last),
                None => return Ok(Some(listing)),
            }
        }
        Ok(None)
    }
}

impl ReadAhead {
    /// The expansion of the next entry, once it has been read.
    pub(crate) fn expansion(&self) -> Option<&Expansion> {
        self.expansion.as_deref()
    }

    /// Plans to list the keys of the next entry, if that is a span delete without an expansion.
    pub(crate) fn plan_span(&mut self, payload: &Bytes, ownership: &Ownership) -> Option<Wanted> {
        if self.expansion.is_some() || has_operations(payload) {
            return None;
        }
        let command = WriteCommand::decode(payload).ok().filter(|command| command.span().is_some())?;
        self.attempts += 1;
        let span = Some(Box::new(WantedSpan { command, ownership: ownership.clone() }));
        Some(Wanted { scope: Scope::NextEntry, span, ..Wanted::default() })
    }
}

impl WantedSpan {
    pub(super) async fn read(self, store: &Store, shard: ShardId) -> Result<Expansion, ReadError> {
        let view = store.pinned(shard)?;
        let span = self.command.span().expect("only a span delete is planned");
        // Pages depend on the replica's own tombstones, so a limit on them would make the replicas diverge.
        let listing = Listing::read(&view, span, &self.ownership, usize::MAX).await?.unwrap_or_default();
        let Some(command) = self.command.expand(&listing.keys) else {
            return Ok(Expansion { command: self.command, emptied: None });
        };
        // The range extends to the next key, so that it touches the next span. No outcome depends on this read.
        let after = ScanRange { start: &span.range().end, end: None, direction: Direction::Forward };
        let end = match view.page(after, 1).await {
            Ok(page) => page.items.into_iter().next().map(|(key, _)| key).or(page.examined_to),
            Err(_) => Some(span.range().end.clone()),
        };
        let emptied =
            (!listing.has_foreign_keys).then(|| KeyRange { start: span.range().start.clone(), end });
        Ok(Expansion { command, emptied })
    }
}
