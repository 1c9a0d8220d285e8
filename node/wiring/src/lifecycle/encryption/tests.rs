//! Turns encryption on and rotates its keys, with power cuts and wrong keys.

use std::cell::Cell;
use std::rc::Rc;

use krita_runtime::BLOCK_SIZE;
use krita_runtime::sim::{HostId, Simulation, SimulationOptions};

use super::*;

const SMALL_FILES: [&str; 2] = ["/data/members", "/data/cursor-key"];
const LOG: &str = "/data/log-000";
const MARKER: [u8; 16] = [b'm'; 16];

/// A node's settings: one digit for each master key, and the number of the data key.
type Settings = (&'static str, u32);

const OFF: Settings = ("", 0);

fn supplied(digits: &str, second_read: SecondRead) -> Option<SuppliedKeys> {
    let text: String = digits.chars().map(|digit| digit.to_string().repeat(64) + "\n").collect();
    Some(SuppliedKeys { keys: MasterKeys::parse(&text).ok()?, second_read })
}

/// Opens the directory, and checks that all files are readable.
async fn start(plain: &Runtime, (digits, data_key): Settings) -> Result<NodeEncryption, String> {
    Ok(start_with(plain, supplied(digits, SecondRead::Same), data_key).await?.0)
}

async fn start_with(
    plain: &Runtime,
    keys: Option<SuppliedKeys>,
    data_key: u32,
) -> Result<(NodeEncryption, Option<MasterState>), String> {
    let shared = NodeEncryption::new(keys);
    let manager = KeyManager::new(plain, Path::new("/data"), &shared);
    let (_, mut master) = manager.open("node1", &[], data_key).await.map_err(|failure| failure.0)?;
    if let Some(master) = &mut master {
        manager.follow_offer(master, &AuditLog::default()).await;
    }
    let runtime = wrap(plain.clone(), &shared);
    for path in SMALL_FILES {
        assert_eq!(runtime.read_small_file(Path::new(path), 16).await.unwrap(), MARKER, "{path}");
    }
    // The oldest run is always complete.
    let file = runtime.open(&runs(&runtime).await[0], OpenOptions::default()).await.unwrap();
    assert_eq!(file.read_at(3, 16).await.unwrap().to_vec(), MARKER);
    Ok((shared, master))
}

fn master_key((digits, _): Settings) -> MasterKeys {
    supplied(digits, SecondRead::Same).unwrap().keys.current()
}

async fn runs(runtime: &Runtime) -> Vec<PathBuf> {
    let names = runtime.list_directory(Path::new(LOG)).await.unwrap();
    names.iter().filter(|name| !name.ends_with("ballast")).map(|name| Path::new(LOG).join(name)).collect()
}

async fn write(runtime: &Runtime, name: &str, byte: u8) {
    let options = OpenOptions { write: true, create: true, durable_writes: false };
    let file = runtime.open(&Path::new(LOG).join(name), options).await.unwrap();
    let mut buffer = file.buffer(BLOCK_SIZE);
    buffer.fill(byte);
    file.write_at(buffer, 0).await.unwrap();
    file.sync_data().await.unwrap();
    runtime.sync_directory(Path::new(LOG)).await.unwrap();
}

/// Starts, and replaces the older runs as compaction does. Their removal is not durable yet.
async fn start_and_rewrite(plain: &Runtime, settings: Settings) -> NodeEncryption {
    let shared = start(plain, settings).await.unwrap();
    let runtime = wrap(plain.clone(), &shared);
    let name = format!("run-{}", settings.1);
    let older: Vec<PathBuf> = runs(&runtime).await.into_iter().filter(|it| !it.ends_with(&name)).collect();
    for path in older {
        write(&runtime, &name, MARKER[0]).await;
        runtime.remove_file(&path).await.unwrap();
    }
    shared
}

struct World {
    simulation: Simulation,
    host: HostId,
}

impl World {
    /// A directory with plaintext files.
    fn new(seed: u64) -> Self {
        let simulation = Simulation::new(seed, SimulationOptions::default());
        let host = simulation.add_host("node1");
        simulation.block_on(host, async |runtime| {
            runtime.create_directory(Path::new("/data")).await.unwrap();
            runtime.sync_directory(Path::new("/")).await.unwrap();
            identity::repair_or_create(&runtime, Path::new("/data"), None, "node1").await.unwrap();
            runtime.create_directory(Path::new(LOG)).await.unwrap();
            for path in SMALL_FILES {
                runtime.replace_small_file(Path::new(path), &MARKER).await.unwrap();
            }
            write(&runtime, "run-0", MARKER[0]).await;
            write(&runtime, "ballast", 0).await;
        });
        Self { simulation, host }
    }

    fn start(&self, settings: Settings) -> Result<NodeEncryption, String> {
        self.simulation.block_on(self.host, move |runtime| async move { start(&runtime, settings).await })
    }

    fn convert(&self, settings: Settings) {
        self.simulation.block_on(self.host, move |runtime| async move {
            let shared = start_and_rewrite(&runtime, settings).await;
            let (manager, mut retirement) =
                (KeyManager::new(&runtime, Path::new("/data"), &shared), Retirement::default());
            for _ in 0..2 {
                manager.retire_old_keys(&mut retirement, &master_key(settings)).await;
            }
            assert!(retirement.is_complete && shared.keyring().numbers().eq([settings.1]));
            let done = EncryptionStatus { data_key: settings.1.into(), ..EncryptionStatus::default() };
            assert_eq!(shared.status(), Some(done));
        });
    }

    fn files(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let disk = self.simulation.disk(self.host);
        disk.files().into_iter().map(|path| (path.clone(), disk.read(path).unwrap())).collect()
    }

    fn assert_refused(&self, settings: Settings, reason: &str) {
        let before = self.files();
        let error = self.start(settings).unwrap_err();
        assert!(error.contains(reason) && !error.contains("corrupt"), "{error}");
        assert_eq!(self.files(), before);
    }
}

/// Changes the settings, and cuts the power ever later, until the change completes first.
fn cut_power_at_every_step(before: Settings, during: Settings, after: Settings) {
    for point in 0..2_000_u32 {
        let world = World::new(u64::from(point % 3));
        if before != OFF {
            world.convert(before);
        }
        let is_done = Rc::new(Cell::new(false));
        let finished = is_done.clone();
        world.simulation.spawn_on(world.host, move |runtime| async move {
            let shared = start_and_rewrite(&runtime, during).await;
            let manager = KeyManager::new(&runtime, Path::new("/data"), &shared);
            let used = manager.survey(during.1, &mut BTreeMap::new()).await.unwrap();
            manager.destroy_unused(&master_key(during), &used).await.unwrap();
            finished.set(true);
        });
        world.simulation.run_for(Duration::from_micros(60) * point);
        world.simulation.crash(world.host);
        world.convert(during);
        assert!(world.start(after).unwrap().keyring().numbers().eq([after.1]), "at {point}");
        for (path, content) in world.files() {
            assert!(!content.windows(16).any(|it| it == MARKER), "{} at {point}", path.display());
        }
        if is_done.get() {
            assert!(point > 7, "{point} points are too few");
            return;
        }
    }
    panic!("the change never completes");
}

#[test]
fn turning_encryption_on_survives_a_power_cut_at_every_step() {
    cut_power_at_every_step(OFF, ("1", 1), ("1", 1));
}

#[test]
fn master_key_rotation_survives_a_power_cut_at_every_step() {
    cut_power_at_every_step(("1", 1), ("21", 1), ("2", 1));
}

#[test]
fn data_key_rotation_survives_a_power_cut_at_every_step() {
    cut_power_at_every_step(("1", 1), ("1", 2), ("1", 2));
}

#[test]
fn missing_or_wrong_master_key_changes_nothing() {
    let world = World::new(1);
    world.convert(("1", 1));
    world.convert(("21", 1));
    // Not even these files are repaired.
    world.simulation.disk(world.host).flip_byte("/data/identity", 25);
    world.simulation.disk(world.host).flip_byte("/data/keyring", 25);
    world.assert_refused(OFF, "there is no encryption key");
    world.assert_refused(("13", 2), "wrong encryption key");
    world.start(("2", 1)).unwrap();
    let files = world.files();
    assert_eq!(files[Path::new("/data/keyring")], files[Path::new("/data/keyring.copy")]);
}

#[test]
fn outdated_or_missing_keyring_changes_nothing() {
    let world = World::new(1);
    let disk = world.simulation.disk(world.host);
    world.convert(("1", 1));
    let outdated = disk.read("/data/keyring").unwrap();
    world.convert(("1", 2));
    disk.overwrite("/data/keyring", 0, &outdated);
    world.assert_refused(("1", 2), ".key2 is missing");
    disk.remove("/data/keyring");
    disk.remove("/data/keyring.copy");
    world.assert_refused(("1", 2), "its data keys are missing");
}

#[test]
fn status_counts_the_files_without_the_current_key() {
    let world = World::new(1);
    let status = |settings| world.start(settings).unwrap().status();
    assert_eq!(status(OFF), None);
    assert_eq!(
        status(("1", 1)),
        Some(EncryptionStatus { data_key: 1, plaintext_bytes: 4096, old_key_bytes: 0 })
    );
    world.convert(("1", 1));
    let rotated = Some(EncryptionStatus { data_key: 5, plaintext_bytes: 0, old_key_bytes: 4096 });
    assert_eq!(status(("1", 5)), rotated);
    assert_eq!(status(("1", 1)), rotated, "a lower setting does not bring an old key back");
}

#[test]
fn running_node_rewraps_only_under_a_key_that_comes_with_its_own_and_was_read_twice() {
    let failed = || SecondRead::Failed("another key each time".to_owned());
    for (digits, second_read, problem, opening) in [
        ("21", SecondRead::Same, None, "2"),
        ("12", SecondRead::Skipped, None, "1"),
        ("2", SecondRead::Same, Some("does not open the data"), "1"),
        ("21", failed(), Some("another key each time"), "1"),
        ("21", SecondRead::Skipped, Some("only once"), "1"),
        ("", SecondRead::Same, Some("unreadable"), "1"),
    ] {
        let world = World::new(1);
        world.convert(("1", 1));
        world.simulation.block_on(world.host, async move |runtime| {
            let (shared, master) = start_with(&runtime, supplied("1", SecondRead::Same), 1).await.unwrap();
            let (manager, mut master) =
                (KeyManager::new(&runtime, Path::new("/data"), &shared), master.unwrap());
            let mut offer = async |digits, second_read| {
                shared.offer(supplied(digits, second_read).ok_or("unreadable".to_owned()));
                manager.follow_offer(&mut master, &AuditLog::default()).await;
                shared.keys()
            };
            let report = offer(digits, second_read).await;
            assert_eq!(report.problem.is_some(), problem.is_some(), "{digits}: {report:?}");
            assert!(report.problem.unwrap_or_default().contains(problem.unwrap_or_default()), "{digits}");
            assert_eq!(report.keys[0].fingerprint, master_key((opening, 1)).fingerprint());
            assert_eq!(offer(opening, SecondRead::Same).await.problem, None);
        });
        world.start((opening, 1)).unwrap();
    }
}

#[test]
fn key_that_changes_between_two_reads_encrypts_nothing_at_a_start() {
    let world = World::new(1);
    let start = |digits| {
        let keys = supplied(digits, SecondRead::Failed("another key each time".to_owned()));
        world
            .simulation
            .block_on(world.host, async move |runtime| Ok(start_with(&runtime, keys, 2).await?.0.keys()))
    };
    let before = world.files();
    assert!(start("1").is_err_and(|error: String| error.contains("another key each time")));
    assert_eq!(world.files(), before);
    world.convert(("1", 1));
    assert!(start("21").unwrap().problem.is_some());
    assert!(world.start(("1", 2)).unwrap().keyring().numbers().eq([1, 2]));
}

#[test]
fn key_keeps_its_date_across_restarts_and_the_rotation_of_another() {
    let world = World::new(1);
    let first = world.start(("1", 1)).unwrap().keys().keys;
    world.simulation.run_for(Duration::from_secs(100));
    let second = world.start(("21", 1)).unwrap().keys().keys;
    assert_eq!(second[1], first[1]);
    assert!(
        second[0].fingerprint != first[0].fingerprint && second[0].since_ms >= first[0].since_ms + 100_000
    );
}
