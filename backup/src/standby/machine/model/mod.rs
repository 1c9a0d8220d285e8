//! Checks the machine in every order of its steps, within bounds.
//!
//! Two operators run commands at the same time, beside each site's follower and archiver. Any process can be killed
//! between any two steps, any number of times, and a service then starts again. [`Bounds`] limit only the commands,
//! the writes and the faults. Run with `--nocapture` to see the numbers of states.

#![allow(clippy::print_stdout, reason = "the tests report the size of each search")]

mod search;
mod world;

use search::Search;
use world::Event;

use super::promotion::Kind;
use crate::standby::OnDivergence;

const EAST: usize = 0;
const WEST: usize = 1;

/// The first four are those of the module above.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Rule {
    OneWriter,
    NoWriteLost,
    NoDiscardWithoutConsent,
    /// Unless something is lost, the advice also forces nothing, and ends with a standby that follows.
    StatusLeadsBack,
    PromotionIsNotDisplaced,
    WrongLocationChangesNothing,
    OldPrimaryDemotesItself,
    HealthyPrimaryStays,
    AdviceKeepsArchivedWrites,
}

/// A protection that the world disables, to show that the search then finds the race.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    NoCommit,
    NoCensus,
    FlagCoversAll,
    NoLease,
    NoLocationCheck,
    OfferCountsAsCommit,
    NoMarker,
    NoConfirmation,
    NoRetraction,
    NoSalvage,
    OnlyNewestTimeline,
    FlagIsNotRecorded,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Command {
    Demote,
    Undo,
    ForceUndo,
    Promote(Kind),
    PromoteIncomplete(Kind),
    SwitchWithWrongLocation,
    Follow(OnDivergence),
}

const SWITCH: Command = Command::Promote(Kind::Planned);
const FORCE: Command = Command::Promote(Kind::Forced);

#[derive(Clone, Copy)]
struct Bounds {
    /// The commands, each with its site, that have completed before the search. East begins as the primary.
    history: &'static [(Command, usize)],
    /// The operators start up to `commands` of these, with repetitions.
    menu: &'static [(Command, usize)],
    commands: u8,
    writes: u8,
    /// Up to `faults` of these events and interruptions occur, at either site.
    events: &'static [Event],
    interrupts_calls: bool,
    faults: u8,
    /// The sites whose followers take steps during the search. Both do when the advice is tried.
    followers: &'static [usize],
    /// The flag that has stayed in the followers' services.
    service_flag: OnDivergence,
}

const ONE_SWITCH: Bounds = Bounds {
    history: &[],
    menu: &[(SWITCH, WEST)],
    commands: 1,
    writes: 1,
    events: &[],
    interrupts_calls: false,
    faults: 1,
    followers: &[],
    service_flag: OnDivergence::Refuse,
};

const EVERYTHING: Bounds = Bounds {
    menu: &[
        (SWITCH, EAST),
        (SWITCH, WEST),
        (FORCE, EAST),
        (FORCE, WEST),
        (Command::Promote(Kind::Offline), EAST),
        (Command::Promote(Kind::Offline), WEST),
        (Command::PromoteIncomplete(Kind::Forced), EAST),
        (Command::PromoteIncomplete(Kind::Forced), WEST),
        (Command::Demote, EAST),
        (Command::Demote, WEST),
        (Command::Undo, EAST),
        (Command::Undo, WEST),
        (Command::ForceUndo, EAST),
        (Command::ForceUndo, WEST),
        (Command::Follow(OnDivergence::Discard), EAST),
        (Command::Follow(OnDivergence::Discard), WEST),
    ],
    events: &[
        Event::LoseSite,
        Event::LoseLocation,
        Event::LoseDisks,
        Event::RollBackData,
        Event::RollBackRole,
        Event::RollBackDemotion,
        Event::ExpireLease,
    ],
    interrupts_calls: true,
    ..ONE_SWITCH
};

/// West is the primary, and both services have a leftover flag.
const AFTER_A_SWITCH: Bounds =
    Bounds { history: &[(SWITCH, WEST)], service_flag: OnDivergence::Discard, ..EVERYTHING };

fn assert_safe(bounds: Bounds) {
    match Search::run(&bounds, None) {
        Ok(states) => println!("{states} states"),
        Err((rule, path)) => panic!("{rule:?} is broken by:\n{path}"),
    }
}

/// Checks that every rule holds, and that `rule` is broken with the bug.
fn assert_fixed(bug: Bug, rule: Rule, bounds: Bounds) {
    assert_safe(bounds);
    let (broken, path) = Search::run(&bounds, Some(bug)).expect_err("the search must find the bug");
    assert_eq!(broken, rule, "{path}");
}

#[test]
fn undo_during_a_switch() {
    let menu = &[(SWITCH, WEST), (Command::Undo, EAST)];
    assert_fixed(Bug::NoCommit, Rule::OneWriter, Bounds { menu, commands: 2, writes: 0, ..ONE_SWITCH });
}

#[test]
fn switch_after_standby_recovery() {
    assert_fixed(Bug::NoCensus, Rule::NoWriteLost, Bounds { events: &[Event::RollBackData], ..ONE_SWITCH });
}

#[test]
fn empty_primary_does_not_erase_the_standby() {
    let bounds = Bounds {
        commands: 0,
        events: &[Event::LoseDisks],
        followers: &[WEST],
        service_flag: OnDivergence::Discard,
        ..ONE_SWITCH
    };
    assert_fixed(Bug::FlagCoversAll, Rule::NoDiscardWithoutConsent, bounds);
}

#[test]
fn slow_promotion_is_not_displaced() {
    let bounds = Bounds { menu: &[(FORCE, WEST)], followers: &[WEST], ..ONE_SWITCH };
    assert_fixed(Bug::NoLease, Rule::PromotionIsNotDisplaced, bounds);
}

#[test]
fn switch_checks_its_location_first() {
    let bounds = Bounds { menu: &[(Command::SwitchWithWrongLocation, WEST)], ..ONE_SWITCH };
    assert_fixed(Bug::NoLocationCheck, Rule::WrongLocationChangesNothing, bounds);
}

#[test]
fn fail_back_after_an_unfinished_switch() {
    let bounds = Bounds { menu: &[(SWITCH, WEST), (FORCE, WEST)], commands: 2, ..ONE_SWITCH };
    assert_fixed(Bug::OfferCountsAsCommit, Rule::StatusLeadsBack, bounds);
}

#[test]
fn fail_back_skips_an_outdated_timeline() {
    let bounds = Bounds {
        history: &[(SWITCH, WEST)],
        menu: &[(FORCE, EAST), (Command::Demote, WEST)],
        commands: 2,
        writes: 0,
        followers: &[WEST],
        service_flag: OnDivergence::Discard,
        ..ONE_SWITCH
    };
    assert_fixed(Bug::FlagCoversAll, Rule::NoDiscardWithoutConsent, bounds);
}

#[test]
fn old_primary_demotes_itself_and_keeps_its_writes() {
    let bounds = Bounds {
        menu: &[(FORCE, WEST)],
        events: &[Event::LoseSite],
        followers: &[EAST],
        service_flag: OnDivergence::Discard,
        ..ONE_SWITCH
    };
    assert_fixed(Bug::NoMarker, Rule::OldPrimaryDemotesItself, bounds);
}

#[test]
fn primary_that_forgets_its_promotion_keeps_its_writes() {
    let bounds = Bounds { events: &[Event::RollBackRole], ..ONE_SWITCH };
    assert_fixed(Bug::NoMarker, Rule::NoDiscardWithoutConsent, bounds);
}

#[test]
fn old_primary_that_forgets_its_demotion_is_demoted_again() {
    let bounds = Bounds { events: &[Event::RollBackDemotion], writes: 0, ..ONE_SWITCH };
    assert_fixed(Bug::NoMarker, Rule::OldPrimaryDemotesItself, bounds);
}

#[test]
fn switch_notices_a_forced_undo_after_its_commit() {
    let menu = &[(SWITCH, WEST), (Command::ForceUndo, EAST)];
    assert_fixed(
        Bug::NoConfirmation,
        Rule::NoWriteLost,
        Bounds { menu, commands: 2, writes: 0, ..ONE_SWITCH },
    );
}

#[test]
fn abandoned_promotion_leaves_no_marker() {
    assert_fixed(
        Bug::NoRetraction,
        Rule::HealthyPrimaryStays,
        Bounds { menu: &[(FORCE, WEST)], ..ONE_SWITCH },
    );
}

#[test]
fn advice_keeps_the_archive_of_a_lost_successor() {
    let bounds = Bounds { events: &[Event::LoseSite], ..ONE_SWITCH };
    assert_fixed(Bug::NoSalvage, Rule::AdviceKeepsArchivedWrites, bounds);
}

#[test]
fn advice_keeps_the_archive_of_a_successor_that_has_started_empty() {
    let bounds = Bounds { events: &[Event::LoseDisks], ..ONE_SWITCH };
    assert_fixed(Bug::OnlyNewestTimeline, Rule::AdviceKeepsArchivedWrites, bounds);
}

#[test]
fn restart_does_not_arm_a_leftover_flag() {
    let bounds = Bounds {
        menu: &[(Command::Promote(Kind::Offline), WEST), (Command::Demote, EAST)],
        commands: 2,
        followers: &[EAST],
        service_flag: OnDivergence::Discard,
        ..ONE_SWITCH
    };
    assert_fixed(Bug::FlagIsNotRecorded, Rule::NoDiscardWithoutConsent, bounds);
}

#[test]
fn any_command_with_a_lost_site_and_a_lost_location() {
    let events = &[Event::LoseSite, Event::LoseLocation];
    assert_safe(Bounds { events, interrupts_calls: false, faults: 2, ..EVERYTHING });
}

#[test]
fn planned_fail_back_beside_the_follower() {
    assert_safe(Bounds { menu: &[(SWITCH, EAST)], faults: 0, followers: &[WEST], ..AFTER_A_SWITCH });
}

#[test]
fn any_command_with_any_fault() {
    assert_safe(EVERYTHING);
}

#[test]
#[ignore = "long suite"]
fn long_any_two_commands_with_a_write() {
    assert_safe(Bounds { commands: 2, faults: 0, ..EVERYTHING });
}

#[test]
#[ignore = "long suite"]
fn long_any_two_commands_with_any_fault() {
    assert_safe(Bounds { commands: 2, writes: 0, ..EVERYTHING });
}

#[test]
#[ignore = "long suite"]
fn long_any_two_commands_beside_the_follower() {
    assert_safe(Bounds { commands: 2, writes: 0, faults: 0, followers: &[WEST], ..EVERYTHING });
}

#[test]
#[ignore = "long suite"]
fn long_any_command_with_any_fault_beside_either_follower() {
    assert_safe(Bounds { followers: &[EAST], ..AFTER_A_SWITCH });
    assert_safe(Bounds { followers: &[WEST], ..AFTER_A_SWITCH });
}

#[test]
#[ignore = "long suite"]
fn long_three_commands_that_switch_and_undo() {
    let menu = &[(SWITCH, WEST), (Command::Demote, EAST), (Command::Undo, EAST)];
    assert_safe(Bounds { menu, commands: 3, ..ONE_SWITCH });
}

#[test]
#[ignore = "long suite"]
fn long_any_command_beside_both_followers() {
    assert_safe(Bounds { faults: 0, followers: &[EAST, WEST], ..AFTER_A_SWITCH });
}

#[test]
#[ignore = "long suite"]
fn long_any_command_with_any_two_faults() {
    assert_safe(Bounds { faults: 2, ..EVERYTHING });
}
