//! Maintains the corpus: `regenerate` renews its stale files, and `unpack DIR` writes the seeds and the corpus to
//! `DIR/<target>`, with one file per input, as libFuzzer needs them.

use ringkv_fuzz::corpus::Corpus;
use ringkv_fuzz::{TARGETS, Target};
use std::path::Path;
use std::{env, fs, io};

fn main() -> io::Result<()> {
    match Vec::from_iter(env::args_os().skip(1)).as_slice() {
        [command] if command == "regenerate" => TARGETS.into_iter().try_for_each(regenerate),
        [command, dir] if command == "unpack" => TARGETS.into_iter().try_for_each(|it| unpack(it, dir.as_ref())),
        _ => Err(io::Error::other("usage: ringkv-fuzz regenerate | unpack DIR")),
    }
}

fn regenerate(target: Target) -> io::Result<()> {
    let mut corpus = Corpus::read(target)?;
    corpus.regenerate();
    let weak = |_| io::Error::other(format!("`{}` refuses the mutations of its seeds; repair the seeds", target.name));
    println!("{}: {} of {} inputs are accepted", target.name, corpus.replay().map_err(weak)?, corpus.inputs().count());
    corpus.write()
}

fn unpack(target: Target, root: &Path) -> io::Result<()> {
    let dir = root.join(target.name);
    fs::create_dir_all(&dir)?;
    for (number, input) in Corpus::read(target)?.inputs().chain(&(target.seeds)()).enumerate() {
        fs::write(dir.join(number.to_string()), input)?;
    }
    Ok(())
}
