//! The old primary's part in a planned switch, as transitions of its record. There is no I/O here.
//!
//! ```text
//! no successor --offer--> Offered --commit--> Committed
//!       ^                    |
//!       +-------revoke-------+
//! ```
//!
//! The **commit** is the switch's commit point: the standby is promoted only after it, and the demotion can be undone
//! only before it. Each transition is stored by compare-and-swap, so of a commit and an undo that race, one fails.

use serde::{Deserialize, Serialize};

use super::record::Progress;
use super::refused;
use crate::BackupError;

/// How far a demoted cluster has passed the right to write to its successor.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Handover {
    /// No planned switch has promoted the successor.
    Offered,
    /// The successor may be a primary. That is also true if an earlier release, which stores no stage, has named it.
    #[default]
    Committed,
}

impl Progress {
    /// `None` unless a planned switch has demoted the cluster.
    pub(super) fn handover(&self) -> Option<Handover> {
        self.successor.as_ref().map(|_| self.handover_stage)
    }

    /// Names the only standby that a planned switch may promote. A repetition keeps the stage.
    pub(super) fn offer_handover(&mut self, successor: &str) -> Result<(), BackupError> {
        match &self.successor {
            Some(named) if named == successor => {}
            Some(_) => return refused("cannot promote the standby: the primary was demoted for another one"),
            None => {
                self.successor = Some(successor.to_owned());
                self.handover_stage = Handover::Offered;
            }
        }
        Ok(())
    }

    /// Fails unless the cluster is still demoted for `successor`, and has no write above `version`.
    pub(super) fn check_handover(&self, successor: &str, version: u64) -> Result<(), BackupError> {
        // After an undo, a second switch can name the same successor. The version reveals the writes in between.
        if self.successor.as_deref() == Some(successor) && self.final_version.is_some_and(|it| it <= version)
        {
            return Ok(());
        }
        refused(
            "cannot promote the standby: another command has undone or ended the primary's demotion; see `kritactl \
             standby status` on both clusters",
        )
    }

    /// Gives the right to write to a successor that has all changes up to `version`. It can be repeated.
    pub(super) fn commit_handover(&mut self, successor: &str, version: u64) -> Result<(), BackupError> {
        self.check_handover(successor, version)?;
        self.handover_stage = Handover::Committed;
        Ok(())
    }

    /// Ends the demotion, unless the successor may be a primary.
    pub(super) fn revoke_handover(&mut self) -> Result<(), BackupError> {
        match self.handover() {
            None | Some(Handover::Offered) => {
                self.successor = None;
                self.final_version = None;
                Ok(())
            }
            Some(Handover::Committed) => refused(
                "cannot undo the demotion: a planned switch may have promoted the standby; if that cluster is still \
                 a standby, run `kritactl standby promote` on it again; if it is a primary, run `kritactl standby \
                 follow` here; only if it is lost, add --accept-data-loss",
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offered(final_version: u64) -> Progress {
        let mut progress = Progress { final_version: Some(final_version), ..Progress::default() };
        progress.offer_handover("west").unwrap();
        progress
    }

    #[test]
    fn commit_fails_after_an_undo() {
        let mut progress = offered(5);
        progress.revoke_handover().unwrap();
        assert!(progress.commit_handover("west", 5).is_err());
    }

    #[test]
    fn undo_fails_after_the_commit_even_if_the_switch_is_repeated() {
        let mut progress = offered(5);
        progress.commit_handover("west", 5).unwrap();
        progress.offer_handover("west").unwrap();
        assert!(progress.revoke_handover().is_err());
        progress.commit_handover("west", 5).unwrap();
    }

    #[test]
    fn switch_cannot_commit_a_later_demotion_or_that_for_another_standby() {
        assert!(offered(9).commit_handover("west", 5).is_err());
        assert!(Progress { final_version: None, ..offered(5) }.commit_handover("west", 5).is_err());
        assert!(offered(5).commit_handover("north", 5).is_err());
    }

    #[test]
    fn switch_of_an_earlier_release_counts_as_committed() {
        let parse = |text| serde_json::from_str::<Progress>(text).unwrap();
        let mut switched = parse(r#"{"final_version":5,"successor":"west"}"#);
        assert!(switched.revoke_handover().is_err());
        switched.commit_handover("west", 5).unwrap();
        parse(r#"{"final_version":5,"successor":null}"#).revoke_handover().unwrap();
    }
}
