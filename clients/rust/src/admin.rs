//! Names and descriptions for cluster metadata.

pub use krita_proto::admin::{
    HASH_TAGS, JobAim, SettingRow, TransferAim, find_member, is_active, job_state, member_name,
    node_of_replica, right_named, rights_names,
};

/// The names and bits of the first four permissions. The length is part of the type, so only [`right_named`] and
/// [`rights_names`] know later ones.
pub const RIGHTS: [(&str, u32); 4] =
    *krita_proto::admin::RIGHTS.first_chunk().expect("permissions are never removed");

/// The first 20 cluster settings. The length is part of the type, so later settings are only in [`all_settings`].
pub const SETTINGS: [SettingRow; 20] = *all_settings().first_chunk().expect("settings are never removed");

/// Returns every cluster setting that this release knows, ordered by number.
pub const fn all_settings() -> &'static [SettingRow] {
    &krita_proto::admin::SETTINGS
}
