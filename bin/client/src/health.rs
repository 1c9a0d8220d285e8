//! Fetches and prints the health of members.

use kritaclient::{Error, MemberHealth, condition};

use crate::connection::Target;
use crate::failure::{Failure, Result};
use crate::output::Printer;
use crate::print;

/// Prints the health of the node at `--host`, or of all members.
///
/// # Errors
/// A member is unhealthy, or rejected the request.
pub fn check(target: &Target, all: bool, print: &mut Printer<'_>) -> Result {
    let members = fetch_health(target, all)?;
    print::health(print, &members)?;
    require_healthy(&members)
}

/// Converts the members' health to the command's result.
///
/// # Errors
/// A member is unhealthy, or rejected the request.
pub fn require_healthy(members: &[MemberHealth]) -> Result {
    check_access(members)?;
    let all_healthy = !members.is_empty() && members.iter().all(print::is_healthy);
    if all_healthy { Ok(()) } else { Err(Failure::Unhealthy) }
}

/// Fails if a member rejected the token or the client's configuration. Returns the first such error.
pub(crate) fn check_access(members: &[MemberHealth]) -> Result {
    let mut errors = members.iter().filter_map(|member| member.status.as_ref().err());
    errors.find(|error| print::is_refusal(error)).map_or(Ok(()), |error| Err(error.clone().into()))
}

/// The health of the node at `--host`, or of all members, including unreachable ones.
pub(crate) fn fetch_health(target: &Target, all: bool) -> Result<Vec<MemberHealth>> {
    let mut members = fetch_statuses(target, all)?;
    // If only one node is checked, keep the problems that it reports about its peers: they are the only sign that
    // another node is down.
    if all {
        let lost: Vec<MemberHealth> =
            members.iter().filter(|member| is_unreachable(member)).cloned().collect();
        members.iter_mut().for_each(|member| drop_problems_about(member, &lost));
    }
    Ok(members)
}

fn is_unreachable(member: &MemberHealth) -> bool {
    member.status.as_ref().is_err_and(|error| !print::is_refusal(error))
}

/// Removes each of a member's problems that only says that a member in `lost` is unreachable.
fn drop_problems_about(member: &mut MemberHealth, lost: &[MemberHealth]) {
    let Ok(status) = &mut member.status else { return };
    status.problems =
        condition::own_problems(status, |number| lost.iter().any(|it| it.node_number == number));
}

fn fetch_statuses(target: &Target, all: bool) -> Result<Vec<MemberHealth>> {
    let address = target.address();
    match target.client() {
        Ok(client) if all => Ok(client.health()?),
        Ok(client) => Ok(vec![member(&address, client.node_status(&address))?]),
        // No node responded, so all configured nodes are reported as unreachable.
        Err(Failure::Krita(error)) => {
            let addresses = if all { target.addresses() } else { vec![address] };
            addresses.iter().map(|address| member(address, Err(error.clone()))).collect()
        }
        Err(other) => Err(other),
    }
}

/// Converts one node's response to its health. An unavailable node is reported as unhealthy; any other error fails the
/// command.
fn member(address: &str, status: Result<kritaclient::v1::NodeStatusReply, Error>) -> Result<MemberHealth> {
    if let Err(error) = &status
        && !matches!(error, Error::Unavailable(_))
    {
        return Err(error.clone().into());
    }
    let node = status.as_ref().ok().and_then(|status| status.node.clone()).unwrap_or_default();
    Ok(MemberHealth {
        node_number: node.node_number,
        node_id: node.node_id,
        address: address.to_owned(),
        status,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use kritaclient::ErrorCode;

    #[test]
    fn down_member_does_not_make_its_peers_unhealthy() {
        let problems = ["cannot talk to n2 at h:2: refused", "cannot talk to n3 at h:3: refused"];
        let about = |(node_number, text): (u32, &str)| kritaclient::v1::PeerProblem {
            node_number,
            problem: text.to_owned(),
        };
        let peer_problems = (2..).zip(problems).map(about).collect();
        let status = kritaclient::v1::NodeStatusReply {
            state: "serving".to_owned(),
            problems: problems.map(str::to_owned).to_vec(),
            condition: Some(kritaclient::v1::NodeCondition { peer_problems, ..Default::default() }),
            ..Default::default()
        };
        let mut healthy = MemberHealth { node_number: 1, ..member("h:1", Ok(status)).unwrap() };
        let gone = |number| MemberHealth {
            node_number: number,
            ..member("h", Err(Error::new(ErrorCode::Unavailable, "no route"))).unwrap()
        };
        drop_problems_about(&mut healthy, &[gone(3)]);
        assert_eq!(
            healthy.status.as_ref().unwrap().problems,
            problems[..1],
            "n2 is up, so the link is broken"
        );
        assert!(!print::is_healthy(&healthy));
        drop_problems_about(&mut healthy, &[gone(2), gone(3)]);
        assert!(print::is_healthy(&healthy));
    }

    #[test]
    fn rejected_token_is_not_a_health_problem() {
        let denied = Error::new(ErrorCode::Unauthenticated, "who are you");
        assert!(matches!(member("a", Err(denied.clone())), Err(Failure::Krita(Error::Denied(_)))));
        let gone = member("a", Err(Error::new(ErrorCode::Unavailable, "no route"))).unwrap();
        assert!(!print::is_healthy(&gone));
        assert!(matches!(require_healthy(std::slice::from_ref(&gone)), Err(Failure::Unhealthy)));
        let refusing = MemberHealth { status: Err(denied), ..gone.clone() };
        assert!(matches!(require_healthy(&[gone, refusing]), Err(Failure::Krita(Error::Denied(_)))));
    }
}
