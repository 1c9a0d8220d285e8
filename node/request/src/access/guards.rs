//! Refuses what a token permits, but only an operator's tool may do: a restore writes the keys of queues and reads
//! what it has loaded so far, and `kritactl` asks before it changes a setting. This prevents mistakes, and is no access
//! control, since a native client says itself whether it is guarded.

use krita_node_failure::Failure;
use krita_node_metadata::{MetaState, Rights, Setting};
use krita_proto::admin::SettingRow;
use krita_proto::cells::Cells;
use krita_proto::queue_keys::QueueKey;
use krita_proto::v1::ClusterMode;
use krita_proto::v1::cluster_change::Change;

use crate::access::restore::incomplete;
use crate::message::Message;
use crate::operation::OperationKind::{Acquire, Add, Delete, Patch, Put, Renew, Touch};

/// Which of these checks a request gets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Guard {
    /// For a node, or an operator's tool.
    Off,
    /// For gRPC, which changes no setting, and for REST, which asks for consent itself.
    Keys,
    /// For an application's native connection.
    All,
}

/// Refuses a plain write to a queue's key, a write that corrupts a spread counter, and an access to incomplete data.
pub(super) fn check_keys(state: Option<&MetaState>, message: &Message) -> Result<(), Failure> {
    let is_restoring = state.is_some_and(|it| it.restore.lacks_keys());
    let is_loading = state.is_some_and(|it| it.standby.mode() == ClusterMode::Loading);
    for (index, access) in (0..).zip(message.accesses().iter()) {
        // A standby rejects a write later, with the error of a read-only cluster.
        if is_restoring || (is_loading && access.kind.permission() == Some(Rights::READ)) {
            return Err(incomplete());
        }
        if matches!(access.kind, Put | Delete | Add | Touch | Renew | Patch | Acquire)
            && let Some(QueueKey { queue, .. }) = QueueKey::parse(access.key)
        {
            let reason = format!("cannot write a key of the queue {queue:?}: use the queue's own operations");
            return Err(Failure { operation: index, ..Failure::invalid(reason) });
        }
        // A spread add names its counter here, not a cell. An import is guarded too, and puts and deletes cells.
        if matches!(access.kind, Add | Patch | Acquire) && Cells::of_cell(access.key).is_some() {
            let reason = "cannot add to, patch or lock one cell of a spread counter: use a spread add";
            return Err(Failure { operation: index, ..Failure::invalid(reason) });
        }
    }
    Ok(())
}

/// Refuses a change of a setting that has warnings.
pub(super) fn check_setting(state: &MetaState, change: Option<&Change>) -> Result<(), Failure> {
    let Some(Change::Setting(set)) = change else { return Ok(()) };
    let row = Setting::from_number(set.setting).and_then(|it| SettingRow::named(it.name()));
    match row.map(|row| (row.name, row.warnings(set.value, &state.to_message()).join("; "))) {
        Some((name, risks)) if !risks.is_empty() => Err(Failure::invalid(format!(
            "cannot change {name} without consent: {risks}; use kritactl, or an unguarded client"
        ))),
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use krita_node_metadata::Command;
    use krita_node_metadata::testing::{apply, formed, raise_feature};
    use krita_proto::error::ErrorCode;
    use krita_proto::queue::partition_prefix;
    use krita_proto::restore::Phase;
    use krita_proto::v1;
    use krita_proto::v1::operation::Operation;

    use super::*;

    fn state_after(commands: &[Command]) -> MetaState {
        let mut state = formed(1, 1, 1);
        raise_feature(&mut state);
        for command in commands {
            apply(&mut state, command).unwrap();
        }
        state
    }

    fn refusal(state: Option<&MetaState>, message: impl Into<Message>) -> Option<ErrorCode> {
        check_keys(state, &message.into()).err().map(|failure| failure.code)
    }

    #[test]
    fn key_of_a_job_can_be_read_but_not_written() {
        let job = bytes::Bytes::from([&partition_prefix("mail", 0)[..], b"ready/1.kq"].concat());
        let invalid = Some(ErrorCode::InvalidArgument);
        assert_eq!(refusal(None, v1::Get { key: job.clone(), ..Default::default() }), None);
        assert_eq!(refusal(None, v1::Put { key: "mail/1".into(), ..Default::default() }), None);
        assert_eq!(refusal(None, v1::Put { key: job.clone(), ..Default::default() }), invalid);
        assert_eq!(refusal(None, v1::Delete { key: job.clone(), ..Default::default() }), invalid);
        let patch = Operation::Patch(v1::OperationPatch { key: job, ..Default::default() });
        let operations = vec![v1::Operation { operation: Some(patch) }];
        assert_eq!(refusal(None, v1::Transact { operations, ..Default::default() }), invalid);
    }

    #[test]
    fn cell_of_a_counter_takes_no_plain_add_or_lock() {
        let invalid = Some(ErrorCode::InvalidArgument);
        for (key, expected) in
            [("fees{~", invalid), ("fees{~7}", invalid), ("fees", None), ("mail/{~7}", None)]
        {
            let add = Operation::Add(v1::OperationAdd { key: key.into(), ..Default::default() });
            let operations = vec![v1::Operation { operation: Some(add) }];
            assert_eq!(refusal(None, v1::Batch { operations, ..Default::default() }), expected);
            assert_eq!(refusal(None, v1::Acquire { key: key.into(), ..Default::default() }), expected);
            let total = v1::CounterTotal { key: "tips".into(), move_to: Some(key.into()) };
            assert_eq!(refusal(None, v1::Transact { total: Some(total), ..Default::default() }), expected);
            assert_eq!(refusal(None, v1::Put { key: key.into(), ..Default::default() }), None);
        }
        let spread_adds = vec![v1::OperationAddSpread { key: "fees".into(), ..Default::default() }];
        assert_eq!(refusal(None, v1::Transact { spread_adds, ..Default::default() }), None);
    }

    #[test]
    fn incomplete_data_is_hidden() {
        let restore =
            |phase: Phase| Command::Restore(v1::MetaRestore { phase: phase as u32, ..Default::default() });
        let mode = ClusterMode::Loading.into();
        let load =
            v1::MetaStandby { mode, revision: 1, guarded: true, admits_scans: true, ..Default::default() };
        let hidden = Some(ErrorCode::NotReady);
        for (commands, read, write) in [
            (vec![restore(Phase::Keys)], hidden, hidden),
            (vec![restore(Phase::Keys), restore(Phase::Indexes)], None, None),
            (vec![Command::Standby(load)], hidden, None),
        ] {
            let state = state_after(&commands);
            assert_eq!(refusal(Some(&state), v1::Scan::default()), read);
            assert_eq!(refusal(Some(&state), v1::Put { key: "a".into(), ..Default::default() }), write);
            assert_eq!(refusal(Some(&state), v1::ClusterRead::default()), None);
        }
    }

    #[test]
    fn only_a_risky_setting_needs_consent() {
        for (setting, is_refused) in [(Setting::ReadFallback, true), (Setting::MovesMax, false)] {
            let change = Change::Setting(v1::ClusterSetting { setting: setting.number(), value: 1 });
            assert_eq!(check_setting(&state_after(&[]), Some(&change)).is_err(), is_refused);
        }
    }
}
