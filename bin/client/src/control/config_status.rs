//! `kritactl config status`: shows whether each node has loaded its current configuration.

use kritaclient::{MemberHealth, v1};
use serde_json::{Value, json};

use crate::connection::Target;
use crate::failure::{Failure, Result};
use crate::health::{fetch_health, require_healthy};
use crate::output::Printer;

/// Prints the configuration status of every member.
pub(super) fn status(target: &Target, print: &mut Printer<'_>) -> Result {
    let members = fetch_health(target, true)?;
    for member in &members {
        print.item(|out| writeln!(out, "{}  {}", member.node_id, text(member)), || value(member))?;
    }
    print.end_list()?;
    let refuses = |member: &MemberHealth| config(member).is_some_and(|config| !config.refused.is_empty());
    match members.iter().any(refuses) {
        true => Err(Failure::Unhealthy),
        false => require_healthy(&members),
    }
}

fn config(member: &MemberHealth) -> Option<&v1::ConfigStatus> {
    member.status.as_ref().ok()?.config.as_ref()
}

fn text(member: &MemberHealth) -> String {
    let Some(config) = config(member) else {
        let error = member.status.as_ref().err().map(ToString::to_string);
        return error.unwrap_or_else(|| "unknown: the node runs an older version".to_owned());
    };
    let state = match (config.refused.as_str(), config.waiting.as_slice()) {
        ("", []) => "as its files say".to_owned(),
        ("", waiting) => format!("a restart is needed for {}", waiting.join(", ")),
        (refused, _) => format!("goes on as before: {}", refused.replace('\n', "; ")),
    };
    format!("{state} (changes taken up since its start: {})", config.changes)
}

fn value(member: &MemberHealth) -> Value {
    let config = config(member);
    json!({
        "node": member.node_id,
        "changes": config.map(|config| config.changes),
        "waiting": config.map(|config| config.waiting.clone()),
        "refused": config.map(|config| config.refused.clone()).filter(|refused| !refused.is_empty()),
    })
}
