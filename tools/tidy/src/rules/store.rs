//! Limits the files that name `Store`, and the number of its methods.
//!
//! A method of `Store` can change every part of the store. Logic therefore belongs to a part, or to a handler that
//! borrows only what it may change. Trait methods and associated functions count as methods.

use std::ops::Range;

use crate::functions::{closing_brace, functions, is_word_byte};
use crate::tree::File;
use crate::{Finding, Tree};

const CRATE: &str = "server/shard/src/";
/// The files of [`CRATE`] that may name `Store`. Any other file could reach every part through an alias or an argument.
/// An entry that ends with `/` is a folder.
const IMPL_FILES: &str = "store.rs store/handlers.rs store/event_loop.rs store/event_loop/ store/open.rs \
    store/meter/status.rs store/meter/report.rs store/consensus/tests/";
/// The table in `store/handlers.rs` generates one further method per handler, which this count omits.
const METHODS_MAX: usize = 60;

pub fn check(tree: &Tree) -> Vec<Finding> {
    check_limits(tree, IMPL_FILES, METHODS_MAX)
}

fn check_limits(tree: &Tree, impl_files: &str, methods_max: usize) -> Vec<Finding> {
    const REMEDY: &str = "move the logic to the part or handler whose state it changes";
    let mut findings = Vec::new();
    let mut methods = 0;
    for file in tree.rust_files() {
        let Some(path) = file.path.strip_prefix(CRATE) else { continue };
        let is_type = |&(at, word): &(usize, &str)| {
            let before = &file.code[..at];
            let after = &file.code[at + word.len()..];
            !is_word_byte(before.bytes().last()) && !is_word_byte(after.bytes().next()) && !before.ends_with("Role::")
        };
        let is_listed = impl_files.split(' ').any(|entry| path.starts_with(entry));
        if let Some((at, _)) = file.code.match_indices("Store").find(is_type).filter(|_| !is_listed) {
            findings.push(Finding::new(file, at, format!("this file may not implement or name `Store`; {REMEDY}")));
        }
        for block in store_impls(file) {
            methods += functions(file).iter().filter(|function| block.contains(&function.offset)).count();
        }
    }
    if methods == 0 {
        findings.push(Finding::for_file(CRATE, "no method of `Store` was found; update this rule after a rename"));
    } else if methods > methods_max {
        let message = format!("`Store` has {methods} methods, the limit is {methods_max}; {REMEDY}");
        findings.push(Finding::for_file(CRATE, message));
    }
    findings
}

/// Yields the byte range of each `impl` block of `Store`.
fn store_impls(file: &File) -> impl Iterator<Item = Range<usize>> {
    file.code.match_indices("impl").filter_map(|(start, keyword)| {
        let (before, block) = file.code.split_at(start);
        // rustfmt starts an item on a new line, unlike the type `impl Trait`.
        let starts_item = matches!(before.rsplit('\n').next()?.trim(), "" | "unsafe");
        let open = block.find('{')?;
        let header = block.get(keyword.len()..open)?;
        if !starts_item || is_word_byte(header.bytes().next()) || !implements_store(header) {
            return None;
        }
        Some(start..start + closing_brace(block, open)?)
    })
}

/// Returns whether `Store` is the self type of `header`, which is the text between `impl` and `{`.
fn implements_store(header: &str) -> bool {
    let mut depth = 0;
    let mut without_generics = String::new();
    for c in header.replace("->", "").chars() {
        match c {
            '<' => depth += 1,
            '>' => depth -= 1,
            _ if depth == 0 => without_generics.push(c),
            _ => {}
        }
    }
    let self_type = without_generics.split_whitespace().take_while(|word| *word != "where").last();
    self_type.and_then(|path| path.rsplit([':', '&']).next()) == Some("Store")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a crate with 2 methods in `store.rs`, and `text` at `path`.
    fn count_findings(path: &str, text: &str) -> usize {
        let store = ("server/shard/src/store.rs", "impl<H: Host> Store<H> {\n fn a() {}\n fn b() {}\n}\nfn free() {}");
        let tree = Tree::from_files(&[store, (&format!("{CRATE}{path}"), text)]);
        check_limits(&tree, "store.rs store/open/", 3).len()
    }

    #[test]
    fn canary_impl_in_an_unlisted_file() {
        for block in [
            "impl<H: Host> Store<H> {}",
            "mod a {\n    impl<H> super::Store<H>\n    where\n        H: Host,\n    {}\n}",
            "impl<H: Fn() -> u8> Apply<H> for Store<H> {}",
            "type Whole<H> = Store<H>;",
        ] {
            assert_eq!(count_findings("store/net.rs", block), 1, "{block}");
            assert_eq!(count_findings("store/open/wal.rs", block), 0, "{block}");
        }
        for other in ["impl StoreConfig {}", "const A: Role = Role::Store;", "struct MetaStore;"] {
            assert_eq!(count_findings("store/net.rs", other), 0, "{other}");
        }
    }

    #[test]
    fn canary_too_many_methods() {
        assert_eq!(count_findings("store/open/wal.rs", "impl Store { fn c() {} }"), 0);
        assert_eq!(count_findings("store/open/wal.rs", "impl Store { fn c() {} async fn d() {} }"), 1);
    }

    #[test]
    fn canary_store_is_not_found() {
        assert_eq!(check(&Tree::default()).len(), 1);
    }
}
