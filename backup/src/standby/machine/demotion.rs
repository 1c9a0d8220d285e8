//! The processes that change only a primary: `standby demote`, its undo, and the archiver's check for a marker.

use super::role::{Context, Marker, Role};
use super::{Flow, Process, Side, Sites};
use crate::{BackupError, format_time};

/// Makes a primary read-only. Its output is a version that none of the writes exceeds.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(in crate::standby) enum Demotion {
    Begin,
    /// Until this step ends, a shard may still admit writes.
    Fence {
        epoch: u64,
    },
    Seal {
        epoch: u64,
        version: u64,
    },
}

/// Makes a demoted cluster admit writes again.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(in crate::standby) enum Undo {
    Begin { is_forced: bool },
    Fence { epoch: u64 },
}

/// Demotes a cluster if its own location says that it was replaced. The archiver repeats it.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(in crate::standby) enum Guard {
    Look { cluster_id: String },
    Obey { cluster_id: String, marker: Marker },
}

impl Demotion {
    /// A step on behalf of another process. `also` is applied atomically with the demotion, and can refuse it.
    pub(super) fn advance(
        &mut self,
        sites: &mut impl Sites,
        side: Side,
        also: impl Fn(&mut Role, Context<'_>) -> Result<(), BackupError>,
    ) -> Result<Option<u64>, BackupError> {
        match *self {
            Self::Begin => {
                let (epoch, final_version) = sites.update(side, |role, context| {
                    also(role, context)?;
                    role.demote(context)?;
                    Ok((role.epoch, role.progress.final_version))
                })?;
                *self = Self::Fence { epoch };
                Ok(final_version)
            }
            Self::Fence { epoch } => {
                *self = Self::Seal { epoch, version: sites.fence(side, epoch)? };
                Ok(None)
            }
            Self::Seal { epoch, version } => {
                sites.update(side, |role, _| role.seal(epoch, version)).map(Some)
            }
        }
    }
}

impl Process for Demotion {
    type Output = u64;

    fn step(&mut self, sites: &mut impl Sites) -> Result<Flow<u64>, BackupError> {
        Ok(self.advance(sites, Side::Own, |_, _| Ok(()))?.map_or(Flow::Continue, Flow::Done))
    }
}

impl Process for Undo {
    type Output = ();

    fn step(&mut self, sites: &mut impl Sites) -> Result<Flow<()>, BackupError> {
        match *self {
            Self::Begin { is_forced } => {
                let epoch = sites.update(Side::Own, |role, context| {
                    if is_forced {
                        role.overrule(context);
                    }
                    role.undo(context).map(|()| role.epoch)
                })?;
                *self = Self::Fence { epoch };
                Ok(Flow::Continue)
            }
            Self::Fence { epoch } => sites.fence(Side::Own, epoch).map(|_| Flow::Done(())),
        }
    }
}

impl Process for Guard {
    type Output = ();

    fn step(&mut self, sites: &mut impl Sites) -> Result<Flow<()>, BackupError> {
        match self {
            Self::Look { cluster_id } => {
                let Some(marker) = sites.read_marker(cluster_id)? else { return Ok(Flow::Done(())) };
                *self = Self::Obey { cluster_id: std::mem::take(cluster_id), marker };
                Ok(Flow::Continue)
            }
            Self::Obey { cluster_id, marker } => {
                let is_demoted = sites.update(Side::Own, |role, context| {
                    Ok(context.cluster_id == cluster_id && role.supersede(*marker, context))
                })?;
                if is_demoted {
                    sites.observer().warn(&format!(
                        "a standby was promoted at {}, so this cluster is now read-only; see `kritactl standby status`",
                        format_time(marker.at_ms)
                    ));
                }
                Ok(Flow::Done(()))
            }
        }
    }
}
