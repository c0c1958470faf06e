//! An in-memory copy of the source tree, which all rules share.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use crate::mask::{Lexed, lex};
use crate::tokens::Tokens;

/// Names of directories that are skipped at any depth.
const SKIPPED_DIRS: [&str; 2] = ["target", ".git"];
/// Extensions of the files whose contents are read. All files in `.ci` are read too.
const TEXT_EXTENSIONS: [&str; 8] = ["rs", "toml", "md", "sh", "yml", "txt", "tsv", "lock"];

/// A text file.
#[derive(Debug, Clone)]
pub struct File {
    /// The path relative to the repository root, with `/` separators.
    pub path: String,
    /// The unmodified contents.
    pub text: String,
    /// For a Rust file, `text` with comments, strings and character literals replaced by spaces. Offsets and line
    /// numbers match those of `text`. Empty for other files.
    pub code: String,
    /// The byte ranges of a Rust file's comments.
    pub(crate) comments: Vec<Range<usize>>,
    /// The tokens that count toward a Rust file's size.
    pub(crate) tokens: Tokens,
}

impl File {
    /// Creates a file from its path and contents, and masks it if it is Rust.
    pub fn new(path: impl Into<String>, text: impl Into<String>) -> File {
        let path = path.into();
        let text = text.into();
        let Lexed { code, comments, tokens } = if path.ends_with(".rs") { lex(&text) } else { Lexed::default() };
        let tokens = Tokens::without_assertions(&code, tokens);
        File { path, text, code, comments, tokens }
    }

    /// Returns whether this is a Rust source file.
    pub fn is_rust(&self) -> bool {
        self.path.ends_with(".rs")
    }

    /// Returns the 1-based line number of the byte at `offset`.
    pub fn line_of(&self, offset: usize) -> usize {
        let end = offset.min(self.text.len());
        self.text.as_bytes().iter().take(end).filter(|byte| **byte == b'\n').count() + 1
    }
}

/// The contents of the repository's text files, and the paths of all its files and directories.
#[derive(Debug, Clone, Default)]
pub struct Tree {
    /// The text files, sorted by path.
    pub files: Vec<File>,
    /// The paths of all files, text or not, and of the directories that contain them.
    paths: BTreeSet<String>,
    root: Option<PathBuf>,
}

impl Tree {
    /// Reads the tree under `root`, skipping build output and `.git`.
    ///
    /// # Errors
    /// Fails if a directory or text file cannot be read, or if a text file is not UTF-8.
    pub fn read(root: &Path) -> io::Result<Tree> {
        let mut files = Vec::new();
        let mut paths = BTreeSet::new();
        let mut folders = vec![PathBuf::new()];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(root.join(&folder))? {
                let entry = entry?;
                let Ok(name) = entry.file_name().into_string() else { continue };
                let path = folder.join(&name);
                if entry.file_type()?.is_dir() {
                    if !SKIPPED_DIRS.contains(&name.as_str()) {
                        folders.push(path);
                    }
                    continue;
                }
                insert_with_parents(&mut paths, &path);
                if is_text(&path) {
                    let text = fs::read_to_string(root.join(&path))?;
                    files.push(File::new(path.to_string_lossy(), text));
                }
            }
        }
        files.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(Tree { files, paths, root: Some(root.to_owned()) })
    }

    /// Builds a tree from `(path, contents)` pairs, for tests.
    pub fn from_files(files: &[(&str, &str)]) -> Tree {
        let mut files: Vec<File> = files.iter().map(|(path, text)| File::new(*path, *text)).collect();
        files.sort_by(|a, b| a.path.cmp(&b.path));
        let mut paths = BTreeSet::new();
        files.iter().for_each(|file| insert_with_parents(&mut paths, Path::new(&file.path)));
        Tree { files, paths, root: None }
    }

    /// Returns the directory from which the tree was read, or `None` if it exists only in memory.
    pub fn root(&self) -> Option<&Path> {
        self.root.as_deref()
    }

    /// Returns whether `path` is a file or a directory that contains files.
    ///
    /// `path` must be normalized and relative to the root. The empty string is the root itself.
    pub fn exists(&self, path: &str) -> bool {
        self.paths.contains(path)
    }

    /// Returns the Markdown files.
    pub fn markdown_files(&self) -> impl Iterator<Item = &File> {
        self.files.iter().filter(|file| file.path.ends_with(".md"))
    }

    /// Returns the Rust source files.
    pub fn rust_files(&self) -> impl Iterator<Item = &File> {
        self.files.iter().filter(|file| file.is_rust())
    }

    /// Returns the text file at `path`, which is relative to the root.
    pub fn get(&self, path: &str) -> Option<&File> {
        self.files.binary_search_by(|file| file.path.as_str().cmp(path)).ok().and_then(|at| self.files.get(at))
    }
}

/// Joins `path` to `base` and normalizes it. A leading `/` means the root. Returns `None` if the path leaves the root.
pub fn resolve(base: &str, path: &str) -> Option<String> {
    let base = if path.starts_with('/') { "" } else { base };
    let mut parts = Vec::new();
    for part in base.split('/').chain(path.split('/')) {
        match part {
            "" | "." => {}
            ".." => drop(parts.pop()?),
            part => parts.push(part),
        }
    }
    Some(parts.join("/"))
}

/// Records a file and its parent directories. Like Git, the tree has no empty directories.
fn insert_with_parents(paths: &mut BTreeSet<String>, file: &Path) {
    paths.extend(file.ancestors().map(|path| path.to_string_lossy().into_owned()));
}

fn is_text(path: &Path) -> bool {
    let extension = path.extension().and_then(|extension| extension.to_str());
    extension.is_some_and(|extension| TEXT_EXTENSIONS.contains(&extension))
        || path.parent().is_some_and(|folder| folder == Path::new(".ci"))
}
