//! Checks the history of a queue.
//!
//! A write whose outcome stays unknown may have been applied at any time after its start, and excuses only what it
//! would have caused. A reply can be lost, so a job can have attempts that no worker has seen. The rules that compare
//! durations allow for the run's clock errors; all others hold however wrong the clocks are.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use krita_proto::queue::{JobEdit, scheduled_time_ms};
use krita_proto::v1::NackAction;

use super::history::{Delivery, History, Outcome, Update};
use super::{ATTEMPTS_MAX, BACKOFF_MS};
use crate::Counts;
use crate::scenario::clocks::Tolerances;

/// Checks the rules that hold at any time, and returns the violations.
pub(super) fn check(
    history: &History,
    tolerance: &Tolerances,
    full_disks: &[Range<Duration>],
    counts: &mut Counts,
) -> Vec<String> {
    let mut checker = Checker { history, tolerance, full_disks, counts, violations: Vec::new() };
    let mut ordered: Vec<&Delivery> = history.deliveries.iter().collect();
    ordered.sort_by_key(|delivery| delivery.version);
    let mut groups: BTreeMap<&str, Vec<&Delivery>> = BTreeMap::new();
    for delivery in ordered.iter().copied() {
        checker.check_receipt(delivery);
        groups.entry(history.jobs[delivery.job].send.group.as_str()).or_default().push(delivery);
    }
    for job in 0..history.jobs.len() {
        let deliveries: Vec<&Delivery> = ordered.iter().copied().filter(|it| it.job == job).collect();
        checker.check_job(job, &deliveries);
        checker.check_edit(job, &deliveries);
    }
    groups.remove("");
    for deliveries in groups.values() {
        checker.check_group(deliveries);
    }
    checker.check_deduplication();
    checker.violations
}

/// Checks that no job was lost, once the dead letters have been redriven and the queue is empty.
pub(super) fn check_completion(history: &History) -> Vec<String> {
    let (duplicates, mut violations) = (history.duplicates(), Vec::new());
    for (number, job) in history.jobs.iter().enumerate() {
        let same = duplicates.get(&(job.send.group.as_str(), job.send.deduplication_id.as_str()));
        let must_complete = history.has_appeared(number)
            || (history.writes[job.write].outcome == Outcome::Applied
                && !same.is_some_and(|same| same.iter().any(|other| history.has_appeared(*other))));
        // An unknown ack that precedes another delivery was not applied.
        let last = history.deliveries_of(number).max_by_key(|delivery| delivery.version);
        let is_complete = last.is_some_and(|last| may_have(history, last, |update| update == Update::Ack));
        if must_complete && !is_complete && !history.may_be_canceled(number) {
            violations.push(format!("job {number} ({}) is lost; its last delivery is {last:?}", job.send.id));
        }
    }
    violations
}

struct Checker<'a> {
    history: &'a History,
    tolerance: &'a Tolerances,
    full_disks: &'a [Range<Duration>],
    counts: &'a mut Counts,
    violations: Vec<String>,
}

impl Checker<'_> {
    /// A receipt is accepted until its timeout or its first ack or nack, and never afterwards.
    fn check_receipt(&mut self, delivery: &Delivery) {
        // The bounds of the time at which the claim ends.
        let mut earliest = self.claimed_after(delivery) + delivery.visibility;
        let mut latest = delivery.received + delivery.visibility;
        let mut has_ended = false;
        for (update, write) in self.history.updates(delivery) {
            let late = self.tolerance.during(write.started..write.ended).late;
            match write.outcome {
                Outcome::Applied if has_ended => self.report("a used receipt is accepted", &[delivery]),
                Outcome::Applied if write.started > latest.saturating_add(late) => {
                    self.report("a receipt is accepted after its timeout", &[delivery]);
                }
                Outcome::Lost if !has_ended && self.is_before(delivery.requested..write.ended, earliest) => {
                    self.report("a valid receipt is refused", &[delivery]);
                }
                Outcome::Applied | Outcome::Lost | Outcome::NotApplied | Outcome::Unknown => {}
            }
            match update {
                _ if write.outcome != Outcome::Applied => {}
                Update::Extend { visibility_ms } => {
                    let visibility = Duration::from_millis(visibility_ms.into());
                    (earliest, latest) = (write.started + visibility, write.ended.saturating_add(visibility));
                }
                Update::Ack | Update::Nack { .. } => has_ended = true,
            }
        }
    }

    /// `deliveries` are those of the job, in order.
    fn check_job(&mut self, number: usize, deliveries: &[&Delivery]) {
        let (history, job) = (self.history, &self.history.jobs[number]);
        let send = history.writes[job.write];
        if history.has_appeared(number) && !send.may_be_applied() {
            self.report(&format!("job {number} exists although its send is {send:?}"), deliveries);
        }
        // A time is in log time, so the workers check it.
        let is_scheduled = scheduled_time_ms(job.send.delay_ms).is_some();
        let delay_ms = if is_scheduled { 0 } else { job.send.delay_ms };
        let due = send.started + Duration::from_millis(delay_ms);
        let mut unedited = deliveries.iter().filter(|it| !history.is_edited_before(number, it.version));
        if unedited.any(|delivery| self.is_before(send.started..delivery.received, due)) {
            self.report(&format!("a job is delivered before its delay ends at {due:?}"), deliveries);
        }
        self.counts.add("delayed jobs", u64::from(delay_ms > 0 && !deliveries.is_empty()));
        self.counts.add("scheduled jobs", u64::from(is_scheduled && !deliveries.is_empty()));
        if deliveries.iter().any(|delivery| !(1..=ATTEMPTS_MAX).contains(&delivery.attempts)) {
            self.report("the attempts of a job are out of bounds", deliveries);
        }
        for attempts in &job.deaths {
            let is_rejected = |it: &&Delivery| {
                it.attempts == *attempts && may_have(history, it, is_nack(NackAction::DeadLetter))
            };
            if *attempts != ATTEMPTS_MAX && !deliveries.iter().any(is_rejected) {
                self.report(&format!("job {number} is a dead letter after {attempts} attempts"), deliveries);
            }
        }
        self.counts.add("jobs that used up their attempts", u64::from(job.deaths.contains(&ATTEMPTS_MAX)));
        for pair in deliveries.windows(2) {
            let (before, after) = (pair[0], pair[1]);
            self.counts.add("redeliveries", 1);
            self.check_handover(before, after);
            if has(history, before, |update| update == Update::Ack) {
                self.report("an acknowledged job is delivered again", pair);
            }
            // A timeout does not count if the claim was in flight while a disk was full.
            let meets_full_disk = self
                .full_disks
                .iter()
                .any(|full| full.start <= after.received && before.requested <= full.end);
            let is_timeout_counted = !before.may_be_prefetched && !meets_full_disk;
            let is_counted = !may_have(history, before, is_nack(NackAction::Release))
                && (is_timeout_counted || has(history, before, is_nack(NackAction::Retry)));
            let is_next_attempt = after.attempts >= before.attempts + u32::from(is_counted)
                && !has(history, before, is_nack(NackAction::DeadLetter));
            if !is_next_attempt && !job.is_redriven_by(after.received) {
                self.report("a job is delivered again although its attempt was not counted", pair);
            }
        }
    }

    /// A canceled job is never claimed again, and a rescheduled one not before its time.
    fn check_edit(&mut self, number: usize, deliveries: &[&Delivery]) {
        let Some(edit) = self.history.edit_of(number) else { return };
        let write = self.history.writes[edit.write];
        for delivery in
            deliveries.iter().filter(|it| write.outcome == Outcome::Applied && it.version > edit.version)
        {
            let is_allowed = matches!(edit.kind, JobEdit::Reschedule(delay_ms)
                if !self.is_before(write.started..delivery.received, write.started + Duration::from_millis(delay_ms)));
            if !is_allowed {
                self.report(&format!("a job is delivered despite {edit:?}"), &[delivery]);
            }
        }
    }

    /// `deliveries` are those of one group, in order.
    fn check_group(&mut self, deliveries: &[&Delivery]) {
        let history = self.history;
        for pair in deliveries.windows(2).filter(|pair| pair[0].job != pair[1].job) {
            self.counts.add("handovers in groups", 1);
            self.check_handover(pair[0], pair[1]);
        }
        // A redriven or scheduled job joins the end of its group, at a time that the clients do not know.
        let mut turns = deliveries.to_vec();
        turns.retain(|delivery| !history.jobs[delivery.job].is_redriven_by(delivery.received));
        turns.retain(|delivery| !history.is_edited_before(delivery.job, delivery.version));
        turns.dedup_by_key(|delivery| delivery.job);
        for (position, before) in turns.iter().copied().enumerate() {
            let is_overtaken =
                |after: &&Delivery| after.job == before.job || self.precedes(after.job, before.job);
            if let Some(after) = turns[position + 1..].iter().copied().find(is_overtaken) {
                self.report("a group is out of order", &[before, after]);
            }
        }
    }

    /// The claim `before` must have ended, and the delay of its nack too, when `after` is claimed.
    fn check_handover(&mut self, before: &Delivery, after: &Delivery) {
        let mut is_overlap = before.version == after.version;
        let mut earliest = self.claimed_after(before) + before.visibility;
        for (update, write) in self.history.updates(before) {
            // An edit ends the delay of a nack.
            let is_cut_short = matches!(update, Update::Nack { .. })
                && self
                    .history
                    .edit_of(before.job)
                    .is_some_and(|edit| (before.version..after.version).contains(&edit.version));
            let end = write.started
                + if is_cut_short { Duration::ZERO } else { hidden_for(update, before.attempts) };
            match write.outcome {
                Outcome::Applied => {
                    earliest = end;
                    is_overlap |= write.started > after.received;
                }
                Outcome::Unknown => earliest = earliest.min(end),
                Outcome::Lost | Outcome::NotApplied => {}
            }
        }
        if is_overlap || self.is_before(before.requested..after.received, earliest) {
            self.report("a job is delivered while it or its group is held", &[before, after]);
        }
    }

    fn check_deduplication(&mut self) {
        let history = self.history;
        for jobs in history.duplicates().into_values() {
            let (appeared, others): (Vec<usize>, Vec<usize>) =
                jobs.into_iter().partition(|job| history.has_appeared(*job));
            // A cancellation frees the id.
            if appeared.iter().filter(|job| !history.may_be_canceled(**job)).count() > 1 {
                self.report(&format!("jobs {appeared:?} have one deduplication id"), &[]);
            }
            let is_sent = |job: &usize| history.writes[history.jobs[*job].write].outcome == Outcome::Applied;
            self.counts.add("dropped duplicates", others.into_iter().filter(is_sent).count() as u64);
        }
    }

    /// Whether a job is known to have joined its group before another.
    fn precedes(&self, job: usize, other: usize) -> bool {
        let History { jobs, writes, .. } = self.history;
        match jobs[job].write == jobs[other].write {
            _ if [job, other].iter().any(|it| scheduled_time_ms(jobs[*it].send.delay_ms).is_some()) => false,
            true => job < other,
            false => writes[jobs[job].write].ended < writes[jobs[other].write].started,
        }
    }

    /// A lower bound of the time of a claim.
    fn claimed_after(&self, delivery: &Delivery) -> Duration {
        delivery.requested.max(self.history.writes[self.history.jobs[delivery.job].write].started)
    }

    /// Whether the period in which `deadline` was set ends before it, by more than the clock errors explain.
    fn is_before(&self, period: Range<Duration>, deadline: Duration) -> bool {
        period.end.saturating_add(self.tolerance.during(period).early) < deadline
    }

    fn report(&mut self, problem: &str, deliveries: &[&Delivery]) {
        let details: Vec<_> = deliveries.iter().map(|it| (it, self.history.updates(it))).collect();
        self.violations.push(format!("{problem}: {details:?}"));
    }
}

/// For how long after an update neither the job nor any other of its group can be claimed.
fn hidden_for(update: Update, attempts: u32) -> Duration {
    Duration::from_millis(match update {
        Update::Extend { visibility_ms } => visibility_ms.into(),
        Update::Nack { action: NackAction::Release, delay_ms } => delay_ms.unwrap_or(0),
        Update::Nack { action: NackAction::Retry, delay_ms } if attempts < ATTEMPTS_MAX => {
            delay_ms.unwrap_or(BACKOFF_MS << attempts.saturating_sub(1))
        }
        Update::Ack | Update::Nack { .. } => 0,
    })
}

fn is_nack(wanted: NackAction) -> impl Fn(Update) -> bool {
    move |update| matches!(update, Update::Nack { action, .. } if action == wanted)
}

/// Whether such an update was applied.
fn has(history: &History, delivery: &Delivery, is_wanted: impl Fn(Update) -> bool) -> bool {
    let updates = history.updates(delivery);
    updates.into_iter().any(|(update, write)| is_wanted(update) && write.outcome == Outcome::Applied)
}

/// Whether such an update was applied, or has an unknown outcome.
fn may_have(history: &History, delivery: &Delivery, is_wanted: impl Fn(Update) -> bool) -> bool {
    history.updates(delivery).into_iter().any(|(update, write)| is_wanted(update) && write.may_be_applied())
}
