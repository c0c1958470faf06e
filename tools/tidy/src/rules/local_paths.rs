//! Reports details of a developer's machine: absolute paths, package registry hosts and non-default `Cargo.lock`
//! sources.

use crate::{Finding, Tree};

/// Machine-specific directories. The literals are split so that this file passes its own check.
const PATHS: [&str; 4] = [concat!("/wo", "rk/"), concat!("/ro", "ot/"), concat!("/ho", "me/"), concat!("/Use", "rs/")];
/// Package registry hosts. The choice of a registry or mirror belongs in the configuration of the build machine.
const HOSTS: [&str; 7] = [
    concat!("index.crates", ".io"),
    concat!("static.crates", ".io"),
    concat!("pypi", ".org"),
    concat!("registry.npmjs", ".org"),
    concat!("deb.debian", ".org"),
    concat!("archive.ubuntu", ".com"),
    concat!("proxy.golang", ".org"),
];
/// The only source allowed in `Cargo.lock`: Cargo's identifier for its default registry.
const LOCK_SOURCE: &str = concat!("registry+https://github.com/rust-lang/crates", ".io-index");

pub fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for file in &tree.files {
        if file.path == "Cargo.lock" {
            let sources = file.text.lines().filter_map(|line| line.strip_prefix("source = "));
            if let Some(other) = sources.map(|source| source.trim_matches('"')).find(|source| *source != LOCK_SOURCE) {
                let message = format!("package source is not the default registry: {other}");
                findings.push(Finding::for_file(&file.path, message));
            }
            continue;
        }
        for path in PATHS {
            for (offset, _) in file.text.match_indices(path) {
                // Skip a match in the interior of a longer path, or after a shell variable.
                let before = offset.checked_sub(1).and_then(|at| file.text.as_bytes().get(at)).copied();
                if !before.is_some_and(|byte| byte.is_ascii_alphanumeric() || b"_-.$})".contains(&byte)) {
                    let message = format!("`{path}` is a machine-specific path; use a relative one");
                    findings.push(Finding::new(file, offset, message));
                }
            }
        }
        for host in HOSTS {
            for (offset, _) in file.text.match_indices(host) {
                findings.push(Finding::new(file, offset, format!("`{host}` is a package registry host; remove it")));
            }
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canary_paths_and_hosts() {
        for path in PATHS {
            assert_eq!(check(&Tree::from_files(&[("a.md", &format!("see {path}x"))])).len(), 1, "{path}");
            assert_eq!(check(&Tree::from_files(&[("a.md", &format!("see target{path}x"))])).len(), 0, "{path}");
        }
        for host in HOSTS {
            assert_eq!(check(&Tree::from_files(&[("a.sh", &format!("https://{host}/x"))])).len(), 1, "{host}");
        }
    }

    #[test]
    fn canary_lock_file() {
        let lock =
            |source: &str| check(&Tree::from_files(&[("Cargo.lock", &format!("source = \"{source}\"\n"))])).len();
        assert_eq!(lock(LOCK_SOURCE), 0);
        assert_eq!(lock("registry+https://mirror.example/index"), 1);
    }
}
