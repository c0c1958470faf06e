//! Writes the seed inputs of every target to `DIR/<target>`. `tools/fuzz/run` uses them as the initial corpus.

use std::path::PathBuf;
use std::{env, fs, io};

fn main() -> io::Result<()> {
    let Some(root) = env::args_os().nth(1).map(PathBuf::from) else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "usage: ringkv-fuzz DIR"));
    };
    for target in ringkv_fuzz::TARGETS {
        let dir = root.join(target.name);
        fs::create_dir_all(&dir)?;
        for (number, seed) in ringkv_fuzz::seeds(target.name).into_iter().enumerate() {
            fs::write(dir.join(format!("seed-{number}")), seed)?;
        }
    }
    Ok(())
}
