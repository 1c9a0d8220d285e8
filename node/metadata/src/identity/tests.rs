//! Tests of the identity and cluster files: they round-trip, and a foreign, newer or corrupt file is never modified.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use bytes::Bytes;
use krita_runtime::sim::{Simulation, SimulationOptions};
use proptest::prelude::*;

use super::*;

/// The files of a data directory, which a test can inspect and change between operations.
#[derive(Default)]
struct SmallFiles {
    files: RefCell<BTreeMap<PathBuf, Vec<u8>>>,
    seed: Cell<u64>,
}

impl SmallFiles {
    /// Runs an operation on a simulated disk that has these files. Each run draws different random numbers.
    fn run<T>(&self, operation: impl AsyncFnOnce(&Runtime) -> T) -> T {
        let simulation =
            Simulation::new(self.seed.replace(self.seed.get() + 1), SimulationOptions::default());
        let host = simulation.add_host("node");
        let runtime = simulation.runtime(host);
        let result = simulation.drive(async {
            runtime.create_directory(&directory()).await.expect("the disk works");
            for (path, content) in self.files.take() {
                runtime.replace_small_file(&path, &content).await.expect("the disk works");
            }
            operation(&runtime).await
        });
        let disk = simulation.disk(host);
        for path in disk.files() {
            let content = disk.read(&path).expect("it was listed");
            self.files.borrow_mut().insert(path, content);
        }
        result
    }
}

fn directory() -> PathBuf {
    PathBuf::from("/data")
}

fn load(disk: &SmallFiles, node_id: &str) -> Result<Identity, IdentityError> {
    disk.run(async |runtime| {
        let found = find_identity(runtime, &directory(), &[Path::new("/data/krita.log")], node_id).await?;
        repair_or_create(runtime, &directory(), found, node_id).await
    })
}

fn state() -> ClusterState {
    let member = |number: u32| Member {
        number,
        node_id: format!("node{number}"),
        node_uuid: NodeUuid([number as u8; 16]),
        address: format!("127.0.0.1:808{number}"),
    };
    let record = ClusterRecord {
        cluster_name: "c".to_owned(),
        cluster_id: ClusterId([9; 16]),
        members: (1..=3).map(member).collect(),
        shard_count: 64,
        auto_shards: None,
        founder_cores: Vec::new(),
        start_feature: None,
        placement: KeyPlacement::WholeKey,
        replication_factor: 3,
    };
    ClusterState { record, formed: false }
}

#[test]
fn identity_is_created_once() {
    let disk = SmallFiles::default();
    let made = load(&disk, "node1").expect("fresh");
    assert_eq!(load(&disk, "node1").expect("again"), made);
    assert_ne!(load(&SmallFiles { seed: 7.into(), ..SmallFiles::default() }, "node1").expect("fresh"), made);
    let shown = made.node_uuid.to_string();
    assert_eq!((shown.len(), &shown[14..15]), (36, "4"), "{shown}");
    let error = load(&disk, "node2").expect_err("another node's directory").to_string();
    assert!(error.contains("/data/identity was created for node_id \"node1\""), "{error}");
}

#[test]
fn directory_with_data_but_no_identity_file_is_not_modified() {
    for (name, fresh) in [
        ("lock", true),
        (".lock", true),
        ("identity.new", true),
        ("lost+found", true),
        ("krita.log", true),
        ("krita.log.1", true),
        ("cluster", false),
        ("log-0", false),
    ] {
        let disk = SmallFiles::default();
        disk.files.borrow_mut().insert(directory().join(name), vec![1]);
        let before = disk.files.borrow().clone();
        match load(&disk, "node1") {
            Ok(_) => assert!(fresh, "{name}"),
            Err(error) => {
                assert!(!fresh && error.to_string().contains(name), "{name}: {error}");
                assert_eq!(*disk.files.borrow(), before);
            }
        }
    }
}

#[test]
fn cluster_state_round_trips() {
    let disk = SmallFiles::default();
    assert!(matches!(disk.run(async |runtime| load_cluster(runtime, &directory()).await), Ok(None)));
    for formed in [false, true] {
        let state = ClusterState { formed, ..state() };
        disk.run(async |runtime| store_cluster(runtime, &directory(), &state).await).expect("stored");
        let stored = disk.run(async |runtime| load_cluster(runtime, &directory()).await).expect("loaded");
        assert_eq!(stored, Some(Origin::Founder(state)));
    }
}

#[test]
fn accepted_record_with_hash_tags_or_a_first_version_excludes_older_releases() {
    for (placement, start_feature, format) in [
        (KeyPlacement::WholeKey, None, 1),
        (KeyPlacement::HashTag, None, 5),
        (KeyPlacement::HashTag, Some(24), 7),
    ] {
        let (disk, mut state) = (SmallFiles::default(), state());
        (state.record.placement, state.record.start_feature) = (placement, start_feature);
        disk.run(async |runtime| store_cluster(runtime, &directory(), &state).await).expect("stored");
        assert_eq!(disk.files.borrow()[&directory().join(CLUSTER_FILE)][8], format);
        assert_eq!(
            disk.run(async |runtime| load_cluster(runtime, &directory()).await).expect("loaded"),
            Some(Origin::Founder(state))
        );
    }
}

#[test]
fn corrupt_file_is_restored_from_its_copy() {
    let disk = SmallFiles::default();
    let made = load(&disk, "node1").expect("fresh");
    disk.run(async |runtime| store_cluster(runtime, &directory(), &state()).await).expect("stored");
    let intact = disk.files.borrow().clone();
    assert_eq!(intact.len(), 4, "two files, each twice");
    let corruptions: [fn(&mut Vec<u8>); 4] =
        [|file| file.clear(), |file| file[30] ^= 1, |file| file[8] = 9, |file| file.truncate(25)];
    for path in intact.keys() {
        for corrupt_file in corruptions {
            corrupt_file(disk.files.borrow_mut().get_mut(path).expect("it is there"));
            assert_eq!(load(&disk, "node1").expect("one copy is intact"), made);
            let cluster = disk
                .run(async |runtime| load_cluster(runtime, &directory()).await)
                .expect("one copy is intact");
            assert_eq!(cluster, Some(Origin::Founder(state())));
            assert_eq!(*disk.files.borrow(), intact);
        }
        disk.files.borrow_mut().remove(path);
        assert_eq!(load(&disk, "node1").expect("the other is there"), made);
        disk.run(async |runtime| load_cluster(runtime, &directory()).await).expect("the other is there");
        assert_eq!(*disk.files.borrow(), intact);
    }
    // After a crash between the two writes, the first copy is the newer one.
    let formed = ClusterState { formed: true, ..state() };
    let newer = seal(&CLUSTER_MAGIC, &encode_cluster(&formed));
    disk.files.borrow_mut().insert(directory().join(CLUSTER_FILE), newer);
    assert_eq!(
        disk.run(async |runtime| load_cluster(runtime, &directory()).await).expect("intact"),
        Some(Origin::Founder(formed))
    );
    // If both copies are corrupt, loading fails instead of creating a new identity.
    disk.files.borrow_mut().values_mut().for_each(|file| file[30] ^= 1);
    let corrupted = disk.files.borrow().clone();
    assert!(matches!(load(&disk, "node1"), Err(IdentityError::Corrupt { .. })));
    assert!(matches!(
        disk.run(async |runtime| load_cluster(runtime, &directory()).await),
        Err(IdentityError::Corrupt { .. })
    ));
    assert_eq!(*disk.files.borrow(), corrupted);
}

#[test]
fn unusable_files_are_classified_and_left_unchanged() {
    let read = |content: &[u8]| {
        let disk = SmallFiles::default();
        disk.files.borrow_mut().insert(directory().join(IDENTITY_FILE), content.to_vec());
        let error = load(&disk, "node1").expect_err("not ours");
        assert_eq!(disk.files.borrow()[&directory().join(IDENTITY_FILE)], content);
        assert!(error.to_string().contains("/data/identity"), "{error}");
        error
    };
    let disk = SmallFiles::default();
    load(&disk, "node1").expect("fresh");
    let good = disk.files.borrow()[&directory().join(IDENTITY_FILE)].clone();
    let mut newer = good.clone();
    newer[8] = 8;
    assert!(matches!(read(&newer), IdentityError::Newer { format: 8, .. }));
    assert!(matches!(read(b"some other program's file"), IdentityError::Foreign(_)));
    assert!(matches!(read(&seal(&CLUSTER_MAGIC, b"x")), IdentityError::Foreign(_)));
    assert!(matches!(read(&vec![0; FILE_BYTES_MAX + 1]), IdentityError::Foreign(_)));
    assert!(matches!(read(b""), IdentityError::Corrupt { .. }));
    assert!(matches!(read(&good[..good.len() - 1]), IdentityError::Corrupt { .. }));
    assert!(matches!(read(&seal(&IDENTITY_MAGIC, b"short")), IdentityError::Corrupt { .. }));
}

#[test]
fn invalid_cluster_record_in_a_message_is_rejected() {
    let good = v1::ClusterRecord::from(&state().record);
    assert_eq!(ClusterRecord::try_from(&good), Ok(state().record));
    let bad = |alter: fn(&mut v1::ClusterRecord)| {
        let mut message = good.clone();
        alter(&mut message);
        assert!(ClusterRecord::try_from(&message).is_err(), "{message:?}");
    };
    bad(|message| message.cluster_id = Bytes::from_static(b"short"));
    bad(|message| message.cluster_name.clear());
    bad(|message| message.members.clear());
    bad(|message| message.members.swap(0, 1));
    bad(|message| message.members[0].node_number = 2);
    bad(|message| message.members[0].node_uuid = Bytes::new());
    bad(|message| message.members[1].node_uuid = message.members[0].node_uuid.clone());
    bad(|message| message.members[1].address = message.members[0].address.clone());
    bad(|message| message.shard_count = 0);
    bad(|message| message.replication_factor = 4);
    bad(|message| message.replication_factor = 0);
}

proptest! {
    /// A flipped byte anywhere in either file is an error, and never a panic or another identity.
    #[test]
    fn corruption_is_always_detected(at in any::<prop::sample::Index>(), change in 1..=255u8, cut in any::<bool>()) {
        let path = PathBuf::from("x");
        let identity = Identity { node_id: "node1".to_owned(), node_uuid: NodeUuid([3; 16]) };
        for (magic, body) in [(IDENTITY_MAGIC, encode_identity(&identity)), (CLUSTER_MAGIC, encode_cluster(&state()))] {
            let mut content = seal(&magic, &body);
            prop_assert_eq!(unseal(&path, &magic, &content).expect("intact"), &body[..]);
            let position = at.index(content.len());
            if cut {
                content.truncate(position);
            } else {
                content[position] ^= change;
            }
            prop_assert!(unseal(&path, &magic, &content).is_err());
        }
    }

    #[test]
    fn decoding_an_arbitrary_file_body_never_panics(body in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = decode_identity(&body);
        let _ = decode_cluster(&body);
    }
}

#[test]
fn state_of_a_joined_node_round_trips_unless_it_has_the_number_of_a_founder() {
    let disk = SmallFiles::default();
    let record = state().record;
    let founders = u32::try_from(record.members.len()).expect("few");
    let joined = Joined { number: founders + 4, record };
    disk.run(async |runtime| store_joined(runtime, &directory(), &joined).await).expect("stored");
    let stored = disk.run(async |runtime| load_cluster(runtime, &directory()).await).expect("loaded");
    assert_eq!(stored, Some(Origin::Joined(joined.clone())));
    for number in [0, 1, founders] {
        let body = encode_joined(&Joined { number, ..joined.clone() });
        assert!(decode_cluster(&body).is_err(), "number {number}");
    }
    assert!(decode_cluster(&encode_joined(&joined)[..4]).is_err(), "cut");
}
