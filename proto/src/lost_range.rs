//! Describes a range with keys that no replica can read, for a node's status and for `kritactl`.

use crate::v1;

/// Stands for the problems of a node that does not report which of them name keys.
const WITHHELD: &str = "a node of 0.4.0 has a problem that may name keys: run `kritactl status` to see it";

/// The range as a problem in a node's status. Release 0.4.0 withholds it by this prefix.
pub fn problem(range: &v1::SpaceRange) -> String {
    format!("lost range: {}", describe(range))
}

/// Removes those problems, for a reader that must not see keys.
pub fn withhold(status: &mut v1::NodeStatusReply) {
    let condition = status.condition.get_or_insert_default();
    let lost = std::mem::take(&mut condition.lost_range_problems);
    status.problems.retain(|problem| !lost.contains(problem));
    if condition.public_state.is_empty() {
        // The replacement keeps the node unhealthy.
        for problem in &mut status.problems {
            if condition.peer_problems.iter().all(|it| it.problem != *problem) {
                WITHHELD.clone_into(problem);
            }
        }
        status.problems.dedup();
    }
}

/// The name of a key space.
pub fn space_name(space: u32) -> &'static str {
    let names = [
        "keys",
        "TTL deadlines",
        "change history",
        "lease deadlines",
        "index entries",
        "transfer journal",
        "idempotency records",
        "unique claims",
    ];
    names.get(space as usize).copied().unwrap_or("internal keys")
}

/// The range and, for a shard's data, the command that reads it from a backup.
pub fn describe(range: &v1::SpaceRange) -> String {
    let v1::SpaceRange { shard, space, start, end } = range;
    let until =
        if end.is_empty() { "the end".to_owned() } else { format!("before \"{}\"", end.escape_ascii()) };
    let bounds =
        format!("shard {shard}, {} from \"{}\" to {until}", space_name(*space), start.escape_ascii());
    if *space != 0 {
        return bounds;
    }
    // Clients choose the keys, and an operator pastes the command into a shell.
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/:._-{}".contains(&byte);
    let shared = start.iter().zip(end).take_while(|(one, other)| one == other && is_plain(**one));
    let prefix: String = shared.map(|(byte, _)| char::from(*byte)).collect();
    let prefix = if prefix.is_empty() { "PREFIX" } else { &prefix };
    format!(
        "{bounds}; to restore them, run `kritactl backup restore LOCATION --prefix='{prefix}' \
         --into='restored/{prefix}'` and copy the missing keys back"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn withheld(condition: v1::NodeCondition) -> v1::NodeStatusReply {
        let problems = ["peer", "disk", "secret"].map(String::from).into();
        let mut status = v1::NodeStatusReply { problems, condition: Some(condition), ..Default::default() };
        withhold(&mut status);
        status
    }

    #[test]
    fn only_the_problems_that_name_keys_are_withheld() {
        let condition = v1::NodeCondition {
            public_state: "serving".into(),
            lost_range_problems: vec!["secret".into()],
            ..Default::default()
        };
        let status = withheld(condition);
        assert_eq!(status.problems, ["peer", "disk"]);
        assert!(!format!("{status:?}").contains("secret"));
    }

    #[test]
    fn untyped_problems_are_replaced() {
        let peer_problems = vec![v1::PeerProblem { node_number: 2, problem: "peer".into() }];
        let status = withheld(v1::NodeCondition { peer_problems, ..Default::default() });
        assert_eq!(status.problems, ["peer", WITHHELD]);
    }

    #[test]
    fn restore_command_has_only_the_plain_part_of_the_common_prefix() {
        let range = v1::SpaceRange { shard: 1, space: 0, start: "a/'x1".into(), end: "a/'x5".into() };
        assert!(describe(&range).contains("--prefix='a/' --into='restored/a/'"));
        assert!(!describe(&v1::SpaceRange { space: 4, ..range }).contains("restore"));
    }
}
