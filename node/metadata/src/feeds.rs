//! Feeds: key prefixes whose changes are recorded whether or not they are watched. Part of shard 0's state.
//!
//! This module only stores the declarations. The leader of each data shard reads them, and starts the recordings.

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_proto::error::ErrorCode;
use krita_proto::routing::KEY_BYTES_MAX;
use krita_proto::v1;

use crate::command::Command;
use crate::refusal::{Effect, Outcome, Refusal};

/// The most feeds in a cluster.
pub const FEEDS_MAX: usize = 64;

const RETAIN_MS_MIN: u64 = 60_000;
const RETAIN_MS_MAX: u64 = 365 * 24 * 3_600_000;

/// One feed: a key prefix, which identifies it, and how long its changes are retained, disk space permitting.
pub type Feed = v1::MetaFeed;

fn check_limits(feed: &Feed) -> Result<(), Refusal> {
    if feed.prefix.len() > KEY_BYTES_MAX {
        return Err(Refusal::Invalid("the prefix of a feed must be at most 4,096 bytes"));
    }
    if !(RETAIN_MS_MIN..=RETAIN_MS_MAX).contains(&feed.retain_ms) {
        return Err(Refusal::Invalid("the retention of a feed must be between 1 minute and 365 days"));
    }
    Ok(())
}

/// All feeds: at most [`FEEDS_MAX`], sorted by prefix, each prefix once.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Feeds(Vec<Feed>);

impl Feeds {
    pub fn as_slice(&self) -> &[Feed] {
        &self.0
    }

    /// Creates a feed, or changes its retention.
    pub fn put(&mut self, feed: &Feed) -> Outcome {
        check_limits(feed)?;
        // Copy the prefix, so that the state pins no frame in memory.
        let feed = Feed { prefix: Bytes::copy_from_slice(&feed.prefix), retain_ms: feed.retain_ms };
        match self.position(&feed.prefix) {
            Ok(position) if self.0[position] == feed => return Ok(Effect::Unchanged),
            Ok(position) => self.0[position] = feed,
            Err(_) if self.0.len() >= FEEDS_MAX => return Err(Refusal::Full("feeds")),
            Err(position) => self.0.insert(position, feed),
        }
        Ok(Effect::Changed)
    }

    pub fn delete(&mut self, prefix: &[u8]) -> Outcome {
        self.0.remove(self.position(prefix).map_err(|_| Refusal::Invalid(NO_SUCH_FEED))?);
        Ok(Effect::Changed)
    }

    fn position(&self, prefix: &[u8]) -> Result<usize, usize> {
        self.0.binary_search_by(|feed| feed.prefix[..].cmp(prefix))
    }
}

const NO_SUCH_FEED: &str = "there is no feed with this prefix";

/// An admin's request to change a feed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FeedChange {
    Create(Feed),
    Update(Feed),
    Delete(Bytes),
}

impl FeedChange {
    /// The prefix on which the change requires the admin permission.
    pub fn prefix(&self) -> &Bytes {
        match self {
            Self::Create(Feed { prefix, .. }) | Self::Update(Feed { prefix, .. }) | Self::Delete(prefix) => {
                prefix
            }
        }
    }

    /// The command that makes the change. `None` if there is nothing to change, as in a retry after a lost response.
    pub fn command(&self, feeds: &Feeds) -> Result<Option<Command>, Failure> {
        let current = feeds.position(self.prefix()).ok().map(|position| &feeds.0[position]);
        match (self, current) {
            (Self::Create(feed) | Self::Update(feed), Some(current)) if current == feed => Ok(None),
            (Self::Create(feed), None) | (Self::Update(feed), Some(_)) => {
                check_limits(feed).map_err(|refusal| Failure::invalid(refusal.to_string()))?;
                Ok(Some(Command::PutFeed(feed.clone())))
            }
            (Self::Create(_), Some(_)) => Err(Failure::new(
                ErrorCode::ConditionFailed,
                "cannot create the feed: this prefix has a feed with another retention; update that feed instead",
            )),
            (Self::Delete(prefix), Some(_)) => Ok(Some(Command::DeleteFeed { prefix: prefix.clone() })),
            (Self::Update(_) | Self::Delete(_), None) => Err(Failure::invalid(NO_SUCH_FEED)),
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::MetaState;
    use crate::testing::{apply, formed, raise_feature};

    fn feed(prefix: &str, retain_ms: u64) -> Feed {
        Feed { prefix: Bytes::copy_from_slice(prefix.as_bytes()), retain_ms }
    }

    fn cluster() -> MetaState {
        let mut state = formed(3, 8, 3);
        raise_feature(&mut state);
        state
    }

    /// Applies a change, and returns whether the state changed.
    fn change(state: &mut MetaState, change: FeedChange) -> Result<bool, ErrorCode> {
        let Some(command) = change.command(&state.feeds).map_err(|failure| failure.code)? else {
            return Ok(false);
        };
        assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
        Ok(apply(state, &command).unwrap() == Effect::Changed)
    }

    #[test]
    fn create_is_idempotent_and_never_changes_a_retention() {
        let mut state = cluster();
        assert_eq!(change(&mut state, FeedChange::Create(feed("pay/", 60_000))), Ok(true));
        assert_eq!(change(&mut state, FeedChange::Create(feed("pay/", 60_000))), Ok(false));
        let longer = feed("pay/", 90_000);
        assert_eq!(change(&mut state, FeedChange::Create(longer.clone())), Err(ErrorCode::ConditionFailed));
        assert_eq!(change(&mut state, FeedChange::Update(longer.clone())), Ok(true));
        assert_eq!(state.feeds(), [longer]);
    }

    #[test]
    fn missing_feeds_and_invalid_retentions_are_errors() {
        let changes = [
            FeedChange::Update(feed("pay/", 60_000)),
            FeedChange::Delete("pay/".into()),
            FeedChange::Create(feed("pay/", RETAIN_MS_MIN - 1)),
            FeedChange::Create(feed("pay/", RETAIN_MS_MAX + 1)),
            FeedChange::Create(feed(&"p".repeat(KEY_BYTES_MAX + 1), 60_000)),
        ];
        for invalid in changes {
            assert_eq!(change(&mut cluster(), invalid), Err(ErrorCode::InvalidArgument));
        }
    }

    #[test]
    fn feeds_are_sorted_and_survive_a_snapshot() {
        let mut state = cluster();
        for prefix in ["b/", "", "c/", "a/"] {
            change(&mut state, FeedChange::Create(feed(prefix, 60_000))).unwrap();
        }
        change(&mut state, FeedChange::Delete("c/".into())).unwrap();
        assert_eq!(state.feeds(), ["", "a/", "b/"].map(|prefix| feed(prefix, 60_000)));
        assert_eq!(MetaState::decode(&state.encode()), Ok(state));
    }

    #[test]
    fn the_number_of_feeds_is_bounded() {
        let mut feeds = Feeds::default();
        for number in 0..FEEDS_MAX {
            feeds.put(&feed(&number.to_string(), 60_000)).unwrap();
        }
        assert_eq!(feeds.put(&feed("one more", 60_000)), Err(Refusal::Full("feeds")));
        assert_eq!(feeds.put(&feed("0", 90_000)), Ok(Effect::Changed));
    }
}
