//! The commands that `standby status` names. It sees one cluster, so each depends on the state of the other site.

use std::fmt;

use krita_proto::v1::ClusterMode;

use super::role::Role;

/// A command that leads towards one primary and one standby, if the other site is in a certain state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::standby) struct Advice {
    pub(super) if_other: Other,
    pub(super) remedy: Remedy,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Other {
    Primary,
    Demoted,
    Standby,
    Lost,
}

/// If the command needs further flags, its refusal names them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Remedy {
    Demote,
    Undo,
    ForceUndo,
    Follow,
    Switch,
    SwitchThere,
    ForcePromotion,
}

impl Role {
    pub(crate) fn advice(&self) -> Vec<Advice> {
        use Other::{Demoted, Lost, Primary, Standby};
        use Remedy::{Demote, Follow, ForcePromotion, ForceUndo, Switch, SwitchThere, Undo};
        let rejoin = if self.progress.final_version.is_some() { Follow } else { Demote };
        let table: &[_] = match self.mode {
            ClusterMode::Primary if self.progress.promoted_from.is_none() => &[],
            ClusterMode::Primary => &[(Primary, Demote)],
            ClusterMode::Demoted if self.is_replaced() => {
                &[(Primary, rejoin), (Standby, SwitchThere), (Demoted, ForceUndo), (Lost, ForceUndo)]
            }
            ClusterMode::Demoted => &[(Primary, rejoin), (Standby, Undo), (Demoted, Undo), (Lost, Undo)],
            ClusterMode::Loading | ClusterMode::Following => {
                &[(Primary, Follow), (Demoted, Switch), (Standby, ForcePromotion), (Lost, ForcePromotion)]
            }
        };
        table.iter().map(|&(if_other, remedy)| Advice { if_other, remedy }).collect()
    }
}

impl fmt::Display for Advice {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = match self.if_other {
            Other::Primary => "a primary",
            Other::Demoted if self.remedy == Remedy::ForceUndo => "demoted and refuses an undo",
            Other::Demoted => "demoted",
            Other::Standby => "a standby",
            Other::Lost => "lost",
        };
        let action = match self.remedy {
            Remedy::Demote => "back up the old primary, and run `kritactl standby demote` on it",
            Remedy::Undo => "run `kritactl standby demote --undo` here",
            Remedy::ForceUndo => "run `kritactl standby demote --undo --accept-data-loss` here",
            Remedy::Follow => "keep `kritactl standby follow LOCATION` running here",
            Remedy::Switch => "run `kritactl standby promote --primary PROFILE` here",
            Remedy::SwitchThere => "run `kritactl standby promote --primary PROFILE` there",
            Remedy::ForcePromotion => "run `kritactl standby promote --accept-data-loss` here",
        };
        write!(out, "if the other site is {state}, {action}")
    }
}
