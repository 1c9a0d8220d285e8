//! Names and descriptions for cluster metadata.

pub use krita_proto::admin::{
    HASH_TAGS, JobAim, RIGHTS, SettingRow, TransferAim, find_member, is_active, job_state, member_name,
    node_of_replica, right_named, rights_names,
};

/// Returns every cluster setting that this release knows, ordered by number.
pub const fn all_settings() -> &'static [SettingRow] {
    &krita_proto::admin::SETTINGS
}
