//! Limits the methods of the server's `Store` and of the client's `Session`, and the files that name them.
//!
//! A method of such a type can change all of its parts. Logic therefore belongs to a part, or to a handler that
//! borrows only what it may change. Trait methods and associated functions count as methods.

use std::ops::Range;

use super::words::word_offsets;
use crate::functions::{closing_brace, functions, is_word_byte};
use crate::tree::File;
use crate::{Finding, Tree};

/// A type that owns all the state of its crate.
struct CentralType {
    name: &'static str,
    folder: &'static str,
    /// The files of `folder` that may name the type. Any other file could reach every part through an alias or an
    /// argument. An entry that ends with `/` is a folder.
    files: &'static [&'static str],
    /// The limit on its methods. Those that a macro generates count once.
    methods_max: usize,
}

const STORE: CentralType = CentralType {
    name: "Store",
    folder: "server/shard/src/",
    files: &[
        "store.rs",
        "store/handlers.rs",
        "store/event_loop.rs",
        "store/event_loop/",
        "store/open.rs",
        "store/meter/status.rs",
        "store/meter/report.rs",
        "store/meter/disk.rs",
    ],
    methods_max: 60,
};

const SESSION: CentralType = CentralType {
    name: "Session",
    folder: "client/session/src/",
    files: &["lib.rs", "session.rs", "session/handlers.rs"],
    methods_max: 25,
};

pub fn check(tree: &Tree) -> Vec<Finding> {
    [STORE, SESSION].iter().flat_map(|central| check_type(tree, central)).collect()
}

fn check_type(tree: &Tree, central: &CentralType) -> Vec<Finding> {
    const REMEDY: &str = "move the logic to the part or handler whose state it changes";
    let &CentralType { name, folder, files, methods_max } = central;
    let mut findings = Vec::new();
    let mut methods = 0;
    for file in tree.rust_files() {
        let Some(path) = file.path.strip_prefix(folder) else { continue };
        for block in impl_blocks(file, name) {
            methods += functions(file).iter().filter(|function| block.contains(&function.offset)).count();
        }
        if files.iter().any(|entry| path.starts_with(entry)) {
            continue;
        }
        let is_type = |at: &usize| !file.code[..*at].ends_with("Role::");
        if let Some(at) = word_offsets(&file.code, name).find(is_type) {
            findings.push(Finding::new(file, at, format!("this file may not implement or name `{name}`; {REMEDY}")));
        }
    }
    if methods == 0 {
        let message = format!("no method of `{name}` was found; update this rule after a rename");
        findings.push(Finding::for_file(folder, message));
    } else if methods > methods_max {
        let message = format!("`{name}` has {methods} methods, the limit is {methods_max}; {REMEDY}");
        findings.push(Finding::for_file(folder, message));
    }
    findings
}

/// Yields the byte range of each `impl` block of the type `name`.
fn impl_blocks(file: &File, name: &str) -> impl Iterator<Item = Range<usize>> {
    file.code.match_indices("impl").filter_map(move |(start, keyword)| {
        let (before, block) = file.code.split_at(start);
        // rustfmt starts an item on a new line, unlike the type `impl Trait`.
        let starts_item = matches!(before.rsplit('\n').next()?.trim(), "" | "unsafe");
        let open = block.find('{')?;
        let header = block.get(keyword.len()..open)?;
        if !starts_item || is_word_byte(header.bytes().next()) || !has_self_type(header, name) {
            return None;
        }
        Some(start..start + closing_brace(block, open)?)
    })
}

/// Returns whether `name` is the self type of `header`, which is the text between `impl` and `{`.
fn has_self_type(header: &str, name: &str) -> bool {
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
    self_type.and_then(|path| path.rsplit([':', '&']).next()) == Some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a crate with 2 methods in `store.rs`, and `text` at `path`.
    fn count_findings(path: &str, text: &str) -> usize {
        let store = ("server/shard/src/store.rs", "impl Store {\n fn a() {}\n fn b() {}\n}\nfn free() {}");
        let tree = Tree::from_files(&[store, (&format!("{}{path}", STORE.folder), text)]);
        check_type(&tree, &CentralType { files: &["store.rs", "store/open/"], methods_max: 3, ..STORE }).len()
    }

    #[test]
    fn canary_impl_in_an_unlisted_file() {
        for block in [
            "impl Store {}",
            "mod a {\n    impl<T> From<T> for super::Store\n    where\n        T: Host,\n    {}\n}",
            "impl<F: Fn() -> u8> Apply<F> for Store {}",
            "type Whole = Store;",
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
        assert_eq!(check(&Tree::default()).len(), 2);
    }

    #[test]
    fn canary_session_is_implemented_in_an_unlisted_file() {
        let count = |text| {
            let session = ("client/session/src/session.rs", "impl Session { fn a() {} }");
            check_type(&Tree::from_files(&[session, ("client/session/src/other.rs", text)]), &SESSION).len()
        };
        assert_eq!(count("impl Session {}"), 1);
        assert_eq!(count("impl<F: Fn() -> u8> Apply<F> for crate::Session where F: Copy {}"), 1);
        assert_eq!(count("fn step(session: &mut Session) {}"), 1);
        assert_eq!(count("/// Counters of a [`Session`].\nimpl SessionStats {}"), 0);
    }
}
