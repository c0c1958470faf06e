//! Finds the programs of other packages for a test, and refuses those that are older than their sources.
//!
//! Cargo builds only a package's own programs for its tests. A nested `cargo build` would select other features than
//! the outer command, compile the server a second time, and replace a program that is in use. This module instead
//! compares modification times, as Cargo does. It takes the source files from the compiler's dep-info files, because a
//! change of any other file, such as a `tests.rs`, causes no rebuild. Cargo compares manifests and `Cargo.lock` by
//! their meaning, so their times would cause refusals that no build clears. `kvnode` instead includes them as sources.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

use anyhow::{Context, ensure};
use serde::Deserialize;

/// Returns the path of the workspace's program `name`. `beside` is a program of the calling test's own package, such
/// as `env!("CARGO_BIN_EXE_kvctl")`.
///
/// # Panics
/// If the program is missing, or if a source file has changed since it was built. The message has the command to run.
#[track_caller]
pub fn fresh_program(name: &str, beside: impl AsRef<Path>) -> PathBuf {
    // Each program is checked once, so an edit during a long run does not fail the remaining tests.
    static CHECKED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    let mut checked = CHECKED.lock().unwrap_or_else(PoisonError::into_inner);
    let program = beside.as_ref().with_file_name(name);
    if !checked.contains(&program) {
        // Cargo runs a test in its package's folder. Each compilation writes to `build/PACKAGE/HASH/out`.
        let test = std::env::current_exe().expect("cannot find the path of the test program");
        let build_dir = test.ancestors().nth(4).expect("the test program is not in Cargo's build folder");
        if let Err(error) = check(&program, Path::new("."), build_dir) {
            panic!("{error:#}");
        }
        checked.insert(program.clone());
    }
    program
}

/// The output of `cargo metadata`.
#[derive(Deserialize)]
struct Workspace {
    workspace_root: PathBuf,
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    targets: Vec<Target>,
    dependencies: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Target {
    name: String,
    kind: Vec<String>,
    src_path: PathBuf,
}

#[derive(Deserialize)]
struct Dependency {
    name: String,
    /// `dev`, `build`, or nothing for a normal dependency.
    kind: Option<String>,
    optional: bool,
}

/// Fails unless `program` was built from the present sources of the workspace that contains `source_dir`.
fn check(program: &Path, source_dir: &Path, build_dir: &Path) -> anyhow::Result<()> {
    let workspace = Workspace::read(source_dir)?;
    let is_program = |target: &&Target| target.kind == ["bin"] && program.ends_with(&target.name);
    let found = workspace.packages.iter().find_map(|package| Some((package, package.targets.iter().find(is_program)?)));
    let (package, main) = found.with_context(|| format!("no package builds {}", program.display()))?;
    let remedy = format!("run `cargo build -p {}{}` first", package.name, profile_flag(program));
    let linked = modified(program).with_context(|| format!("{} does not exist; {remedy}", program.display()))?;

    let list = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    for (package, target) in workspace.libraries(package).chain([(package, main)]) {
        let mut files = list(build_dir.join(&package.name)).flat_map(|unit| list(unit.join("out")));
        // Each set of features has its own dep-info file, and those of unused sets stay out of date.
        let is_fresh = files.any(|file| workspace.is_fresh_build(&file, target, linked));
        ensure!(is_fresh, "{} is older than the sources of {}; {remedy}", program.display(), target.name);
    }
    Ok(())
}

impl Workspace {
    fn read(source_dir: &Path) -> anyhow::Result<Workspace> {
        let output = cargo(source_dir).args(["metadata", "--no-deps", "--format-version=1"]).output();
        let output = output.context("cannot run `cargo metadata`")?;
        ensure!(output.status.success(), "`cargo metadata` failed: {}", String::from_utf8_lossy(&output.stderr));
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Returns the workspace's libraries that the programs of `package` always link.
    fn libraries<'a>(&'a self, package: &'a Package) -> impl Iterator<Item = (&'a Package, &'a Target)> {
        let mut names = BTreeSet::from([&package.name]);
        let mut pending = vec![package];
        while let Some(package) = pending.pop() {
            for dependency in &package.dependencies {
                if dependency.kind.is_none() && !dependency.optional && names.insert(&dependency.name) {
                    pending.extend(self.packages.iter().find(|package| package.name == dependency.name));
                }
            }
        }
        let packages = self.packages.iter().filter(move |package| names.contains(&package.name));
        packages.filter_map(|package| Some((package, package.targets.iter().find(|target| target.kind == ["lib"])?)))
    }

    /// Returns whether `file` is the dep-info of a compilation of `target` that began after the last change of its
    /// sources, and before the program was `linked`.
    fn is_fresh_build(&self, file: &Path, target: &Target, linked: SystemTime) -> bool {
        if file.extension() != Some("d".as_ref()) {
            return false;
        }
        let Some(compiled) = modified(file).filter(|&compiled| compiled <= linked) else { return false };
        // The file is a makefile that has an empty rule for each source.
        let text = fs::read_to_string(file).unwrap_or_default();
        let rules = text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.strip_suffix(':'));
        let sources: Vec<_> = rules.map(|path| self.workspace_root.join(path.replace("\\ ", " "))).collect();
        let is_unchanged = |source: &PathBuf| modified(source).is_some_and(|changed| changed <= compiled);
        sources.contains(&target.src_path) && sources.iter().all(is_unchanged)
    }
}

fn cargo(dir: &Path) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or("cargo".into()));
    command.current_dir(dir).arg("--offline");
    command
}

/// Returns the flag that selects the profile in whose folder `program` is.
fn profile_flag(program: &Path) -> String {
    let folder = program.parent().and_then(Path::file_name).filter(|&folder| folder != "debug");
    folder.map_or(String::new(), |profile| format!(" --profile {}", profile.display()))
}

fn modified(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).and_then(|metadata| metadata.modified()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER_MANIFEST: &str = "package.name = 'server'\ndependencies.the-engine.path = 'engine'\n\
        dev-dependencies.helper.path = 'helper'\nprofile.quick.inherits = 'dev'\n[workspace]";
    /// Each file of a workspace, its text, and whether it is compiled into the program.
    const FILES: [(&str, &str, bool); 10] = [
        ("Cargo.toml", SERVER_MANIFEST, true),
        ("src/main.rs", "const _: &str = include_str!(\"../Cargo.toml\"); fn main() {}", true),
        ("src/lib.rs", "", true),
        ("tests/process.rs", "", false),
        ("engine/Cargo.toml", "package.name = 'the-engine'", false),
        ("engine/src/lib.rs", "#[cfg(test)] mod tests; pub const PAGE: &str = include_str!(\"a page\");", true),
        ("engine/src/a page", "", true),
        ("engine/src/tests.rs", "", false),
        ("helper/Cargo.toml", "package.name = 'helper'", false),
        ("helper/src/lib.rs", "", false),
    ];

    #[test]
    fn kvnode_includes_the_lock_file_and_its_manifests_as_sources() {
        let workspace = Workspace::read(Path::new(".")).unwrap();
        let kvnode = workspace.packages.iter().find(|package| package.name == "kvnode").unwrap();
        let root = &workspace.workspace_root;
        let main = fs::read_to_string(root.join("server/node/src/main.rs")).unwrap();
        let manifests = workspace
            .libraries(kvnode)
            .map(|(_, library)| library.src_path.ancestors().nth(2).unwrap().join("Cargo.toml"));
        for file in manifests.chain(["Cargo.toml", "Cargo.lock"].map(|name| root.join(name))) {
            let include = format!("include_bytes!(\"../../../{}\")", file.strip_prefix(root).unwrap().display());
            assert!(main.contains(&include), "kvnode's main.rs lacks {include}");
        }
    }

    #[test]
    #[ignore = "run by .ci/slow"]
    fn program_is_refused_exactly_until_its_changed_sources_are_built() {
        let dir = tempfile::tempdir().unwrap();
        let [root, target, build] = ["the sources", "target", "build"].map(|name| dir.path().join(name));
        for (path, text, _) in FILES {
            fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
            fs::write(root.join(path), text).unwrap();
        }
        let run = |line: &str| {
            let mut command = cargo(&root);
            command.args(line.split(' ')).args(["--profile", "quick"]);
            let output =
                command.env("CARGO_TARGET_DIR", &target).env("CARGO_BUILD_BUILD_DIR", &build).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        };
        let refusal =
            || Some(check(&target.join("quick/server"), &root, &build.join("quick/build")).err()?.to_string());
        assert!(refusal().unwrap().ends_with("does not exist; run `cargo build -p server --profile quick` first"));
        run("test --workspace --no-run");
        assert_eq!(refusal(), None);

        for (path, text, is_compiled) in FILES {
            fs::write(root.join(path), format!("{text}\n")).unwrap();
            if is_compiled {
                assert!(refusal().expect(path).contains("is older than the sources of"));
                run("build -p the-engine");
                assert!(refusal().is_some(), "the program lacks the new library after a change of {path}");
                run("build -p server");
            }
            assert_eq!(refusal(), None, "{path}");
        }
    }
}
