//! The commands that `standby status` names. It sees one cluster, so each depends on the state of the other site.

use std::fmt;

use krita_proto::v1::ClusterMode;

use super::role::Role;
use crate::format_time;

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
    /// Neither of two primaries knows which has the writes that matter, so the operator chooses.
    DemoteUnused {
        since_ms: u64,
    },
    Undo,
    ForceUndo,
    /// Load what the lost successor has archived, and promote. A forced undo would lose all of that.
    Salvage,
    Follow,
    Switch,
    SwitchThere,
    ForcePromotion,
}

impl Role {
    pub(crate) fn advice(&self) -> Vec<Advice> {
        use Other::{Demoted, Lost, Primary, Standby};
        use Remedy::{
            Demote, DemoteUnused, Follow, ForcePromotion, ForceUndo, Salvage, Switch, SwitchThere, Undo,
        };
        let rejoin = if self.progress.final_version.is_some() { Follow } else { Demote };
        let table: &[_] = match self.mode {
            ClusterMode::Primary
                if self.progress.promoted_from.is_none() && self.progress.overruled_ms == 0 =>
            {
                &[]
            }
            // An epoch is the time of its take-over.
            ClusterMode::Primary => &[(Primary, DemoteUnused { since_ms: self.epoch })],
            ClusterMode::Demoted if self.is_replaced() => {
                &[(Primary, rejoin), (Standby, SwitchThere), (Demoted, ForceUndo), (Lost, Salvage)]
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
            Other::Primary if self.remedy == Remedy::Follow => "a primary, and has its data",
            Other::Primary => "a primary",
            Other::Demoted if self.remedy == Remedy::ForceUndo => "demoted and refuses an undo",
            Other::Demoted => "demoted",
            Other::Standby => "a standby",
            Other::Lost => "lost, or has lost its data and started empty",
        };
        let action = match self.remedy {
            Remedy::Demote => "back up this cluster, and run `kritactl standby demote` here",
            Remedy::DemoteUnused { since_ms } => &format!(
                "run `kritactl standby demote` on the site that the applications do not use; this site has accepted \
                 writes since {}",
                format_time(since_ms)
            ),
            Remedy::Salvage => {
                "run `kritactl standby follow LOCATION` here with its location, and then `kritactl standby promote \
                 --accept-data-loss`; only if it has archived nothing since its promotion, or its location is lost, \
                 run `kritactl standby demote --undo --accept-data-loss` here"
            }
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
