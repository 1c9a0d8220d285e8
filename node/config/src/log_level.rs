//! What to log, in the words of other programs too. The subscriber takes a word that it does not know for the name of a
//! part of the program, and is silent about all others.

use strsim::levenshtein;

/// The levels, each with what else it is called.
const LEVELS: [(&str, &[&str]); 6] = [
    ("off", &["none"]),
    ("error", &["err", "critical", "crit", "fatal"]),
    ("warn", &["warning"]),
    ("info", &["information", "notice"]),
    ("debug", &["verbose"]),
    ("trace", &["all"]),
];

/// The text as the subscriber wants it; `None` if a level is meant and none is there.
pub fn filter(text: &str) -> Option<String> {
    if text.contains('{') {
        // Fields have commas and equals signs of their own; whoever writes them knows the form.
        return Some(text.to_owned());
    }
    let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
    let directives: Vec<String> = parts.map(directive).collect::<Option<_>>()?;
    (!directives.is_empty()).then(|| directives.join(","))
}

/// A level, or a target with or without one.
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
    fn levels_have_several_names_and_one_meaning() {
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
