//! Reads the patches in `tests/planted`, decides how each bug is planted, and divides the bugs into parts and groups.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::switches::{self, Switch};
use super::{Header, header};

/// The estimated seconds of one part. The rest of its 40 minutes is for the build without a bug.
const PART_SECONDS: u32 = 30 * 60;

/// The estimated seconds of one slice's group. That is one simulation, or six unit tests.
const GROUP_SECONDS: u32 = 60;

/// File contents, by their path in the workspace.
pub(super) type Files = BTreeMap<PathBuf, String>;

pub(super) struct Bug {
    pub(super) name: String,
    pub(super) header: Header,
    /// The files that the patch changes.
    pub(super) paths: Vec<PathBuf>,
    pub(super) planting: Planting,
}

pub(super) enum Planting {
    /// The bug is in the shared build. These are the switches for each of its paths.
    Switches(Vec<Vec<Switch>>),
    /// The bug needs its own build, with these files.
    Rebuild(Files),
    DoesNotApply,
}

/// Returns all bugs. Those of the shared build come first, and bugs with the same test are adjacent.
pub(super) fn read(root: &Path) -> Result<Vec<Bug>, String> {
    let folder = root.join("tests/planted");
    let entries = fs::read_dir(&folder).map_err(|error| format!("{}: {error}", folder.display()))?;
    let paths = entries.flatten().map(|entry| entry.path());
    let mut bugs = Vec::new();
    for path in paths.filter(|path| path.extension().is_some_and(|ending| ending == "patch")) {
        bugs.push(Bug::read(root, &path).map_err(|error| format!("{}: {error}", path.display()))?);
    }
    bugs.sort_by_cached_key(|bug| {
        (bug.needs_build(), bug.header.caught_by.arguments.clone(), bug.name.clone())
    });
    Ok(bugs)
}

/// Returns the files of the shared build that differ from the workspace's.
pub(super) fn switched_files(root: &Path, bugs: &[Bug]) -> io::Result<Files> {
    let mut all: BTreeMap<&PathBuf, Vec<Switch>> = BTreeMap::new();
    for bug in bugs {
        let Planting::Switches(switches) = &bug.planting else { continue };
        for (path, switches) in bug.paths.iter().zip(switches) {
            all.entry(path).or_default().extend_from_slice(switches);
        }
    }
    let files = all.into_iter().map(|(path, switches)| {
        Ok((path.clone(), switches::insert(fs::read_to_string(root.join(path))?, switches)))
    });
    files.collect()
}

/// Divides the bugs into parts. The result depends only on the source, and not on this machine's speed.
pub(super) fn parts(bugs: Vec<Bug>) -> Vec<Vec<Bug>> {
    let mut parts: Vec<Vec<Bug>> = Vec::new();
    for bug in bugs {
        match parts.last_mut() {
            Some(part) if part.iter().chain([&bug]).map(Bug::seconds).sum::<u32>() <= PART_SECONDS => {
                part.push(bug)
            }
            _ => parts.push(vec![bug]),
        }
    }
    parts
}

/// Divides the bugs into groups for the slices. A group changes one crate, and builds the tests of one.
pub(super) fn groups(mut bugs: Vec<Bug>) -> Vec<Vec<Bug>> {
    bugs.sort_by_cached_key(Bug::build);
    let mut groups: Vec<Vec<Bug>> = Vec::new();
    for bug in bugs {
        let has_room =
            |group: &[Bug]| group.iter().chain([&bug]).map(Bug::seconds).sum::<u32>() <= GROUP_SECONDS;
        match groups.last_mut() {
            Some(group) if !bug.needs_build() && group[0].build() == bug.build() && has_room(group) => {
                group.push(bug)
            }
            _ => groups.push(vec![bug]),
        }
    }
    groups
}

impl Bug {
    fn read(root: &Path, patch: &Path) -> io::Result<Self> {
        let name = patch.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let text = fs::read_to_string(patch)?;
        let header = header(&text).map_err(io::Error::other)?;
        let paths: Vec<PathBuf> =
            text.lines().filter_map(|line| Some(line.strip_prefix("+++ b/")?.into())).collect();
        let Some(patched) = apply(root, patch, &paths)? else {
            return Ok(Self { name, header, paths, planting: Planting::DoesNotApply });
        };
        let switches = paths
            .iter()
            .map(|path| switches::between(&fs::read_to_string(root.join(path)).ok()?, &patched[path], &name));
        let planting = switches.collect::<Option<_>>().map_or(Planting::Rebuild(patched), Planting::Switches);
        Ok(Self { name, header, paths, planting })
    }

    pub(super) fn needs_build(&self) -> bool {
        matches!(self.planting, Planting::Rebuild(_))
    }

    /// What decides the cost of its build: the tested package, the changed crates, and whether it has no switch.
    fn build(&self) -> (Option<String>, Vec<PathBuf>, bool) {
        let package = self.header.caught_by.arguments.iter().skip_while(|it| *it != "-p").nth(1);
        let crates = self.paths.iter().map(|path| path.iter().take_while(|name| *name != "src").collect());
        (package.cloned(), crates.collect(), self.needs_build())
    }

    /// Estimates the time on two slow cores: for the test with and without the bug, and for its own build.
    fn seconds(&self) -> u32 {
        let tests = |package: &str| self.header.caught_by.arguments.iter().any(|it| it == package);
        let (test, build) = if tests("krita-simulation") {
            (60, 420)
        } else if [
            "krita-node",
            "krita-node-cluster",
            "krita-node-features",
            "krita-node-protocols",
            "krita-node-service",
            "krita-node-shard",
            "krita-server",
        ]
        .into_iter()
        .any(tests)
        {
            (10, 180)
        } else {
            (10, 60)
        };
        test + if self.needs_build() { build } else { 0 }
    }
}

/// Applies a patch to copies of its files, and returns them. `None` if it does not apply.
fn apply(root: &Path, patch: &Path, paths: &[PathBuf]) -> io::Result<Option<Files>> {
    if !paths.iter().all(|path| root.join(path).exists()) {
        return Ok(None);
    }
    let base = root.join("target/planted");
    let scratch = base.join("patched");
    for path in paths {
        let copy = scratch.join(path);
        fs::create_dir_all(copy.parent().expect("it is inside the scratch folder"))?;
        fs::copy(root.join(path), copy)?;
    }
    let mut git = Command::new("git");
    git.arg("apply").arg(patch).current_dir(&scratch).stderr(Stdio::null());
    // The copy is not a repository. Keep git from finding the repository that contains it.
    if !git.env("GIT_CEILING_DIRECTORIES", base).status()?.success() {
        return Ok(None);
    }
    paths.iter().map(|path| Ok(Some((path.clone(), fs::read_to_string(scratch.join(path))?)))).collect()
}
