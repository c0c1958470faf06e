//! The choice of seeds that ringkv's command-line tools share: `--seeds`, then `RINGKV_SEEDS`, then a local node.

use super::{Detail, ErrorExt};
use crate::Error;

/// The environment variable that holds the seeds, separated by commas.
pub const SEEDS_VARIABLE: &str = "RINGKV_SEEDS";
/// The seed that is used if neither the flag nor the variable gives one.
pub const DEFAULT_SEED: &str = "127.0.0.1:7400";

/// A tool's seeds, and where they came from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seeds {
    addresses: Vec<String>,
    source: Source,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Flag,
    Variable,
    Default,
}

impl Seeds {
    /// Takes the values of `--seeds` if there are any, or else those of [`SEEDS_VARIABLE`], or else [`DEFAULT_SEED`].
    pub fn from_flag_or_env(flag: &[String]) -> Seeds {
        Seeds::choose(flag, &std::env::var_os(SEEDS_VARIABLE).unwrap_or_default().to_string_lossy())
    }

    fn choose(flag: &[String], variable: &str) -> Seeds {
        let listed: Vec<String> =
            variable.split(',').map(str::trim).filter(|seed| !seed.is_empty()).map(String::from).collect();
        if !flag.is_empty() {
            Seeds { addresses: flag.to_vec(), source: Source::Flag }
        } else if !listed.is_empty() {
            Seeds { addresses: listed, source: Source::Variable }
        } else {
            Seeds { addresses: vec![DEFAULT_SEED.to_owned()], source: Source::Default }
        }
    }

    /// Returns the seeds, for [`Builder::seeds`](crate::Builder::seeds). There is at least one.
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Turns an error of [`Builder::connect`](crate::Builder::connect) into a message that names the seeds, their
    /// source and a remedy.
    pub fn explain(&self, error: &Error) -> String {
        let (source, remedy) = self.source_and_remedy();
        let reason = match error.detail() {
            Some(Detail::Deadline(failure)) if !failure.unreachable.is_empty() => {
                return self.explain_cause(&failure.describe_unreachable());
            }
            Some(Detail::Unauthenticated { .. }) => return error.to_string(),
            Some(Detail::NoKeyspace(_)) => return format!("{error}; choose another with --keyspace, or {remedy}"),
            Some(Detail::NoCluster(_)) => format!("{error}, or {remedy}"),
            _ => format!("{error}; {remedy}"),
        };
        format!("cannot connect to {} ({source}): {reason}", self.addresses.join(", "))
    }

    /// Like [`Seeds::explain`], for a tool that connects without the client and has the `cause` as text.
    pub fn explain_cause(&self, cause: &str) -> String {
        let (source, remedy) = self.source_and_remedy();
        format!("cannot connect to {} ({source}): {cause} (or {remedy})", self.addresses.join(", "))
    }

    fn source_and_remedy(&self) -> (String, String) {
        match self.source {
            Source::Flag => ("from --seeds".to_owned(), "correct --seeds".to_owned()),
            Source::Variable => (format!("from {SEEDS_VARIABLE}"), format!("correct {SEEDS_VARIABLE} or pass --seeds")),
            Source::Default => {
                ("the default seed".to_owned(), format!("name a node with --seeds HOST:PORT or {SEEDS_VARIABLE}"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_overrides_variable_overrides_default() {
        let explain = |seeds: Seeds| seeds.explain(&Detail::Seed(String::new()).into());
        assert!(explain(Seeds::choose(&["a:1".to_owned()], "b:2")).contains("to a:1 (from --seeds)"));
        assert!(explain(Seeds::choose(&[], "b:2, c:3,")).contains("to b:2, c:3 (from RINGKV_SEEDS)"));
        for empty in ["", " , "] {
            assert!(explain(Seeds::choose(&[], empty)).contains("to 127.0.0.1:7400 (the default seed)"));
        }
    }
}
