//! Limits the number of crates that the README's first command compiles, which is what a new user waits for.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use crate::{Finding, Tree};

/// The program behind the README's first command.
const DEMO: &str = include_str!("../../../demo/src/main.rs");
/// The limit for that build, including the workspace's own crates.
const CRATES_MAX: usize = 235;

pub fn check(tree: &Tree) -> Vec<Finding> {
    tree.root().and_then(|root| check_build(root, readme_build(), CRATES_MAX)).into_iter().collect()
}

/// Returns the arguments with which the demo selects its packages and features.
fn readme_build() -> &'static str {
    DEMO.split('"').find_map(|text| text.strip_prefix("build --locked ")).unwrap_or("--not-found-in-the-demo")
}

fn check_build(root: &Path, build: &str, crates_max: usize) -> Option<Finding> {
    let message = match cargo_tree(root, build).map(|listing| count_crates(&listing)) {
        Ok(count) if count <= crates_max => return None,
        Ok(count) => format!(
            "`cargo build {build}` compiles {count} crates, the limit is {crates_max}; remove a dependency or a feature"
        ),
        Err(error) => format!("cannot count the crates with `cargo tree {build}`: {error}"),
    };
    Some(Finding::for_file("Cargo.lock", message))
}

/// Lists the crates of a build for this machine. Cargo needs no network for that once it has built the workspace.
fn cargo_tree(root: &Path, build: &str) -> Result<String, String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--edges=normal,build", "--prefix=none", "--color=never"])
        .args(build.split(' '))
        // A developer's own configuration could otherwise add the features of the whole workspace.
        .env("CARGO_RESOLVER_FEATURE_UNIFICATION", "selected")
        .current_dir(root)
        .output()
        .map_err(|error| error.to_string())?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Counts the distinct pairs of name and version. Cargo prints one `Compiling` line for each.
fn count_crates(listing: &str) -> usize {
    let name_and_version = |line| {
        let mut words = str::split_whitespace(line);
        words.next().zip(words.next())
    };
    listing.lines().filter_map(name_and_version).collect::<BTreeSet<_>>().len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_version_of_a_crate_counts_once() {
        assert_eq!(count_crates("a v1.0.0 (a)\nb v1.0.0 (proc-macro)\n\nb v2.0.0\nb v1.0.0 (proc-macro) (*)\n"), 3);
    }

    #[test]
    fn canary_too_many_crates() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        assert_eq!(check_build(root, "-p tidy", 1), None);
        assert!(check_build(root, "-p tidy", 0).unwrap().message.contains("compiles 1 crates"));
        assert!(check_build(root, readme_build(), 50).unwrap().message.contains("the limit is 50"));
        assert!(check_build(root, "-p absent", 1).unwrap().message.contains("cannot count"));
    }
}
