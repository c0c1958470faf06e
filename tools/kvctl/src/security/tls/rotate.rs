//! `kvctl tls rotate` and `kvctl node evict`: request new secrets, and wait until the nodes have them.
//!
//! The nodes do the work, so it goes on if the command stops.

use std::process::ExitCode;
use std::time::Duration;

use ringkv_admin::{Admin, EvictOptions, NodeId};
use ringkv_wire::access::TokenInfo;
use ringkv_wire::ring::topology::NodeInfo;
use serde_json::json;

use super::{connect, current_pins};
use crate::cli::times::parse_duration;
use crate::output::{names, print_result, spinner};
use crate::{ClusterArgs, EXIT_UNFINISHED};

#[derive(Debug, clap::Args)]
pub struct EvictArgs {
    /// The node's ID (4 or n4), name or address. A node that is no longer listed needs its ID.
    node: String,
    /// Go on although shards lose their majority, eventual writes may be lost, or old credentials may be locked out.
    /// The refusal names them.
    #[arg(long)]
    force: bool,
    /// Keep the tokens that stem from `kvctl token recover` on this node, because you have run that yourself.
    #[arg(long)]
    keep_tokens: bool,
    /// Stop waiting for the other nodes after this time.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    timeout: Duration,
}

/// Runs `kvctl tls rotate`.
pub async fn run(args: &ClusterArgs, force: bool, timeout: Duration) -> anyhow::Result<ExitCode> {
    let (mut admin, credential) = connect(args).await?;
    let pins = current_pins(&credential, &admin).await.ok();
    let epoch = admin.rotate(force).await?;
    let behind = await_nodes(&admin, epoch, timeout).await;
    let text = match &behind[..] {
        [] if current_pins(&credential, &admin).await.ok() == pins => {
            "All nodes have the new gossip key. The certificates come from --tls-dir.".to_owned()
        }
        [] => {
            "All nodes use the new CA. Existing credentials trust the old one too, until you run `kvctl tls repin` on \
               them."
                .to_owned()
        }
        _ => format!("The new keys have not reached {} yet. A node gets them on its return.", names(&behind)),
    };
    print_result(args, json!({"epoch": epoch, "behind": behind}), text);
    Ok(exit_code(&behind))
}

/// Runs `kvctl node evict`.
pub async fn evict(args: &ClusterArgs, options: &EvictArgs) -> anyhow::Result<ExitCode> {
    let mut admin = args.connect().await?;
    let removed = options.node.trim_start_matches('n').parse().ok().map(NodeId).filter(|&id| admin.map.is_removed(id));
    let (id, label) = match admin.node(&options.node) {
        Ok(node) => (node.id, node.label()),
        Err(error) => removed.map(|id| (id, id.to_string())).ok_or(error)?,
    };
    let others = admin.avoiding(id);
    let credential = args.credential()?;
    let pins = async |admin: &Admin| current_pins(credential.as_ref()?, admin).await.ok();
    let is_secured = admin.map.security.is_some();
    let old_pins = pins(&others).await;
    let before = if is_secured { others.tokens().await? } else { Vec::new() };
    let epoch = admin.evict(id, EvictOptions { force: options.force, keep_tokens: options.keep_tokens }).await?;
    let behind = await_nodes(&admin, epoch, options.timeout).await;
    // The node is evicted, so a failure here must not look like one of the command.
    let after = if is_secured { admin.tokens().await.unwrap_or_else(|_| before.clone()) } else { Vec::new() };
    let is_revoked = |token: &&TokenInfo| after.iter().all(|other| other.hash != token.hash);
    let revoked = Vec::from_iter(before.iter().filter(is_revoked).map(|token| token.name.clone()));
    let repin = Vec::from_iter(after.iter().filter(|token| !token.only_joins()).map(|token| token.name.clone()));
    let mut text = format!("Evicted {label}. `kvctl moves` shows how its replicas are rebuilt.");
    if !behind.is_empty() {
        text += &format!("\nNot confirmed by {}. A node accepts {id} until it hears from the others.", names(&behind));
    }
    if !revoked.is_empty() {
        text += &format!("\nRevoked the tokens {}.", revoked.join(", "));
    }
    if is_secured {
        let remedy = match pins(&admin).await {
            Some(new) if Some(&new) != old_pins.as_ref() => "Run `kvctl tls repin FILE..` on",
            _ if !behind.is_empty() => {
                "Once `kvctl tls status` shows a new CA (with --tls-dir, change it yourself), repin"
            }
            _ => "Replace the CA in ca.crt (a new intermediate CA under it is not enough), and repin",
        };
        text += &format!(
            "\n\n{id} can still pose as a node to a client, and so learn its token. Remove it from all seeds.\n\
             {remedy} the credentials of these tokens:\n\n    {}\n\n\
             Revoke any token and evict any node that you do not know. `kvctl doctor` shows what is left.",
            repin.join(", ")
        );
    }
    let json =
        json!({"epoch": epoch, "node": id, "state": "evicted", "behind": behind, "revoked": revoked, "repin": repin});
    print_result(args, json, text);
    Ok(exit_code(&behind))
}

/// Returns the names of the nodes that lack the secrets that were requested in `epoch`, after up to `timeout`.
async fn await_nodes(admin: &Admin, epoch: u64, timeout: Duration) -> Vec<String> {
    let _spinner = spinner("{spinner} waiting until all nodes have the new map and keys");
    admin.await_new_secrets(epoch, timeout).await.iter().map(NodeInfo::label).collect()
}

fn exit_code(behind: &[String]) -> ExitCode {
    if behind.is_empty() { ExitCode::SUCCESS } else { ExitCode::from(EXIT_UNFINISHED) }
}
