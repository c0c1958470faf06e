//! `kvctl tls rotate`: gives the nodes new keys, waits until all of them use these, and then retires the old ones.
//!
//! The cluster map records the step, so the command can stop anywhere and run again.

use std::process::ExitCode;
use std::time::Duration;

use ringkv::Credential;
use ringkv_admin::Admin;
use ringkv_admin::wait::repeat;
use ringkv_pki::{Trust, now_s};
use ringkv_wire::access;
use ringkv_wire::msg::admin::Command;
use serde_json::json;

use super::{connect, greet_all};
use crate::output::{names, print_result, progress_bar};
use crate::{ClusterArgs, EXIT_UNFINISHED};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub async fn run(args: &ClusterArgs, timeout: Duration) -> anyhow::Result<ExitCode> {
    let (mut admin, mut credential) = connect(args).await?;
    let access::Trust { mut revision, bytes } = admin.read_trust().await?;
    let mut trust = Trust::decode(&bytes)?;
    if !trust.is_rotating() {
        trust = trust.rotate(now_s())?;
        anyhow::ensure!(
            trust.is_accepted_by(credential.pins()),
            "nothing was changed, because this credential would not outlast another rotation; run `kvctl tls repin` on \
             it first, and on all others of its age"
        );
    }
    // A resumed rotation stores the value again, because only a fresh map is sure to list every node with the old keys.
    replace(&mut admin, &mut revision, &trust).await?;
    if let Some(pin) = trust.pin() {
        // Only a node that has taken over the new CA completes a handshake with this pin.
        credential = Credential::new(vec![pin], credential.token());
    }
    let (mut is_retired, mut behind) = (false, await_nodes(&admin, &credential, timeout).await);
    if behind.is_empty() {
        replace(&mut admin, &mut revision, &trust.retire()).await?;
        (is_retired, behind) = (true, await_nodes(&admin, &credential, timeout).await);
    }
    let text = match (is_retired, &behind[..]) {
        (false, _) => format!(
            "The old keys are still accepted, because the new ones have not reached {}. Start or remove each such \
             node, and run `kvctl tls rotate` again.",
            names(&behind)
        ),
        (true, [_, ..]) => format!("The old keys are retired. {} will learn that on its return.", names(&behind)),
        (true, []) if trust.has_authority() => {
            "All nodes use the new CA, and the old one is retired. Existing credentials still trust the old CA too, \
             until you run `kvctl tls repin` on them."
                .to_owned()
        }
        (true, []) => "All nodes use the new gossip key. The certificates come from --tls-dir.".to_owned(),
    };
    print_result(args, json!({"epoch": admin.map.epoch, "retired": is_retired, "behind": behind}), text);
    Ok(if is_retired { ExitCode::SUCCESS } else { ExitCode::from(EXIT_UNFINISHED) })
}

/// Stores `trust` unless someone else has changed it since `revision`, and fetches the map that has it.
async fn replace(admin: &mut Admin, revision: &mut u64, trust: &Trust) -> anyhow::Result<()> {
    let command = Command::ReplaceTrust(access::Trust { revision: *revision, bytes: trust.encode() });
    let epoch = match admin.apply(command).await {
        Ok(epoch) => epoch,
        Err(error) if trust.is_rotating() => return Err(error.into()),
        // Retiring the keys closes the links that carry the reply, and a repeated command would begin a new rotation.
        Err(error) => match admin.read_trust().await {
            Ok(found) if found.revision == *revision + 1 && found.bytes == trust.encode() => admin.map.epoch + 1,
            _ => return Err(error.into()),
        },
    };
    *revision += 1;
    Ok(admin.refresh(epoch).await?)
}

/// Waits until each node accepts `credential` and has the map of `admin`. Returns those that do not after `timeout`.
async fn await_nodes(admin: &Admin, credential: &Credential, timeout: Duration) -> Vec<String> {
    let nodes = admin.map.nodes.len();
    let bar = progress_bar(Some(nodes as u64), "{bar} {pos}/{len} nodes have the new keys");
    let lagging = async || {
        let mut replies = greet_all(credential, &admin.map).await;
        replies.retain(|(node, result)| {
            !result.as_ref().is_ok_and(|(_, reply)| reply.from.node == node.id && reply.epoch >= admin.map.epoch)
        });
        bar.set_position((nodes - replies.len()) as u64);
        replies.iter().map(|(node, _)| node.name.clone()).collect()
    };
    repeat(timeout, POLL_INTERVAL, lagging, Vec::is_empty).await
}
