//! `cargo xtask release`: builds every file of a release in `target/dist`, and publishes nothing.
//!
//! Each architecture gets an archive, a Debian package, and the wheels of the client and the server. Zig links them
//! against an old glibc, so they do not depend on the system that builds them. Only this machine's architecture can be
//! profiled, so only its server gets profile-guided optimization.

#![allow(clippy::disallowed_methods, reason = "it writes real files and runs the packaging tools")]

use std::env::{self, consts::ARCH};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::Args;

use crate::package::{self, PROGRAMS, Portable, copy, recreate_directory, triple, write, write_notices};
use crate::production;
use crate::production::{BASE_PORT, ServerOptions};
use crate::steps::{self, succeed};
use crate::version::{self, VERSION};

/// The architectures, by their names in Rust and in Debian.
const ARCHITECTURES: [(&str, &str); 2] = [("x86_64", "amd64"), ("aarch64", "arm64")];

/// The oldest supported glibc: that of RHEL 8 and Debian 10.
const GLIBC: &str = "2.28";

/// The Rust client and its dependencies.
const CRATES: [&str; 3] = ["krita-proto", "krita-json", "krita-client"];

/// The files that `write_notices` generates.
const NOTICES: &str = "THIRD-PARTY-NOTICES.txt";
const SBOM: &str = "sbom.cdx.json";

/// Extracts the license files of the jar's dependencies to `target/dependency`, where `notices.py` reads them.
const UNPACK_LICENSES: [&str; 4] = [
    "org.apache.maven.plugins:maven-dependency-plugin:3.5.0:unpack-dependencies",
    "-DincludeScope=runtime",
    "-Dmdep.unpack.includes=META-INF/*LICENSE*,META-INF/*NOTICE*",
    "-Dmdep.useSubDirectoryPerArtifact",
];

/// If this exists, Maven uses Debian's packages instead of Maven Central.
const DEBIAN_MAVEN_PLUGIN: &str =
    "/usr/share/maven-repo/org/apache/maven/plugins/maven-surefire-plugin/2.22.3";

/// The options of `cargo xtask release`.
#[derive(Args, Debug)]
pub(crate) struct Options {
    /// Check first that this tag, such as v1.2.3, names the version of the source and of the changelog's first section.
    #[arg(long)]
    tag: Option<String>,
    /// Build only for this machine's architecture.
    #[arg(long)]
    native: bool,
    /// Skip profile-guided optimization, which needs io_uring and llvm-profdata.
    #[arg(long)]
    no_profiling: bool,
    /// Build only the Java client's jar and POM.
    #[arg(long, conflicts_with_all = ["native", "no_profiling"])]
    only_jar: bool,
}

/// Builds the release. On failure, prints the reason and returns false.
pub(crate) fn run(root: &Path, options: &Options) -> bool {
    build(root, options).inspect_err(|reason| eprintln!("{reason}")).is_ok()
}

fn build(root: &Path, options: &Options) -> Result<(), String> {
    if let Some(tag) = &options.tag {
        version::check_tag(root, tag)?;
    }
    let release = Release::prepare(root)?;
    release.jar()?;
    if options.only_jar {
        return release.checksums();
    }
    release.install_tools()?;
    release.npm_package()?;
    release.crates()?;
    let native = release.programs(ARCH)?;
    if !options.no_profiling {
        let instrumented = |flags: &str| {
            // Zig cannot link the profiler's runtime, and this program need not be portable.
            succeed(release.zigbuild(ARCH, &format!("-Clinker=cc {flags}")).arg("--bin=kritad"))?;
            Ok(native.join("kritad"))
        };
        let profile =
            production::record_profile(root, None, &ServerOptions::on_port(BASE_PORT), instrumented)?;
        let flags = format!("-Cprofile-use={}", profile.display());
        succeed(release.zigbuild(ARCH, &flags).arg("--bin=kritad"))?;
    }
    for (architecture, debian_architecture) in ARCHITECTURES {
        let programs = match architecture == ARCH {
            true => native.clone(),
            false if options.native => continue,
            false => release.programs(architecture)?,
        };
        let portable = Portable { architecture, debian_architecture, glibc: GLIBC, native: &native };
        for file in package::pack_into(root, &programs, &release.work, Some(&portable))? {
            release.add(&file)?;
        }
        release.server_wheel(architecture, &programs)?;
        release.client_wheel(architecture)?;
    }
    release.checksums()
}

/// The directories of a release that is being built.
struct Release<'a> {
    root: &'a Path,
    /// Cargo's target directory.
    target: PathBuf,
    /// The programs of `release_tools.txt`.
    tools: PathBuf,
    work: PathBuf,
    output: PathBuf,
}

impl<'a> Release<'a> {
    /// Deletes the files of the previous release.
    fn prepare(root: &'a Path) -> Result<Self, String> {
        let target = root.join(steps::target(root));
        let tools = target.join("tools/release/bin");
        let (work, output) = (target.join("dist-work"), target.join("dist"));
        recreate_directory(&work)?;
        recreate_directory(&output)?;
        Ok(Self { root, target, tools, work, output })
    }

    fn install_tools(&self) -> Result<(), String> {
        let environment = self.tools.parent().expect("the programs are in an environment");
        succeed(Command::new("python3").args(["-m", "venv"]).arg(environment))?;
        let install = ["install", "--quiet", "--requirement", "xtask/release_tools.txt"];
        succeed(Command::new(self.tools.join("pip")).args(install).current_dir(self.root))
    }

    fn tool(&self, name: &str) -> Command {
        let mut path = self.tools.clone().into_os_string();
        path.push(":");
        path.push(env::var_os("PATH").unwrap_or_default());
        let mut command = steps::build_tool(self.root, &self.tools.join(name));
        command.env("PATH", path);
        command
    }

    fn add(&self, file: &Path) -> Result<(), String> {
        copy(file, &self.output.join(file.file_name().expect("a file has a name")))
    }

    fn zigbuild(&self, architecture: &str, flags: &str) -> Command {
        let mut command = self.tool("cargo-zigbuild");
        command.args([
            "zigbuild",
            "--locked",
            "--package=krita",
            "--profile=production",
            package::STANDALONE,
        ]);
        command.arg(format!("--target={}.{GLIBC}", triple(architecture)));
        // The `strip` program knows only its own architecture. Cargo's setting would change the hashes in the symbols,
        // which must match the profile's.
        command.env("RUSTFLAGS", format!("-Cstrip=symbols {flags}"));
        command
    }

    /// Builds the programs, and returns their directory.
    fn programs(&self, architecture: &str) -> Result<PathBuf, String> {
        succeed(&mut self.zigbuild(architecture, ""))?;
        Ok(self.target.join(triple(architecture)).join("production"))
    }

    fn client_wheel(&self, architecture: &str) -> Result<(), String> {
        let mut maturin = self.tool("maturin");
        maturin.args(["build", "--locked", "--zig", "--manifest-path=clients/python/Cargo.toml"]);
        maturin.args(["--compatibility", &manylinux(), "--target", &triple(architecture)]);
        let folder = self.work.join(format!("client-wheel-{architecture}"));
        succeed(maturin.arg("--out").arg(&folder))?;
        let built = fs::read_dir(&folder).ok().and_then(|mut files| files.next()?.ok());
        let built = built.ok_or_else(|| format!("cannot find a wheel in {}", folder.display()))?;
        succeed(self.tool("wheel").arg("unpack").arg(built.path()).arg("--dest").arg(&folder))?;
        let info = folder.join(format!("kritaclient-{VERSION}/kritaclient-{VERSION}.dist-info"));
        self.pack_wheel("krita-python", architecture, &info)
    }

    fn server_wheel(&self, architecture: &str, programs: &Path) -> Result<(), String> {
        let tree = self.work.join(format!("wheel-{architecture}"));
        fill_server_wheel(self.root, programs, architecture, &tree)?;
        self.pack_wheel("krita", architecture, &tree.join(format!("kritad-{VERSION}.dist-info")))
    }

    /// Adds a crate's notices and SBOM to a `.dist-info` directory (PEP 639 and 770), and packs the wheel around it.
    fn pack_wheel(&self, package: &str, architecture: &str, info: &Path) -> Result<(), String> {
        let notices = self.work.join("notices");
        write_notices(self.root, package, Some(architecture), &notices)?;
        for (folder, name) in [("licenses", NOTICES), ("sboms", SBOM)] {
            copy(&notices.join(name), &info.join(folder).join(name))?;
        }
        // Scanners read only the license files that the metadata declares.
        let path = info.join("METADATA");
        let metadata = fs::read_to_string(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        write(
            &path,
            &metadata.replacen("License-File:", &format!("License-File: {NOTICES}\nLicense-File:"), 1),
        )?;
        let tree = info.parent().expect("it is in the wheel's directory");
        succeed(self.tool("wheel").arg("pack").arg(tree).arg("--dest-dir").arg(&self.output))
    }

    fn npm_package(&self) -> Result<(), String> {
        let client = self.root.join("clients/typescript");
        // The compiler does not delete the output of a source file that no longer exists.
        recreate_directory(&client.join("dist"))?;
        succeed(Command::new("npm").args(["ci", "--no-audit"]).current_dir(&client))?;
        write_notices(self.root, "npm", None, &client.join("dist"))?;
        let pack = ["pack", "--loglevel=warn", "--pack-destination"];
        succeed(Command::new("npm").args(pack).arg(&self.output).current_dir(&client))
    }

    fn jar(&self) -> Result<(), String> {
        let client = self.root.join("clients/java");
        recreate_directory(&client.join("target"))?;
        let maven = |arguments: &[&str]| {
            let mut maven = Command::new("mvn");
            if Path::new(DEBIAN_MAVEN_PLUGIN).exists() {
                maven.args(["-s", "debian-settings.xml", "-Ddebian"]);
            }
            succeed(maven.args(["-B", "-q"]).args(arguments).current_dir(&client))
        };
        maven(&UNPACK_LICENSES)?;
        write_notices(self.root, "jar", None, &client.join("target/notices"))?;
        maven(&["-Dmaven.test.skip", "package"])?;
        self.add(&client.join(format!("target/kritaclient-{VERSION}.jar")))?;
        copy(&client.join("pom.xml"), &self.output.join(format!("kritaclient-{VERSION}.pom")))
    }

    /// Cargo also checks that each crate builds from its package.
    fn crates(&self) -> Result<(), String> {
        let packages = CRATES.map(|name| format!("--package={name}"));
        succeed(steps::cargo(self.root, &["package", "--locked"]).args(packages))?;
        let notices = self.work.join("notices");
        for name in CRATES {
            self.add(&self.target.join(format!("package/{name}-{VERSION}.crate")))?;
            // Cargo packs only committed files, so these accompany the crate.
            write_notices(self.root, name, Some(ARCH), &notices)?;
            for file in [NOTICES, SBOM] {
                copy(&notices.join(file), &self.output.join(format!("{name}-{VERSION}.{file}")))?;
            }
        }
        Ok(())
    }

    fn checksums(&self) -> Result<(), String> {
        let listed =
            fs::read_dir(&self.output).and_then(|files| files.map(|file| Ok(file?.path())).collect());
        let mut files: Vec<PathBuf> =
            listed.map_err(|error| format!("cannot list {}: {error}", self.output.display()))?;
        files.sort();
        files.push(package::write_checksums(&self.output, &files)?);
        files.iter().for_each(|file| println!("made {}", file.display()));
        Ok(())
    }
}

/// Writes the contents of the server's wheel to `tree`.
fn fill_server_wheel(root: &Path, programs: &Path, architecture: &str, tree: &Path) -> Result<(), String> {
    // The client's wheel installs `kritaclient`, and two wheels must not own one file.
    for name in PROGRAMS.into_iter().filter(|name| *name != "kritaclient") {
        copy(&programs.join(name), &tree.join(format!("kritad-{VERSION}.data/scripts/{name}")))?;
    }
    let info = tree.join(format!("kritad-{VERSION}.dist-info"));
    copy(&root.join("LICENSE"), &info.join("licenses/LICENSE"))?;
    let metadata = format!(
        "Metadata-Version: 2.4\nName: kritad\nVersion: {VERSION}\n\
         Summary: The server and the admin tool of Krita, a replicated, transactional key-value database\n\
         License-Expression: MIT\nLicense-File: LICENSE\n"
    );
    write(&info.join("METADATA"), &metadata)?;
    let tag = format!("py3-none-{}_{architecture}", manylinux());
    write(
        &info.join("WHEEL"),
        &format!("Wheel-Version: 1.0\nGenerator: xtask\nRoot-Is-Purelib: false\nTag: {tag}\n"),
    )
}

fn manylinux() -> String {
    format!("manylinux_{}", GLIBC.replace('.', "_"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_wheel_names_its_platform_and_omits_the_data_client() {
        let folder = env::temp_dir().join(format!("krita-wheel-{}", std::process::id()));
        PROGRAMS.iter().for_each(|name| write(&folder.join(name), "").unwrap());
        fill_server_wheel(&crate::root(), &folder, "aarch64", &folder).unwrap();
        let has = |name| folder.join(format!("kritad-{VERSION}.data/scripts/{name}")).exists();
        assert_eq!(["kritad", "kritactl", "kritaclient"].map(has), [true, true, false]);
        let wheel = fs::read_to_string(folder.join(format!("kritad-{VERSION}.dist-info/WHEEL"))).unwrap();
        assert!(wheel.ends_with("Tag: py3-none-manylinux_2_28_aarch64\n"), "{wheel}");
        fs::remove_dir_all(folder).unwrap();
    }
}
