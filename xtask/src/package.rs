//! `cargo xtask package`: packages for this system in `target/package`: an archive of the programs and their
//! documentation, a Debian package with the same contents, and checksums. It needs binutils and Python, the tools of
//! `notices.py`, and dpkg-dev for the Debian package. It uses profile-guided optimization if the machine can. The
//! container image uses the archive.

#![allow(clippy::disallowed_methods, reason = "it writes real files and runs the packaging tools")]

use std::env::consts::ARCH;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::Args;

use crate::production;
use crate::production::{BASE_PORT, ServerOptions};
use crate::steps::{self, Steps, succeed, text_of};
use crate::version::VERSION;

/// The installed programs.
pub(crate) const PROGRAMS: [&str; 3] = ["kritad", "kritaclient", "kritactl"];

/// The Cargo option that links each program separately, so that a user can copy one of them out of a package.
pub(crate) const STANDALONE: &str = "--features=krita/standalone";

/// The paths at which shells look for completions. `*` stands for the program's name.
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "share/bash-completion/completions/*"),
    ("fish", "share/fish/vendor_completions.d/*.fish"),
    ("zsh", "share/zsh/site-functions/_*"),
];

/// The documentation, the Helm chart, and the files for Prometheus and Grafana.
const MANUAL: [&str; 17] = [
    "README.md",
    "LICENSE",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "SECURITY.md",
    "docs",
    "clients/go/README.md",
    "clients/java/README.md",
    "clients/python/README.md",
    "clients/rust/README.md",
    "clients/typescript/README.md",
    "examples/shop/README.md",
    "examples/shop/python/shop.py",
    "examples/shop/typescript/shop.ts",
    "deploy/helm",
    "deploy/prometheus",
    "deploy/grafana",
];

/// The options of `cargo xtask package`.
#[derive(Args, Debug)]
pub(crate) struct Options {
    /// Build with this Cargo profile, such as production, and without profile-guided optimization.
    #[arg(long)]
    profile: Option<String>,
    /// Package kritad, kritaclient and kritactl from this directory instead of building them, for example the output of
    /// `cargo xtask production`.
    #[arg(long, value_name = "FOLDER", conflicts_with = "profile")]
    programs: Option<PathBuf>,
    /// The path of llvm-profdata (default: that of rustup's component llvm-tools, or one on PATH). With this
    /// option, the command fails if it cannot use profile-guided optimization.
    #[arg(long, value_name = "PATH", conflicts_with_all = ["profile", "programs"])]
    llvm_profdata: Option<PathBuf>,
    /// The first port of the cluster that is profiled.
    #[arg(long, default_value_t = BASE_PORT, conflicts_with_all = ["profile", "programs"])]
    base_port: u16,
}

/// Describes stripped programs that were built for any system of an architecture, which need not be this machine's.
pub(crate) struct Portable<'a> {
    pub(crate) architecture: &'a str,
    pub(crate) debian_architecture: &'a str,
    /// The oldest version of glibc, their only library.
    pub(crate) glibc: &'a str,
    /// The same programs for this machine, which generate the man pages and completions.
    pub(crate) native: &'a Path,
}

/// Builds the release files. On failure, prints the reason and returns false.
pub(crate) fn run(root: &Path, options: &Options) -> bool {
    let packed = pack(root, options);
    match &packed {
        Ok(made) => made.iter().for_each(|path| println!("made {}", path.display())),
        Err(reason) => eprintln!("{reason}"),
    }
    packed.is_ok()
}

/// Packages the debug programs and checks the Debian package with lintian. A step of `cargo xtask test --long`.
pub(crate) fn lint(root: &Path, steps: &mut Steps) {
    if Command::new("lintian").arg("--version").stdout(Stdio::null()).status().is_err() {
        return steps.skipped(["the Debian package was not checked: install lintian".to_owned()]);
    }
    let check = || {
        // Build outside target/package, where the result could be mistaken for a release.
        let made = pack_into(root, &build(root, "dev")?, &steps::target(root).join("package-lint"), None)?;
        let packages = made.iter().filter(|path| path.extension().is_some_and(|it| it == "deb"));
        succeed(Command::new("lintian").args(["--allow-root", "--fail-on", "error,warning"]).args(packages))
    };
    steps.work("lintian", || check().inspect_err(|reason| eprintln!("{reason}")).is_ok());
}

fn pack(root: &Path, options: &Options) -> Result<Vec<PathBuf>, String> {
    let programs = match (&options.programs, &options.profile) {
        (Some(folder), _) => {
            folder.canonicalize().map_err(|error| format!("{}: {error}", folder.display()))?
        }
        (None, Some(profile)) => build(root, profile)?,
        (None, None) => {
            let (given, servers) =
                (options.llvm_profdata.as_deref(), ServerOptions::on_port(options.base_port));
            let optimized = production::build(root, given, &servers);
            or_plain_build(optimized, options, || build(root, "production"))?
        }
    };
    let folder = steps::target(root).join("package");
    let mut files = pack_into(root, &programs, &folder, None)?;
    files.push(write_checksums(&folder, &files)?);
    Ok(files)
}

/// Falls back to `plain` if the build with profile-guided optimization has failed, unless the user has asked for it.
fn or_plain_build(
    optimized: Result<PathBuf, String>,
    options: &Options,
    plain: impl FnOnce() -> Result<PathBuf, String>,
) -> Result<PathBuf, String> {
    let Err(reason) = &optimized else { return optimized };
    if options.llvm_profdata.is_some() {
        return Err(format!(
            "{reason}\nto package without profile-guided optimization, pass --profile production"
        ));
    }
    eprintln!(
        "warning: {reason}\nwarning: building without profile-guided optimization, as --profile production does"
    );
    plain().inspect(|_| eprintln!("warning: built without profile-guided optimization: {reason}"))
}

/// Builds the archive and the Debian package in `folder`, and returns their paths.
pub(crate) fn pack_into(
    root: &Path,
    programs: &Path,
    folder: &Path,
    portable: Option<&Portable<'_>>,
) -> Result<Vec<PathBuf>, String> {
    let name = format!("krita-{VERSION}-linux-{}", portable.map_or(ARCH, |it| it.architecture));
    let release = folder.join(&name);
    recreate_directory(&release)?;
    fill_release(root, programs, &release, portable)?;

    let mut names = vec![format!("{name}.tar.gz")];
    let mut tar = Command::new("tar");
    tar.args(["--create", "--gzip", "--sort=name", "--owner=0", "--group=0", "--numeric-owner", "--file"]);
    succeed(tar.args([&names[0], &name]).current_dir(folder))?;
    match Command::new("dpkg-shlibdeps").arg("--version").stdout(Stdio::null()).status() {
        Err(_) if portable.is_none() => println!("skipped the Debian package: dpkg-dev is not installed"),
        _ => names.push(debian(root, &release, folder, portable)?),
    }
    Ok(names.iter().map(|name| folder.join(name)).collect())
}

/// Writes the checksums of `files`, which are in `folder`, and returns the path of the list.
pub(crate) fn write_checksums(folder: &Path, files: &[PathBuf]) -> Result<PathBuf, String> {
    let (list, names) = (folder.join("SHA256SUMS"), files.iter().filter_map(|file| file.file_name()));
    write(&list, &text_of(Command::new("sha256sum").args(names).current_dir(folder))?)?;
    Ok(list)
}

/// Builds the programs, and returns their directory.
fn build(root: &Path, profile: &str) -> Result<PathBuf, String> {
    succeed(&mut steps::cargo(
        root,
        &["build", "--locked", "--package=krita", STANDALONE, "--profile", profile],
    ))?;
    let folder = if profile == "dev" { "debug" } else { profile };
    Ok(steps::target(root).join(folder))
}

/// Fills the release directory. Its `bin`, `lib` and `share` can be copied to `/usr` or `/usr/local` unchanged.
fn fill_release(
    root: &Path,
    programs: &Path,
    release: &Path,
    portable: Option<&Portable<'_>>,
) -> Result<(), String> {
    let (bin, manual) = (release.join("bin"), release.join("share/man/man1"));
    recreate_directory(&bin)?;
    for name in PROGRAMS {
        match portable {
            Some(_) => copy(&programs.join(name), &bin.join(name))?,
            None => succeed(Command::new("strip").arg("-o").args([bin.join(name), programs.join(name)]))?,
        }
        let program = portable.map_or(&*bin, |it| it.native).join(name);
        text_of(Command::new(&program).arg("manual").arg(&manual))?;
        for (shell, path) in COMPLETIONS {
            let completions = text_of(Command::new(&program).args(["completions", shell]))?;
            write(&release.join(path.replace('*', name)), &completions)?;
        }
    }
    // Omit the timestamp, so that the files are reproducible.
    succeed(Command::new("gzip").args(["--best", "--no-name", "--recursive"]).arg(&manual))?;
    for unit in ["kritad.service", "krita-backup.service", "krita-standby.service"] {
        copy(&root.join("deploy").join(unit), &release.join("lib/systemd/system").join(unit))?;
    }
    copy(&root.join("deploy/Containerfile"), &release.join("Containerfile"))?;
    write_notices(root, "krita", portable.map(|it| it.architecture), &release.join("share/doc/kritad"))?;
    copy_manual(root, release)
}

/// Writes the third-party notices and the SBOM to `folder`. `package` is a crate, `npm` or `jar`. The default
/// architecture is this machine's.
pub(crate) fn write_notices(
    root: &Path,
    package: &str,
    architecture: Option<&str>,
    folder: &Path,
) -> Result<(), String> {
    let mut python = Command::new("python3");
    succeed(python.arg(root.join("xtask/notices.py")).arg(package).arg(folder).args(architecture.map(triple)))
}

/// The Rust target of an architecture.
pub(crate) fn triple(architecture: &str) -> String {
    format!("{architecture}-unknown-linux-gnu")
}

/// Copies the manual with its directory structure, so that its relative links still work.
fn copy_manual(root: &Path, folder: &Path) -> Result<(), String> {
    fs::create_dir_all(folder).map_err(|error| format!("cannot make {}: {error}", folder.display()))?;
    succeed(
        Command::new("cp").args(["--recursive", "--parents"]).args(MANUAL).arg(folder).current_dir(root),
    )?;
    let site_scripts = folder.join("docs/book");
    fs::remove_dir_all(&site_scripts).map_err(|error| format!("{}: {error}", site_scripts.display()))
}

/// Builds a Debian package from the release directory, and returns its file name.
fn debian(
    root: &Path,
    release: &Path,
    folder: &Path,
    portable: Option<&Portable<'_>>,
) -> Result<String, String> {
    let source = root.join("deploy/debian");
    let work = folder.join("debian-package");
    let tree = work.join("debian/kritad");
    recreate_directory(&tree.join("usr"))?;
    let parts = ["bin", "lib", "share"].map(|part| release.join(part));
    succeed(Command::new("cp").arg("--recursive").args(parts).arg(tree.join("usr")))?;
    let zsh = tree.join("usr/share/zsh");
    fs::rename(zsh.join("site-functions"), zsh.join("vendor-completions"))
        .map_err(|error| format!("{}: {error}", zsh.display()))?;
    let manual = tree.join("usr/share/doc/kritad");
    copy_manual(root, &manual)?;
    fs::rename(manual.join("LICENSE"), manual.join("copyright"))
        .map_err(|error| format!("{}: {error}", manual.display()))?;
    copy(&source.join("kritad.default"), &tree.join("etc/default/kritad"))?;
    copy(&source.join("lintian-overrides"), &tree.join("usr/share/lintian/overrides/kritad"))?;
    let address = std::env::var("DEBEMAIL").unwrap_or_else(|_| "maintainers@krita.invalid".to_owned());
    let maintainer = format!("The Krita maintainers <{address}>");
    let changelog = changelog(&maintainer)?;
    write(&manual.join("changelog"), &changelog)?;
    succeed(Command::new("gzip").args(["--best", "--no-name"]).arg(manual.join("changelog")))?;

    for script in ["preinst", "postinst", "prerm", "postrm", "templates"] {
        copy(&source.join(script), &tree.join("DEBIAN").join(script))?;
    }
    write(&tree.join("DEBIAN/conffiles"), "/etc/default/kritad\n")?;
    // Write the checksums that `dpkg --verify` uses.
    let sums = "find usr -type f -print0 | sort --zero-terminated | xargs --null md5sum";
    write(&tree.join("DEBIAN/md5sums"), &text_of(Command::new("sh").args(["-c", sums]).current_dir(&tree))?)?;
    // dpkg-shlibdeps finds the libraries that the programs need. All other metadata comes from these two files.
    copy(&source.join("control"), &work.join("debian/control"))?;
    write(&work.join("debian/changelog"), &changelog)?;
    let mut control = Command::new("dpkg-gencontrol");
    if let Some(Portable { debian_architecture, glibc, .. }) = portable {
        control.env("DEB_HOST_ARCH", debian_architecture).arg(format!("-Vshlibs:Depends=libc6 (>= {glibc})"));
    } else {
        let programs = PROGRAMS.map(|name| format!("debian/kritad/usr/bin/{name}"));
        succeed(Command::new("dpkg-shlibdeps").args(programs).current_dir(&work))?;
    }
    succeed(control.args(["-Pdebian/kritad", &format!("-DMaintainer={maintainer}")]).current_dir(&work))?;

    let mut build = Command::new("dpkg-deb");
    build.args(["--root-owner-group", "--build", "debian/kritad", ".."]).current_dir(&work);
    let output = text_of(&mut build)?;
    let name = output.split('\'').find(|part| part.ends_with(".deb"));
    let name = name
        .and_then(|path| path.strip_prefix("../"))
        .ok_or_else(|| format!("unexpected output of dpkg-deb: {output}"))?;
    fs::remove_dir_all(&work).map_err(|error| format!("{}: {error}", work.display()))?;
    Ok(name.to_owned())
}

/// The Debian changelog, dated now or at `SOURCE_DATE_EPOCH`.
fn changelog(maintainer: &str) -> Result<String, String> {
    let time =
        std::env::var("SOURCE_DATE_EPOCH").map_or_else(|_| "now".to_owned(), |time| format!("@{time}"));
    let date = text_of(Command::new("date").args(["--utc", "--rfc-email", "--date", &time]))?;
    Ok(format!(
        "kritad ({VERSION}) unstable; urgency=medium\n\n  * Release {VERSION}.\n\n -- {maintainer}  {date}"
    ))
}

/// Creates an empty directory, and deletes any previous contents.
pub(crate) fn recreate_directory(folder: &Path) -> Result<(), String> {
    let _gone = fs::remove_dir_all(folder);
    fs::create_dir_all(folder).map_err(|error| format!("cannot make {}: {error}", folder.display()))
}

/// Writes a file, and creates its directory.
pub(crate) fn write(path: &Path, text: &str) -> Result<(), String> {
    let folder = path.parent().expect("a file is in a folder");
    let written = fs::create_dir_all(folder).and_then(|()| fs::write(path, text));
    written.map_err(|error| format!("cannot write {}: {error}", path.display()))
}

/// Copies a file with its permissions.
pub(crate) fn copy(from: &Path, to: &Path) -> Result<(), String> {
    let folder = to.parent().expect("a file is in a folder");
    let copied = fs::create_dir_all(folder).and_then(|()| fs::copy(from, to));
    copied.map(drop).map_err(|error| format!("cannot copy {} to {}: {error}", from.display(), to.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_profiling_falls_back_unless_the_user_asked_for_it() {
        let built = |optimized: Result<&str, &str>, llvm_profdata: Option<&str>| {
            let llvm_profdata = llvm_profdata.map(PathBuf::from);
            let options = Options { profile: None, programs: None, llvm_profdata, base_port: BASE_PORT };
            or_plain_build(optimized.map(PathBuf::from).map_err(str::to_owned), &options, || {
                Ok("plain".into())
            })
        };
        assert_eq!(built(Ok("optimized"), None), Ok("optimized".into()));
        assert_eq!(built(Err("no io_uring"), None), Ok("plain".into()));
        assert!(built(Err("no io_uring"), Some("llvm-profdata")).is_err());
    }
}
