//! Normalizes `log_level`, and accepts the level names of other programs. The tracing subscriber would treat an unknown
//! word as a target name, and silently disable all other logging.

use strsim::levenshtein;

/// The levels, each with its aliases.
const LEVELS: [(&str, &[&str]); 6] = [
    ("off", &["none"]),
    ("error", &["err", "critical", "crit", "fatal"]),
    ("warn", &["warning"]),
    ("info", &["information", "notice"]),
    ("debug", &["verbose"]),
    ("trace", &["all"]),
];

/// Converts a value to the subscriber's filter syntax; `None` if it is empty or has an invalid level.
pub fn filter(text: &str) -> Option<String> {
    if text.contains('{') {
        // Field filters contain their own commas and equals signs, so pass this advanced syntax through unchanged.
        return Some(text.to_owned());
    }
    let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
    let directives: Vec<String> = parts.map(directive).collect::<Option<_>>()?;
    (!directives.is_empty()).then(|| directives.join(","))
}

/// Normalizes one directive: a level, a target, or `target=level`.
fn directive(text: &str) -> Option<String> {
    if let Some(level) = level(text) {
        return Some(level.to_owned());
    }
    match text.rsplit_once('=') {
        Some((target, word)) => Some(format!("{}={}", target.trim(), level(word.trim())?)),
        None => {
            let is_misspelt = LEVELS.iter().any(|(name, _)| levenshtein(&text.to_lowercase(), name) <= 2);
            (!is_misspelt).then(|| text.to_owned())
        }
    }
}

fn level(word: &str) -> Option<&'static str> {
    let word = word.to_lowercase();
    let numbered = word.parse::<usize>().ok().and_then(|number| LEVELS.get(number));
    let found = LEVELS.iter().find(|(name, others)| *name == word || others.contains(&word.as_str()));
    found.or(numbered).map(|(name, _)| *name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn level_aliases_are_normalized() {
        for (text, wanted) in [
            ("warning", Some("warn")),
            ("WARN", Some("warn")),
            ("Critical", Some("error")),
            ("3", Some("info")),
            ("info, krita_node=Warning", Some("info,krita_node=warn")),
            ("krita_node", Some("krita_node")),
            ("krita_node[request{key=1,by=2}]=debug", Some("krita_node[request{key=1,by=2}]=debug")),
            ("info,", Some("info")),
            ("inof", None),
            ("krita_node=loud", None),
            ("", None),
        ] {
            assert_eq!(filter(text).as_deref(), wanted, "{text}");
        }
    }
}
