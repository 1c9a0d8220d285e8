//! Tests what a backup starts from after crashes, takeovers and changes of keys, in directories and in buckets.

use super::*;
use crate::manifest::{MANIFEST, SUMS, Span};
use crate::part::{PartWriter, Record};
use crate::storage::Keys;
use crate::storage::tests::{Scratch, in_memory, key_pair, reopened};
use crate::verifier::verified_for_restore;

const CLUSTER: &str = "1";

/// The key of every record, and its start in base64.
const KEY: &str = "secret/key";
const KEY_BASE64: &str = "c2VjcmV0L2tl";

/// Starts a backup as the command does.
fn begin<'l>(location: &Folder, lock: &'l Lock) -> Draft<'l> {
    let (resumed, manifest) = starting_point(location, CLUSTER, false, lock).unwrap();
    let manifest = manifest.unwrap_or_else(|| Manifest::new("c".to_owned(), CLUSTER.to_owned(), 1));
    let folder = resumed.unwrap_or_else(|| draft::new_folder(location, SystemTime::UNIX_EPOCH).unwrap());
    Draft::begin(folder, manifest, lock, Instant::now()).unwrap()
}

/// Adds a part with this value, and saves the draft.
fn put(draft: &Draft<'_>, value: &'static str) {
    let mut copy = draft.manifest().shards[0].clone();
    let mut part = PartWriter::create(&draft.folder, &copy.parts.len().to_string(), KEY.as_bytes()).unwrap();
    part.write(&Record::new(KEY.into(), 1, value.into())).unwrap();
    copy.parts.push(part.finish().unwrap());
    copy.spans = vec![Span {
        end: Some(KEY_BASE64.to_owned()),
        applied_index: 1,
        applied_index_min: None,
        is_fresh: true,
    }];
    draft.update(0, &copy, Instant::now()).unwrap();
    draft.write(Instant::now()).unwrap();
}

fn complete(draft: Draft<'_>) -> Result<(Manifest, Folder), storage::Error> {
    draft.complete(SystemTime::UNIX_EPOCH, None)
}

fn restored(backup: &Folder) -> bytes::Bytes {
    let manifest = verified_for_restore(backup).unwrap();
    Merged::new(backup, manifest.parts(), true).unwrap().next_before(None).unwrap().unwrap().value.unwrap()
}

/// The numbers of complete and of unfinished backups.
fn counts(location: &Folder) -> (usize, usize) {
    let backups = backups_in(location).unwrap();
    (backups.complete.len(), backups.unfinished.len())
}

#[test]
fn only_intact_backups_are_resumed() {
    let scratch = Scratch::new();
    for location in [scratch.folder(Keys::default()), in_memory(Keys::default())] {
        let lock = location.lock(LOCK, "test").unwrap();
        put(&begin(&location, &lock), "first");
        assert_eq!(counts(&location), (0, 1));
        let resumed = begin(&location, &lock);
        let part = resumed.manifest().parts().next().expect("its part is kept").data();
        let reason = |is_full| resumable(&resumed.folder, resumed.manifest().clone(), is_full).unwrap().err();
        assert_eq!((reason(false), reason(true)), (None, Some("--full starts from scratch")));

        resumed.folder.replace(&part.file, "cut".into()).unwrap();
        assert_eq!(reason(false), Some("some of its files are missing or truncated"));
        assert!(matches!(starting_point(&location, CLUSTER, false, &lock), Ok((None, None))));
        assert_eq!(location.list().unwrap().len(), 1, "only the lock remains");
    }
}

#[test]
fn of_two_writers_of_one_backup_only_the_first_to_commit_counts() {
    let location = in_memory(Keys::default());
    // Each writer has a lock of its own, as if locking had failed altogether.
    let [first_lock, second_lock] = ["a", "b"].map(|name| location.lock(name, "test").unwrap());
    let (first, second) = (begin(&location, &first_lock), begin(&location, &second_lock));
    assert_eq!(first.folder.name(), second.folder.name());
    put(&second, "second");
    put(&first, "first");
    let (_, backup) = complete(second).unwrap();
    put(&first, "late");
    assert_eq!(complete(first).err().map(|error| error.kind()), Some(ErrorKind::Locked));
    assert_eq!((restored(&backup), counts(&location)), ("second".into(), (1, 0)));
}

#[test]
fn writer_that_has_lost_its_lock_does_not_commit() {
    let location = in_memory(Keys::default());
    let lock = location.lock(LOCK, "test").unwrap();
    let draft = begin(&location, &lock);
    let backup = draft.folder.clone();
    location.replace(LOCK, "another holder".into()).unwrap();
    assert_eq!(complete(draft).err().map(|error| error.kind()), Some(ErrorKind::Locked));
    assert!(!backup.has(MANIFEST).unwrap());
}

#[test]
fn backup_that_was_killed_after_its_commit_is_concluded_by_the_next() {
    let location = in_memory(Keys::default());
    let lock = location.lock(LOCK, "test").unwrap();
    let killed = begin(&location, &lock);
    put(&killed, "value");
    killed.folder.replace(MANIFEST, killed.manifest().encode(location.keys()).unwrap()).unwrap();
    assert!(counts(&location) == (0, 1) && verified_for_restore(&killed.folder).is_err());
    let (next, _) = complete(begin(&location, &lock)).unwrap();
    assert_eq!((restored(&killed.folder), next.builds_on().len()), ("value".into(), 1));
}

#[test]
fn encrypted_backup_is_incremental_only_with_the_same_recipients_and_catalog_key() {
    let (scratch, bucket) = (Scratch::new(), in_memory(Keys::default()));
    let [(ann, secret), (bob, _)] = [key_pair(), key_pair()];
    let owner = [scratch.file("ann", secret)];
    let is_incremental = |recipients: &[&String], catalog_key: Option<&str>| {
        let recipients: Vec<String> = recipients.iter().copied().cloned().collect();
        let keys = Keys::for_writing(&recipients, &[], catalog_key.map(|name| scratch.join(name)).as_deref());
        let location = reopened(&bucket, keys.unwrap());
        let lock = location.lock(LOCK, "test").unwrap();
        let draft = begin(&location, &lock);
        put(&draft, "value");
        let stored_draft = location.read(&format!("{}.unfinished", draft.folder.name())).unwrap();
        let (manifest, backup) = complete(draft).unwrap();
        assert_eq!(count_keys(&backup, &manifest.shards), Ok(1), "the job can read its keys");
        for text in [stored_draft, backup.read(MANIFEST).unwrap()] {
            assert_eq!(String::from_utf8_lossy(&text).contains(KEY_BASE64), recipients.is_empty());
        }
        assert_eq!(restored(&reopened(&backup, Keys::for_reading(&owner).unwrap())), "value");
        !manifest.builds_on().is_empty()
    };
    assert!(!is_incremental(&[], None));
    assert!(!is_incremental(&[&ann], Some("job")), "it must not depend on unencrypted parts");
    assert!(is_incremental(&[&ann], Some("job")));
    assert!(!is_incremental(&[&ann, &bob], Some("job")), "the new recipient cannot read the earlier parts");
    assert!(is_incremental(&[&bob, &ann], Some("job")));
    assert!(!is_incremental(&[&bob, &ann], Some("another job")));
    assert!(!is_incremental(&[&bob, &ann], None));

    let unencrypted = starting_point(&bucket, CLUSTER, true, &bucket.lock(LOCK, "test").unwrap());
    assert_eq!(unencrypted.err().map(|error| error.kind()), Some(ErrorKind::Key));

    for backup in backups_in(&bucket).unwrap().complete {
        backup.replace(MANIFEST, "corrupt".into()).unwrap();
    }
    let without_manifests = starting_point(&bucket, CLUSTER, true, &bucket.lock(LOCK, "test").unwrap());
    assert_eq!(without_manifests.err().map(|error| error.kind()), Some(ErrorKind::Key));
}

#[test]
fn redacted_manifest_cannot_be_changed_even_with_matching_checksums() {
    let location = in_memory(Keys::for_writing(&[key_pair().0], &[], None).unwrap());
    let lock = location.lock(LOCK, "test").unwrap();
    let (_, backup) = complete(begin(&location, &lock)).unwrap();
    let changed = Manifest { keys: 7, ..Manifest::read(&backup).unwrap() };
    let text = changed.encode(&Keys::default()).unwrap();
    backup.replace(SUMS, changed.sums(&text)).unwrap();
    backup.replace(MANIFEST, text).unwrap();
    assert_eq!(verified_for_restore(&backup).unwrap_err().kind(), ErrorKind::Corrupt);
}

#[test]
fn backup_does_not_build_on_one_that_has_failed_verification() {
    let location = in_memory(Keys::default());
    let lock = location.lock(LOCK, "test").unwrap();
    let draft = begin(&location, &lock);
    put(&draft, "first");
    let (manifest, backup) = complete(draft).unwrap();
    let part = manifest.parts().next().unwrap().data();
    backup.replace(&part.file, vec![0; part.bytes as usize].into()).unwrap();
    assert_eq!(crate::verify(&location, |_, _| ()).unwrap(), crate::Verdict::Corrupt);
    assert!(matches!(starting_point(&location, CLUSTER, false, &lock), Ok((None, None))));
}
