//! The part of `kritactl status` that names the site's role, and says whether the site protects the data.

use std::io::{self, Write};

use krita_proto::protection::{Description, Loss, Protection, Role, State};
use kritaclient::MemberHealth;
use serde_json::{Value, json};

use crate::output::Style;

/// `None` if no member can tell.
pub(super) fn of(members: &[MemberHealth]) -> Option<Protection> {
    Protection::of_cluster(members.iter().flat_map(|member| &member.status))
}

pub(super) fn write_text(out: &mut dyn Write, protection: Protection, style: Style) -> io::Result<()> {
    match protection.lag_ms.filter(|_| protection.role == Role::Standby) {
        Some(lag_ms) => writeln!(out, "role: read-only standby with a lag of {} s", lag_ms / 1_000)?,
        None => writeln!(out, "role: {}", protection.role.name())?,
    }
    let name = protection.state.name();
    match protection.state {
        State::Off => writeln!(out, "protection: {name} (no continuous backup)"),
        State::Starting => writeln!(out, "protection: {}", style.doubtful(name)),
        State::Current => writeln!(out, "protection: {}", style.good(name)),
        State::Lost(loss) => {
            let Description { message, advice, .. } = loss.describe();
            writeln!(out, "protection: {}. {message}\n    {advice}", style.bad(name))
        }
    }
}

/// Adds the fields `role` and `protection` to the result, which is not healthy if protection is lost.
pub(super) fn add_to(result: &mut Value, protection: Protection) {
    let loss = protection.loss().map(Loss::describe);
    result["role"] = protection.role.name().into();
    result["protection"] = json!({
        "state": protection.state.name(),
        "lag_ms": protection.lag_ms,
        "reason": loss.map(|it| it.reason),
        "message": loss.map(|it| it.message),
        "advice": loss.map(|it| it.advice),
    });
    if protection.fails_checks() {
        result["healthy"] = false.into();
    }
}
