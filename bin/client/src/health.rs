//! Asks members how they are, and prints what they say.

use kritaclient::{Error, MemberHealth, condition};

use crate::connection::Target;
use crate::failure::Failure;
use crate::output::Printer;
use crate::print;

/// Prints how the named node is, or all members of its cluster.
///
/// # Errors
/// A member is not healthy, or refused to say.
pub fn check(target: &Target, all: bool, print: &mut Printer<'_>) -> Result<(), Failure> {
    let members = ask(target, all)?;
    print::health(print, &members)?;
    judge(&members)
}

/// How members that have been printed end the command.
///
/// # Errors
/// A member is not healthy, or refused to say.
pub fn judge(members: &[MemberHealth]) -> Result<(), Failure> {
    check_access(members)?;
    let all_healthy = !members.is_empty() && members.iter().all(print::is_healthy);
    if all_healthy { Ok(()) } else { Err(Failure::Unhealthy) }
}

/// Fails with the first error by which a member rejected the token or the client's configuration.
pub(crate) fn check_access(members: &[MemberHealth]) -> Result<(), Failure> {
    let mut errors = members.iter().filter_map(|member| member.status.as_ref().err());
    errors.find(|error| print::is_refusal(error)).map_or(Ok(()), |error| Err(error.clone().into()))
}

/// How the named node is, or all members of its cluster. A node that is not reached is among them.
pub(crate) fn ask(target: &Target, all: bool) -> Result<Vec<MemberHealth>, Failure> {
    let mut members = ask_each(target, all)?;
    // Who polls one node alone hears of the others by its problems only.
    if all {
        let lost: Vec<MemberHealth> = members.iter().filter(|member| is_lost(member)).cloned().collect();
        members.iter_mut().for_each(|member| settle(member, &lost));
    }
    Ok(members)
}

fn is_lost(member: &MemberHealth) -> bool {
    member.status.as_ref().is_err_and(|error| !print::is_refusal(error))
}

/// Removes the problems of a member that only report the `lost` members.
fn settle(member: &mut MemberHealth, lost: &[MemberHealth]) {
    let Ok(status) = &mut member.status else { return };
    status.problems =
        condition::own_problems(status, |number| lost.iter().any(|it| it.node_number == number));
}

fn ask_each(target: &Target, all: bool) -> Result<Vec<MemberHealth>, Failure> {
    let address = target.address();
    match target.client() {
        Ok(client) if all => Ok(client.health()?),
        Ok(client) => Ok(vec![member(&address, client.node_status(&address))?]),
        // Nobody answers: then all that were named are unreachable.
        Err(Failure::Krita(error)) => {
            let addresses = if all { target.addresses() } else { vec![address] };
            addresses.iter().map(|address| member(address, Err(error.clone()))).collect()
        }
        Err(other) => Err(other),
    }
}

/// One node asked directly. Only what says something of its health is its state; the rest is the caller's error.
fn member(
    address: &str,
    status: Result<kritaclient::v1::NodeStatusReply, Error>,
) -> Result<MemberHealth, Failure> {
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
    fn who_is_down_makes_nobody_else_ill() {
        let peer = |number: u32| kritaclient::v1::PeerStatus {
            node_number: number,
            node_id: format!("n{number}"),
            address: format!("h:{number}"),
            ..Default::default()
        };
        let problems = ["cannot talk to n2 at h:2: refused", "cannot talk to n3 at h:3: refused"];
        let status = kritaclient::v1::NodeStatusReply {
            state: "serving".to_owned(),
            problems: problems.map(str::to_owned).to_vec(),
            peers: vec![peer(2), peer(3)],
            ..Default::default()
        };
        let mut well = MemberHealth { node_number: 1, ..member("h:1", Ok(status)).unwrap() };
        let gone = |number| MemberHealth {
            node_number: number,
            ..member("h", Err(Error::new(ErrorCode::Unavailable, "no route"))).unwrap()
        };
        settle(&mut well, &[gone(3)]);
        assert_eq!(well.status.as_ref().unwrap().problems, problems[..1], "n2 answers us: the way is broken");
        assert!(!print::is_healthy(&well));
        settle(&mut well, &[gone(2), gone(3)]);
        assert!(print::is_healthy(&well));
    }

    #[test]
    fn a_refused_token_is_no_statement_about_health() {
        let denied = Error::new(ErrorCode::Unauthenticated, "who are you");
        assert!(matches!(member("a", Err(denied.clone())), Err(Failure::Krita(Error::Denied(_)))));
        let gone = member("a", Err(Error::new(ErrorCode::Unavailable, "no route"))).unwrap();
        assert!(!print::is_healthy(&gone));
        assert!(matches!(judge(std::slice::from_ref(&gone)), Err(Failure::Unhealthy)));
        let refusing = MemberHealth { status: Err(denied), ..gone.clone() };
        assert!(matches!(judge(&[gone, refusing]), Err(Failure::Krita(Error::Denied(_)))));
    }
}
