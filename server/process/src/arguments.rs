//! Command-line parsing, with the two options through which every program prints its own completions and man pages.
//!
//! The packages call these options on the finished programs, so the files always match `--help`.

use crate::{errln, journal};
use clap::{Args, Command, Parser};
use clap_complete::Shell;
use std::io::{self, Write};
use std::path::PathBuf;

#[derive(Debug, Parser)]
#[command(about = None, long_about = None)]
struct Generate {
    /// Print the completion script for a shell, and exit
    #[arg(long, value_name = "SHELL", exclusive = true, display_order = 900)]
    completions: Option<Shell>,
    /// Write the man pages into a directory, and exit
    #[arg(long, value_name = "DIR", exclusive = true, display_order = 901)]
    man_pages: Option<PathBuf>,
}

/// Parses the arguments of the process, like [`Parser::parse`].
///
/// With `--completions SHELL` or `--man-pages DIR` as its only option, the process writes that output and exits. The
/// exit code is 0, or 2 if the output cannot be written. It also exits with 2 if an argument is a credential or a join
/// token, which the parser's error would repeat.
pub fn parse<C: Parser>() -> C {
    if let Some(number) = std::env::args_os().position(|argument| holds_secret(&argument.to_string_lossy())) {
        errln!(
            "argument {number} is a credential or a join token, which other users can see in the process list; pass \
             the name of a file that holds it, or see --help"
        );
        std::process::exit(2);
    }
    let mut command = C::command().args(Generate::augment_args(Command::new("")).get_arguments());
    // These options have their own parser, because the program's parser may require a subcommand.
    let first = std::env::args_os().nth(1).unwrap_or_default();
    if matches!(first.to_string_lossy().split('=').next(), Some("--completions" | "--man-pages")) {
        let written = Generate::parse().write(command).inspect_err(|error| errln!("{error}"));
        std::process::exit(if written.is_ok() { 0 } else { 2 });
    }
    let matches = command.try_get_matches_from_mut(std::env::args_os()).unwrap_or_else(|error| exit(&error));
    C::from_arg_matches(&matches).unwrap_or_else(|error| exit(&error.format(&mut command)))
}

/// Like [`clap::Error::exit`], but an error has its priority in the journal.
pub fn exit(error: &clap::Error) -> ! {
    if error.use_stderr() && journal::is_stderr() {
        journal::print_error(error.to_string().trim_end());
        std::process::exit(error.exit_code());
    }
    error.exit()
}

/// Returns whether `argument` contains the text form of a credential: a prefix, and then pins and a token in Base64.
fn holds_secret(argument: &str) -> bool {
    let is_encoded = |c: &char| c.is_ascii_alphanumeric() || "-_.".contains(*c);
    argument.split("ringkv1.").skip(1).any(|rest| rest.chars().take_while(is_encoded).count() >= 64)
}

impl Generate {
    fn write(self, mut command: Command) -> Result<(), String> {
        let name = command.get_name().to_owned();
        if let Some(shell) = self.completions {
            // clap_complete panics if a write fails, so it writes to memory.
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut command, &name, &mut script);
            io::stdout().write_all(&script).map_err(|e| format!("{name}: cannot write to standard output: {e}"))?;
        }
        if let Some(dir) = self.man_pages {
            let written = std::fs::create_dir_all(&dir).and_then(|()| clap_mangen::generate_to(command, &dir));
            written.map_err(|e| format!("{name}: cannot write the man pages to {}: {e}", dir.display()))?;
        }
        Ok(())
    }
}
