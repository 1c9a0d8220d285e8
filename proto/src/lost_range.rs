//! Describes a range with keys that no replica can read, for a node's status and for `kritactl`.

use crate::v1;

const PROBLEM_PREFIX: &str = "lost range: ";

/// The range as a problem in a node's status. No other problem names keys.
pub fn problem(range: &v1::SpaceRange) -> String {
    format!("{PROBLEM_PREFIX}{}", describe(range))
}

/// Removes those problems, for a reader that must not see keys.
pub fn withhold(problems: &mut Vec<String>) {
    problems.retain(|problem| !problem.starts_with(PROBLEM_PREFIX));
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

    #[test]
    fn only_the_problems_that_name_keys_are_withheld() {
        let mut problems = vec![problem(&v1::SpaceRange::default()), "shard 1 has lost keys".to_owned()];
        withhold(&mut problems);
        assert_eq!(problems, ["shard 1 has lost keys"]);
    }

    #[test]
    fn restore_command_has_only_the_plain_part_of_the_common_prefix() {
        let range = v1::SpaceRange { shard: 1, space: 0, start: "a/'x1".into(), end: "a/'x5".into() };
        assert!(describe(&range).contains("--prefix='a/' --into='restored/a/'"));
        assert!(!describe(&v1::SpaceRange { space: 4, ..range }).contains("restore"));
    }
}
