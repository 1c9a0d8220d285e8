//! Renders the outcomes of all cases as the table in `tests/golden/corruption.txt`.

use std::collections::BTreeMap;
use std::fmt::Write;

use super::{Case, Damage, GAP_MAX, HEALS_WITHIN, Location, Outcome, Role, Timing};

/// The text of the golden file.
pub fn render(outcomes: &BTreeMap<Case, Outcome>) -> String {
    let mut text = format!(
        "The corruption matrix. Regenerate it with: KRITA_BLESS=1 cargo test -p krita-simulation corruption::\n\
         \n\
         Each case corrupts one location on one node of three, while the node is stopped or while it runs.\n\
         Clients must read no wrong value and miss no acknowledged write, and no shard may be unavailable for {} s.\n\
         \"heals\": within {} s and without intervention, all replicas are equal and the node serves from its disk.\n\
         \n\
         | place | damage | leader, at rest | leader, running | follower, at rest | follower, running |\n\
         |---|---|---|---|---|---|\n",
        GAP_MAX.as_secs(),
        HEALS_WITHIN.as_secs()
    );
    for location in Location::ALL {
        for damage in Damage::ALL {
            let _ = write!(text, "| {} | {} |", location.name(), damage.name());
            for role in [Role::Leader, Role::Follower] {
                for timing in [Timing::AtRest, Timing::Running] {
                    let outcome = outcomes.get(&Case { location, damage, role, timing });
                    let _ = write!(text, " {} |", outcome.map_or("-".to_owned(), cell));
                }
            }
            text.push('\n');
        }
    }
    text
}

fn cell(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Absent => "no such place".to_owned(),
        Outcome::Heals { restarts: 0 } => "heals".to_owned(),
        Outcome::Heals { restarts: 1 } => "heals, 1 restart".to_owned(),
        Outcome::Heals { restarts } => format!("heals, {restarts} restarts"),
        Outcome::Refuses { .. } => "refuses".to_owned(),
        Outcome::ReadsFail => "reads fail".to_owned(),
        Outcome::StaysOut { .. } => "stays out".to_owned(),
    }
}
