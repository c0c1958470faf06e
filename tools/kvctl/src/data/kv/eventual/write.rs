//! The writes to eventual keyspaces, and the report of how many nodes have stored them.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use futures_util::{StreamExt, stream};
use ringkv::eventual::Stored;
use ringkv::internal::{Detail, ErrorExt};
use ringkv::request::{DeleteRange, Task};
use ringkv::{Bytes, Error, KeyRange};
use ringkv_process::errln;
use ringkv_wire::eventual::Resolve;
use ringkv_wire::eventual::context::Context;
use serde_json::json;

use super::{Key, Keyspace, handle};
use crate::data::kv::delete::{report_absent, wildcard_hint};
use crate::output::{count, escaped, print_result};
use crate::{EXIT_REFUSED, EXIT_UNDERREPLICATED, EXIT_UNFINISHED};

/// The most writes to elements that are in flight.
const WRITES_MAX: usize = 1024;

impl Keyspace<'_> {
    /// Runs `kvctl put`.
    pub async fn put(&self, key: &Key, value: Bytes, ttl: Option<Duration>) -> anyhow::Result<ExitCode> {
        let result = match (self.resolve, &self.flags.context.context) {
            (Resolve::Siblings, _) if ttl.is_some() => return Err(self.lacks("--ttl")),
            (Resolve::Siblings, context) => {
                handle!(self, siblings).put(key, value, &context.clone().unwrap_or_default()).await
            }
            (Resolve::Lww, None) => handle!(self, lww).put(key, value).ttl(ttl).await,
            (Resolve::Lww, Some(_)) => return Err(self.lacks_flag("--context")),
            (Resolve::Set | Resolve::Counter, _) => return Err(self.lacks("`kvctl put`")),
        };
        self.report("written", vec![result])
    }

    /// Runs `kvctl del`. In a set, it removes each element that a read returns.
    pub async fn delete(&self, key: &Key, names_key: bool) -> anyhow::Result<ExitCode> {
        let given = &self.flags.context.context;
        let results = match self.resolve {
            Resolve::Siblings => match self.context_to_remove(key).await? {
                (_, Some(values)) if values.is_empty() => Vec::new(),
                (context, _) => vec![handle!(self, siblings).delete(key, &context).await],
            },
            Resolve::Lww if given.is_some() => return Err(self.lacks_flag("--context")),
            Resolve::Lww if self.flags.read.read_quorum.is_some() => return Err(self.lacks_flag("-r")),
            Resolve::Lww => vec![handle!(self, lww).delete(key).await],
            Resolve::Set => {
                let read = self.read_before_removal(key).await?;
                self.remove_each(key, read.values, given.as_ref().unwrap_or(&read.context)).await?
            }
            Resolve::Counter => return Err(self.lacks("`kvctl del`")),
        };
        if results.is_empty() {
            return Ok(report_absent(key));
        }
        if self.resolve == Resolve::Lww && !wildcard_hint(key).is_empty() {
            errln!("kvctl: this deletes only the key {key}{}", wildcard_hint(key));
        }
        let verb = self.removal_verb("deleted");
        self.report(&if names_key { format!("{verb} ({key})") } else { verb.to_owned() }, results)
    }

    /// Returns the call that deletes the keys of `range`.
    pub async fn delete_range(&self, range: KeyRange) -> anyhow::Result<Task<'static, u64, DeleteRange>> {
        Ok(match self.resolve {
            Resolve::Lww => handle!(self, lww).delete_range(range),
            Resolve::Siblings => handle!(self, siblings).delete_range(range),
            Resolve::Set => handle!(self, set).delete_range(range),
            Resolve::Counter => return Err(self.lacks("`kvctl del`")),
        })
    }

    /// Runs `kvctl increment`.
    pub async fn increment(&self, key: &Key, amount: i64) -> anyhow::Result<ExitCode> {
        if self.resolve != Resolve::Counter {
            return Err(self.lacks("`kvctl increment`"));
        }
        self.report(&format!("added {amount}"), vec![handle!(self, counter).add(key, amount).await])
    }

    pub(super) async fn add(&self, key: &Key, elements: Vec<Bytes>) -> anyhow::Result<ExitCode> {
        let set = handle!(self, set);
        let writes = stream::iter(elements).map(|element| set.add(key, element));
        self.report("added", writes.buffered(WRITES_MAX).collect().await)
    }

    pub(super) async fn remove(&self, key: &Key, elements: Vec<Bytes>) -> anyhow::Result<ExitCode> {
        let (context, read) = self.context_to_remove(key).await?;
        let (present, absent): (Vec<_>, _) =
            elements.into_iter().partition(|element| read.as_ref().is_none_or(|read| read.contains(element)));
        absent.iter().for_each(|element| errln!("kvctl: element not found: {}", escaped(element)));
        if present.is_empty() {
            return Ok(ExitCode::from(EXIT_REFUSED));
        }
        self.report(self.removal_verb("removed"), self.remove_each(key, present, &context).await?)
    }

    /// Returns `verb` only if a read has shown that there is something to remove.
    fn removal_verb(&self, verb: &'static str) -> &'static str {
        match self.resolve {
            Resolve::Lww => "marked as absent without a check that the key existed",
            _ if self.flags.context.context.is_some() => "marked for removal if the context covers a value",
            _ => verb,
        }
    }

    async fn remove_each(
        &self,
        key: &Key,
        elements: Vec<Bytes>,
        context: &Context,
    ) -> Result<Vec<Result<Stored, Error>>, Error> {
        let set = handle!(self, set);
        let writes = stream::iter(elements).map(|element| set.remove(key, element, context));
        Ok(writes.buffered(WRITES_MAX).collect().await)
    }

    /// Returns the context of `--context`, or else the context and the values of a read.
    async fn context_to_remove(&self, key: &Key) -> anyhow::Result<(Context, Option<Vec<Bytes>>)> {
        let Some(context) = &self.flags.context.context else {
            return self.read_before_removal(key).await.map(|read| (read.context, Some(read.values)));
        };
        ensure!(self.flags.read.read_quorum.is_none(), "-r does not apply, because --context replaces the read");
        Ok((context.clone(), None))
    }

    fn lacks_flag(&self, flag: &str) -> anyhow::Error {
        anyhow::anyhow!(
            "{flag} does not apply to a write to {}, in which the last writer wins; leave it out",
            self.name
        )
    }

    /// Prints the lowest number of copies among the writes, and returns the exit code.
    fn report(&self, verb: &str, results: Vec<Result<Stored, Error>>) -> anyhow::Result<ExitCode> {
        let all = results.len();
        let mut stored = Vec::new();
        let mut shortfall = None;
        let mut errors = Vec::new();
        for result in results {
            match result {
                Ok(Stored { copies, .. }) => stored.push(copies),
                Err(error) if let Some(&Detail::Underreplicated { copies, wanted, .. }) = error.detail() => {
                    stored.push(copies);
                    shortfall = Some(wanted);
                }
                Err(error) => errors.push(error),
            }
        }
        // An unknown outcome must not hide behind a refusal.
        match errors.into_iter().min_by_key(|error| error.outcome() == ringkv::Outcome::NotApplied) {
            Some(error) if stored.is_empty() => return Err(error.into()),
            Some(error) => {
                errln!("kvctl: only {} of {all} elements were {verb}: {error}", stored.len());
                return Ok(ExitCode::from(EXIT_UNFINISHED));
            }
            None => {}
        }
        let copies = stored.into_iter().min();
        let nodes = count(copies.unwrap_or(0).into(), "node");
        let text = format!("{verb}, stored on {nodes}");
        print_result(self.cluster, json!({"copies": copies, "underreplicated": shortfall.is_some()}), text);
        let Some(wanted) = shortfall else { return Ok(ExitCode::SUCCESS) };
        errln!(
            "kvctl: the write is stored on only {nodes}, but W is {wanted}; it spreads when the other replicas are \
             reachable, so do not repeat it; `kvctl status` shows which are missing"
        );
        Ok(ExitCode::from(EXIT_UNDERREPLICATED))
    }
}
