//! Module resolution: follows `mod` declarations from the crate roots to find the compiled files and the test-only
//! ones.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::functions::{closing_brace, is_word_byte};
use crate::tree::{File, Tree, resolve};

/// A `mod name;` declaration.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ModDecl {
    /// The module's path without `.rs`, relative to the directory that holds the declaring file's submodules.
    path: String,
    /// The value of a `#[path = ".."]` attribute, relative to the directory of the declaring file.
    override_path: Option<String>,
    /// Whether the declaration is under `#[cfg(test)]`.
    test_only: bool,
}

/// Maps the path of every Rust file that a crate compiles to whether it is compiled only for tests.
pub fn reachable_files(tree: &Tree) -> BTreeMap<String, bool> {
    let mut reachable = BTreeMap::new();
    let mut todo: Vec<(String, bool)> = tree.rust_files().filter_map(|file| crate_root(tree, &file.path)).collect();
    while let Some((path, test)) = todo.pop() {
        let Some(file) = tree.get(&path) else { continue };
        // Visit a file again only to change it from test-only to production code.
        match reachable.get(&path) {
            Some(false) => continue,
            Some(true) if test => continue,
            _ => reachable.insert(path.clone(), test),
        };
        for decl in declarations(file) {
            let test = test || decl.test_only;
            for candidate in candidates(&path, &decl) {
                todo.push((candidate, test));
            }
        }
    }
    reachable
}

/// If `path` is a crate root by Cargo's conventions, returns it and whether it is a test, benchmark or fuzz target.
fn crate_root(tree: &Tree, path: &str) -> Option<(String, bool)> {
    let parts: Vec<&str> = path.split('/').collect();
    let has_manifest = |depth: usize| {
        let folder = parts.get(..depth).unwrap_or_default().join("/");
        let manifest = if folder.is_empty() { "Cargo.toml".to_owned() } else { format!("{folder}/Cargo.toml") };
        tree.get(&manifest).is_some()
    };
    let count = parts.len();
    let tail = |back: usize| count.checked_sub(back).and_then(|at| parts.get(at)).copied().unwrap_or_default();
    let (is_root, test) = match (tail(3), tail(2), tail(1)) {
        (_, "src", "lib.rs" | "main.rs") => (has_manifest(count - 2), false),
        ("src", "bin", _) => (has_manifest(count - 3), false),
        ("bin", _, "main.rs") => (tail(4) == "src" && has_manifest(count - 4), false),
        (_, "examples", _) => (has_manifest(count - 2), false),
        (_, "tests" | "benches", _) => (has_manifest(count - 2), true),
        ("tests" | "benches", _, "main.rs") => (count > 3 && has_manifest(count - 3), true),
        ("examples", _, "main.rs") => (count > 3 && has_manifest(count - 3), false),
        ("fuzz", "fuzz_targets", _) => (has_manifest(count - 2), true),
        (_, _, "build.rs") => (has_manifest(count - 1), false),
        _ => (false, false),
    };
    is_root.then(|| (path.to_owned(), test))
}

/// Returns the files that `decl`, declared in the file at `path`, can refer to.
fn candidates(path: &str, decl: &ModDecl) -> Vec<String> {
    let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
    if let Some(relative) = &decl.override_path {
        return Vec::from_iter(resolve(folder, relative));
    }
    let stem = name.trim_end_matches(".rs");
    let is_root = matches!(stem, "lib" | "main" | "mod" | "build")
        || ["/src/bin", "/tests", "/benches", "/examples"].iter().any(|end| folder.ends_with(end));
    let base = if is_root { folder.to_owned() } else { join(folder, stem) };
    vec![join(&base, &format!("{}.rs", decl.path)), join(&base, &format!("{}/mod.rs", decl.path))]
}

fn join(folder: &str, name: &str) -> String {
    if folder.is_empty() { name.to_owned() } else { format!("{folder}/{name}") }
}

/// Returns the `mod name;` declarations of `file`, including those inside inline modules.
fn declarations(file: &File) -> Vec<ModDecl> {
    let mut found = Vec::new();
    collect(file, 0, file.code.len(), "", false, &mut found);
    found
}

/// Appends the declarations in the byte range `from..to` to `found`. `outer` is the path of the enclosing inline
/// module.
fn collect(file: &File, from: usize, to: usize, outer: &str, test_only: bool, found: &mut Vec<ModDecl>) {
    let code = file.code.as_str();
    let mut at = from;
    while let Some(offset) = code.get(at..to).and_then(|rest| rest.find("mod ")).map(|found| at + found) {
        at = offset + 4;
        if is_word_byte(code.as_bytes().get(offset.wrapping_sub(1)).copied()) {
            continue;
        }
        let after = code.get(at..to).unwrap_or_default();
        let name: String = after.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
        let name_end = at + name.len();
        let next = code.get(name_end..to).unwrap_or_default();
        let attributes = attributes_before(file, offset);
        // A comment may mention the attribute, so search the masked code.
        let masked = &code[offset - attributes.len()..offset];
        let test_only = test_only || masked.contains("cfg(test)") || masked.contains("cfg(all(test");
        let path = join(outer, &name);
        match next.trim_start().chars().next() {
            Some(';') => found.push(ModDecl { path, override_path: path_attribute(attributes), test_only }),
            Some('{') => {
                let open = name_end + next.find('{').unwrap_or_default();
                let end = closing_brace(code, open).unwrap_or(to);
                collect(file, open + 1, end, &path, test_only, found);
                at = end;
            }
            _ => {}
        }
    }
}

/// Returns the text between the previous item and the `mod` keyword at `offset`: the attributes and visibility.
fn attributes_before(file: &File, offset: usize) -> &str {
    let before = file.code.get(..offset).unwrap_or_default();
    let start = before.rfind([';', '{', '}']).map_or(0, |at| at + 1);
    file.text.get(start..offset).unwrap_or_default()
}

fn path_attribute(attributes: &str) -> Option<String> {
    let (_, rest) = attributes.split_once("path = \"")?;
    rest.split_once('"').map(|(path, _)| path.to_owned())
}

/// Returns the byte ranges of the `#[cfg(test)]` items in `file`. They do not overlap.
pub fn test_ranges(file: &File) -> Vec<Range<usize>> {
    let mut ranges: Vec<Range<usize>> = Vec::new();
    for (start, _) in file.code.match_indices("#[cfg(test)]") {
        if ranges.last().is_some_and(|outer| outer.contains(&start)) {
            continue;
        }
        // A field, a variant or a match arm has no end of its own, and must not hide the code after it.
        let end = match file.code[start..].match_indices(['{', ';', '}']).next() {
            Some((at, _)) if file.code[start..start + at].contains("=>") => None,
            Some((at, "{")) => closing_brace(&file.code, start + at),
            Some((at, ";")) => Some(start + at + 1),
            _ => None,
        };
        ranges.extend(end.map(|end| start..end));
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mod_declarations_are_followed() {
        let tree = Tree::from_files(&[
            ("a/Cargo.toml", ""),
            ("a/src/lib.rs", "mod b;\nmod inner { mod c; }\n#[cfg(test)]\nmod t;\n#[path = \"odd.rs\"]\nmod d;"),
            ("a/src/b.rs", "// Not under cfg(test).\npub mod deep;"),
            ("a/src/b/deep.rs", ""),
            ("a/src/inner/c.rs", ""),
            ("a/src/t.rs", "mod deeper;"),
            ("a/src/t/deeper.rs", ""),
            ("a/src/odd.rs", ""),
            ("a/src/dead.rs", "mod b;"),
            ("a/tests/all.rs", "mod common;"),
            ("a/tests/common/mod.rs", ""),
            ("a/tests/big/main.rs", "#[path = \"../odd/mod.rs\"]\nmod odd;\nmod near;"),
            ("a/tests/big/near.rs", ""),
            ("a/tests/odd/mod.rs", ""),
        ]);
        let reachable = reachable_files(&tree);
        let test_only: Vec<&str> = reachable.iter().filter(|(_, test)| **test).map(|(path, _)| path.as_str()).collect();
        let expected = [
            "a/src/t.rs",
            "a/src/t/deeper.rs",
            "a/tests/all.rs",
            "a/tests/big/main.rs",
            "a/tests/big/near.rs",
            "a/tests/common/mod.rs",
            "a/tests/odd/mod.rs",
        ];
        assert_eq!(test_only, expected);
        assert!(!reachable.contains_key("a/src/dead.rs"));
        assert_eq!(reachable.len(), 12);
    }
}
