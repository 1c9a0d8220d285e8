//! Reconciles records with a fake cluster, in which a batch is atomic and responses can be lost.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use kritaclient::{ErrorCode, Expiry, v1};

use super::*;

#[derive(Default)]
struct Fake {
    keys: RefCell<BTreeMap<Bytes, Live>>,
    requests: Cell<u64>,
    /// The error of every write, and whether the write is applied nevertheless.
    fault: Cell<Option<(ErrorCode, bool)>>,
    /// A put fails if another key had its value before the batch.
    is_unique: bool,
}

impl Fake {
    fn with(keys: &[(&'static str, &'static str)]) -> Self {
        let fake = Self::default();
        keys.iter().for_each(|(key, value)| fake.set(key, Live::new((*value).into(), 1)));
        fake
    }

    fn set(&self, key: &'static str, live: Live) {
        self.keys.borrow_mut().insert(key.into(), live);
    }

    fn text(&self) -> String {
        let pair =
            |(key, live): (&Bytes, &Live)| format!("{}={}", key.escape_ascii(), live.value.escape_ascii());
        self.keys.borrow().iter().map(pair).collect::<Vec<_>>().join(" ")
    }

    /// `meanwhile` runs between the scan and the writes.
    fn restore(
        &self,
        wanted: &[Record],
        policy: Policy,
        meanwhile: impl Fn(),
    ) -> Result<Counts, BackupError> {
        let (live, mut counts) = (self.keys.borrow().clone().into_iter().map(Ok), Counts::default());
        meanwhile();
        let mut postponed = Postponed::default();
        let write =
            |steps, counts: &mut Counts| Ok(apply(self, steps, OnTimeout::Retry, counts, &mut postponed)?);
        compare(Box::new(wanted.iter().cloned().map(Ok)), live, policy, &mut counts, write)?;
        postponed.finish(self, OnTimeout::Retry, &mut counts)?;
        Ok(counts)
    }
}

impl Cluster for Fake {
    fn write(&self, operations: Vec<BatchOperation>) -> Vec<Result<(), Error>> {
        self.requests.set(self.requests.get() + 1);
        let (mut keys, count) = (self.keys.borrow().clone(), operations.len());
        for operation in operations {
            let (condition, replaced) = match operation {
                BatchOperation::Put(ExpiringPut { key, value, expiry, condition, .. }) => {
                    if self.is_unique && self.keys.borrow().values().any(|live| live.value == value) {
                        let detail = Error::new(ErrorCode::UniqueViolation, "taken").detail().clone();
                        let error = Error::UniqueViolation { index: "i".into(), key, operation: 0, detail };
                        return vec![Err(error); count];
                    }
                    let live = Live::new(value, 100 + self.requests.get());
                    let live = if expiry == Expiry::Never { live } else { expiring(live, false) };
                    (condition, keys.insert(key, live))
                }
                BatchOperation::Basic(Operation::Delete { key, condition }) => (condition, keys.remove(&key)),
                other => panic!("{other:?}"),
            };
            if condition != Condition::IfVersion(replaced.map_or(0, |live| live.version)) {
                return vec![Err(Error::new(ErrorCode::ConditionFailed, "")); count];
            }
        }
        if self.fault.get().is_none_or(|(_, is_applied)| is_applied) {
            self.keys.replace(keys);
        }
        vec![self.fault.get().map_or(Ok(()), |(code, _)| Err(Error::new(code, ""))); count]
    }

    fn read(&self, keys: Vec<Bytes>) -> Vec<Result<Option<Live>, Error>> {
        keys.iter().map(|key| Ok(self.keys.borrow().get(key).cloned())).collect()
    }
}

/// Adds the deadline 900.
fn expiring(mut live: Live, lease: bool) -> Live {
    live.deadline = Some(v1::Deadline { at_ms: 900, remaining_ms: 1, lease }.into());
    live
}

fn lease() -> Live {
    expiring(Live::new("holder".into(), 7), true)
}

fn records(keys: &[&'static str]) -> Vec<Record> {
    keys.iter().map(|key| Record::new((*key).into(), 1, "old".into())).collect()
}

#[test]
fn policy_decides_about_existing_keys_and_a_repetition_writes_nothing() {
    let both = Counts { created: 1, unchanged: 1, ..Counts::default() };
    for (policy, text, counts) in [
        (Policy::Replace, "b=old c=old d=old", Counts { overwritten: 1, deleted: 2, ..both }),
        (Policy::Merge, "a=new b=old c=old d=old e=", Counts { overwritten: 1, kept: 2, ..both }),
        (Policy::Keep, "a=new b=old c=new d=old e=", Counts { kept: 3, ..both }),
    ] {
        let (fake, wanted) =
            (Fake::with(&[("a", "new"), ("b", "old"), ("c", "new"), ("e", "")]), records(&["b", "c", "d"]));
        assert_eq!((fake.restore(&wanted, policy, || ()).unwrap(), &*fake.text()), (counts, text));
        assert_eq!(fake.keys.borrow()["b".as_bytes()].version, 1, "an unchanged key keeps its version");
        assert_eq!((fake.restore(&wanted, policy, || ()).unwrap().writes(), fake.requests.get()), (0, 1));
    }
}

#[test]
fn key_that_differs_only_in_its_deadline_is_overwritten() {
    let (fake, mut wanted) = (Fake::with(&[("a", "old")]), records(&["a", "b"]));
    fake.set("b", expiring(Live::new("old".into(), 1), false));
    wanted[0].deadline_ms = 900;
    assert_eq!(fake.restore(&wanted, Policy::Replace, || ()).unwrap().overwritten, 2);
    assert_eq!(fake.restore(&wanted, Policy::Replace, || ()).unwrap().unchanged, 2);
}

#[test]
fn leases_survive_even_if_they_are_taken_after_the_scan() {
    let fake = Fake::default();
    ["a", "b"].into_iter().for_each(|key| fake.set(key, lease()));
    let counts = fake.restore(&records(&["b"]), Policy::Replace, || ()).unwrap();
    assert_eq!((counts.leases, &*fake.text()), (2, "a=holder b=holder"));
    fake.set("d", Live::new("new".into(), 1));
    let take = || ["c", "d"].into_iter().for_each(|key| fake.set(key, lease()));
    let counts = fake.restore(&records(&["b", "c", "e"]), Policy::Replace, take).unwrap();
    assert_eq!(counts, Counts { created: 1, leases: 4, ..Counts::default() });
    assert_eq!(fake.text(), "a=holder b=holder c=holder d=holder e=old");
}

#[test]
fn concurrent_write_is_kept_and_an_expired_key_is_created() {
    let fake = Fake::with(&[("a", "new"), ("b", "new"), ("c", "new")]);
    let meanwhile = || {
        fake.set("a", Live::new("newer".into(), 2));
        fake.keys.borrow_mut().remove("b".as_bytes());
    };
    let counts = fake.restore(&records(&["a", "b", "c"]), Policy::Replace, meanwhile).unwrap();
    assert_eq!(counts, Counts { conflicts: 1, created: 1, overwritten: 1, ..Counts::default() });
    assert_eq!(fake.text(), "a=newer b=old c=old");
}

#[test]
fn lost_response_is_resolved_by_reading_and_retries_are_bounded() {
    for (code, is_applied, requests) in [
        (ErrorCode::UnknownOutcome, true, 1),
        (ErrorCode::UnknownOutcome, false, ATTEMPTS),
        (ErrorCode::PermissionDenied, false, 1),
    ] {
        let fake = Fake::with(&[("b", "new")]);
        fake.fault.set(Some((code, is_applied)));
        let writes =
            fake.restore(&records(&["a"]), Policy::Replace, || ()).ok().map(|counts| counts.writes());
        assert_eq!((writes, fake.requests.get()), (is_applied.then_some(2), u64::from(requests)));
    }
}

#[test]
fn unreadable_record_is_not_taken_for_the_end_of_the_stream() {
    let live = [Ok((Bytes::from("a"), Live::new("new".into(), 1)))].into_iter();
    let wanted = Box::new(std::iter::once(Err(BackupError::Refused(String::new()))));
    assert!(
        compare(wanted, live, Policy::Replace, &mut Counts::default(), |_, _| panic!("it deletes")).is_err()
    );
}

#[test]
fn large_value_gets_a_batch_of_its_own() {
    let mut wanted = records(&["a", "b", "c", "d"]);
    wanted[1].value = Some(vec![0; BATCH_BYTES_MAX].into());
    let fake = Fake::default();
    assert_eq!((fake.restore(&wanted, Policy::Keep, || ()).unwrap().created, fake.requests.get()), (4, 3));
}

#[test]
fn duplicate_is_written_once_a_later_key_has_given_up_its_value() {
    let fake = Fake { is_unique: true, ..Fake::with(&[("b", "1"), ("c", "2")]) };
    let wanted = [("a", "1"), ("b", "2")].map(|(key, value)| Record::new(key.into(), 1, value.into()));
    let error = fake.restore(&wanted, Policy::Merge, || ()).unwrap_err();
    assert!(
        matches!(&error, BackupError::Cluster(error) if error.detail().message == "b: taken"),
        "{error:?}"
    );
    let counts = fake.restore(&wanted, Policy::Replace, || ()).unwrap();
    assert_eq!((counts.writes(), &*fake.text()), (3, "a=1 b=2"));
}
