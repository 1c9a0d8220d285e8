//! Shard 0's part in turning on hash tags. `krita_node_machine::tags` describes the design.
//!
//! An **attempt** goes from [`TagPhase::Checking`] through [`TagPhase::Fencing`] to [`TagPhase::On`], or back to
//! [`TagPhase::Off`]. The leader of each data shard follows the phase. Shard 0's log orders the end of an attempt, so a
//! shard that sees it end without success can safely lift its fence. No split or merge starts during an attempt.

use krita_node_failure::Failure;
use krita_proto::placement::KeyPlacement;

use crate::command::Command;
use crate::refusal::{Effect, Outcome, Refusal};
use crate::settings::Setting;
use crate::state::{MetaState, check_version};
use crate::types::Version;

/// How far a cluster has come in turning on hash tags.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TagPhase {
    /// Keys are placed by the whole key.
    Off = 0,
    /// The shards look for keys with a hash tag.
    Checking = 1,
    /// No shard has found such a key, and the shards begin to reject them.
    Fencing = 2,
    /// Keys are placed by their hash tags. This is final.
    On = 3,
}

/// The state of the change to hash tags. The setting `hash_tags` says whether it is complete.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct TagSwitch {
    /// The metadata version at which the attempt in progress began; 0 = none is in progress.
    pub attempt: u64,
    /// Whether that attempt has reached [`TagPhase::Fencing`].
    pub(crate) is_fencing: bool,
    /// The log time at which hash tags were turned on; 0 if they are off, or have always been on.
    pub since_ms: u64,
}

impl TagPhase {
    /// The phase with this number in a command.
    pub(crate) fn from_number(number: u32) -> Option<Self> {
        [Self::Off, Self::Checking, Self::Fencing, Self::On].into_iter().find(|phase| *phase as u32 == number)
    }
}

impl MetaState {
    /// How far the cluster has come in turning on hash tags.
    pub fn tag_phase(&self) -> TagPhase {
        match self.tag_switch {
            _ if self.map.ring().placement().uses_tags() => TagPhase::On,
            TagSwitch { attempt: 0, .. } => TagPhase::Off,
            TagSwitch { is_fencing: false, .. } => TagPhase::Checking,
            TagSwitch { is_fencing: true, .. } => TagPhase::Fencing,
        }
    }

    /// The command that takes the attempt in progress to `phase`, or starts one. `now_ms` is log time.
    pub fn tag_command(&self, phase: TagPhase, now_ms: u64) -> Command {
        Command::SetTagPhase { phase, attempt: self.tag_switch.attempt, at_ms: now_ms }
    }

    /// The command for an operator who sets `hash_tags` to 1 or to 0; `None` if there is nothing to change.
    pub(crate) fn request_tags(&self, wanted: KeyPlacement, now_ms: u64) -> Result<Option<Command>, Failure> {
        match (wanted, self.tag_phase()) {
            (KeyPlacement::HashTag, TagPhase::Off) => Ok(Some(self.tag_command(TagPhase::Checking, now_ms))),
            (KeyPlacement::HashTag, TagPhase::Checking | TagPhase::Fencing | TagPhase::On)
            | (KeyPlacement::WholeKey, TagPhase::Off) => Ok(None),
            (KeyPlacement::WholeKey, TagPhase::Checking | TagPhase::Fencing) => {
                Ok(Some(self.tag_command(TagPhase::Off, now_ms)))
            }
            (KeyPlacement::WholeKey, TagPhase::On) => {
                Err(Failure::invalid("cannot turn off hash_tags: the stored keys are placed by their tags"))
            }
        }
    }

    pub(crate) fn set_tag_phase(
        &mut self,
        at: Version,
        phase: TagPhase,
        attempt: u64,
        at_ms: u64,
    ) -> Outcome {
        check_version(Version(attempt), Version(self.tag_switch.attempt))?;
        match (self.tag_phase(), phase) {
            (TagPhase::Off, TagPhase::Checking) => self.tag_switch.attempt = at.0,
            (TagPhase::Checking, TagPhase::Fencing) if self.transfers().next().is_none() => {
                self.tag_switch.is_fencing = true;
            }
            (TagPhase::Checking | TagPhase::Fencing, TagPhase::Off) => self.tag_switch = TagSwitch::default(),
            (TagPhase::Fencing, TagPhase::On) => {
                self.tag_switch = TagSwitch { since_ms: at_ms, ..TagSwitch::default() };
                self.settings.set.insert(Setting::HashTags, (1, at));
                self.map.set_placement(KeyPlacement::HashTag);
                self.map.epoch += 1;
            }
            (TagPhase::Off | TagPhase::Checking | TagPhase::Fencing | TagPhase::On, _) => {
                return Err(Refusal::Invalid("the change to hash tags is in another phase"));
            }
        }
        Ok(Effect::Changed)
    }

    /// The invariant of the change to hash tags that the state breaks, if any.
    pub(crate) fn hash_tags_fault(&self) -> Option<&'static str> {
        let (is_on, TagSwitch { attempt, is_fencing, .. }) =
            (self.tag_phase() == TagPhase::On, self.tag_switch);
        let is_valid = is_on == (self.settings.get(Setting::HashTags) == 1)
            && if attempt == 0 { !is_fencing } else { !is_on };
        (!is_valid).then_some("the state of the change to hash tags is inconsistent")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::ClusterRecord;
    use crate::testing::{apply, formed, formed_from, record, resharding_state, split_at};

    fn advance(state: &mut MetaState, phase: TagPhase) -> Outcome {
        let command = state.tag_command(phase, 7);
        assert_eq!(Command::decode(&command.encode()).as_ref(), Ok(&command));
        let outcome = apply(state, &command);
        assert_eq!(MetaState::decode(&state.encode()).as_ref(), Ok(&*state));
        outcome
    }

    #[test]
    fn new_cluster_with_hash_tags_starts_at_their_feature_version() {
        let state = formed_from(&ClusterRecord { placement: KeyPlacement::HashTag, ..record(3, 4, 3) });
        assert_eq!((state.tag_phase(), state.feature().0), (TagPhase::On, 17));
        assert_eq!(MetaState::decode(&state.encode()), Ok(state));
    }

    #[test]
    fn hash_tags_are_turned_on_only_after_the_fence_and_never_off() {
        let mut state = resharding_state(formed(3, 2, 3));
        let direct = Command::SetSetting { setting: Setting::HashTags, value: 1, expected: Version(0) };
        assert!(apply(&mut state, &direct).is_err());
        advance(&mut state, TagPhase::Checking).unwrap();
        assert!(advance(&mut state, TagPhase::On).is_err());
        advance(&mut state, TagPhase::Fencing).unwrap();
        let epoch = state.map().epoch();
        advance(&mut state, TagPhase::On).unwrap();
        assert_eq!((state.map().ring().placement(), state.map().epoch()), (KeyPlacement::HashTag, epoch + 1));
        assert!(advance(&mut state, TagPhase::Off).is_err());
        assert!(state.request_tags(KeyPlacement::WholeKey, 0).is_err());
    }

    #[test]
    fn command_of_an_ended_attempt_has_no_effect_on_the_next() {
        let mut state = resharding_state(formed(3, 2, 3));
        advance(&mut state, TagPhase::Checking).unwrap();
        let late = state.tag_command(TagPhase::Fencing, 0);
        advance(&mut state, TagPhase::Off).unwrap();
        advance(&mut state, TagPhase::Checking).unwrap();
        assert!(apply(&mut state, &late).is_err());
    }

    #[test]
    fn attempt_waits_for_running_transfers_and_excludes_new_ones() {
        let mut state = resharding_state(formed(3, 2, 3));
        split_at(&mut state, 1, 1 << 62, 1).unwrap();
        advance(&mut state, TagPhase::Checking).unwrap();
        assert!(advance(&mut state, TagPhase::Fencing).is_err());
        assert!(split_at(&mut state, 2, 3 << 62, 1).is_err());
        advance(&mut state, TagPhase::Off).unwrap();
        split_at(&mut state, 2, 3 << 62, 1).unwrap();
    }
}
