//! `kvctl node token` and `kvctl node join`: create a join token, and hand one to a waiting node.

use std::io::{BufRead, IsTerminal, Read};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use futures_util::future::select_ok;
use ringkv::Credential;
use ringkv_admin::wait::repeat;
use ringkv_admin::{Admin, Builder};
use ringkv_net::Dialer;
use ringkv_pki::{JOIN_TOKEN_FILE, JoinToken};
use ringkv_process::errln;
use ringkv_wire::access::{Grant, Right, Token};
use ringkv_wire::msg::admin::Command;
use serde_json::{Value, json};

use super::founding::await_waiting_node;
use super::{Chains, connect, greet, repin};
use crate::output::print_result;
use crate::{ClusterArgs, EXIT_UNFINISHED, refused};

/// The validity of the join token that `kvctl cluster init` prints.
pub const FIRST_TTL: Duration = Duration::from_secs(3600);
/// The most addresses in a token.
const SEEDS_MAX: usize = 3;
/// The time that a node gets to join with a token that its cluster accepts.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The most bytes that are read as a token.
const TOKEN_BYTES_MAX: u64 = 16 << 10;

/// Creates a join token with a lifetime and a number of uses, and writes it to `out` if that is given. Returns the
/// command's JSON fields.
pub async fn create(
    admin: &Admin,
    own: &Credential,
    (ttl, uses): (Duration, u32),
    out: Option<&Path>,
) -> anyhow::Result<Value> {
    out.map_or(Ok(()), check_replaceable)?;
    let chains = Chains::fetch(own, admin).await?;
    let pins = chains.pins_for_credential(own);
    let token = Token::generate(rand::random());
    let hash = token.hash();
    let grants = vec![Grant::cluster(Right::Join)];
    let name = format!("join-{:08x}", rand::random::<u32>());
    let ttl_ms = Some(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
    let epoch = admin
        .apply(Command::CreateToken { name: name.clone(), hash, grants, ttl_ms, joins: Some(uses), origin: None })
        .await?;
    repin::record_new(admin, hash, &pins, &chains).await;
    let seeds = admin.map.active_nodes().take(SEEDS_MAX).map(|node| node.address.clone()).collect();
    let text = JoinToken { credential: Credential::new(pins, token.with_epoch(epoch).to_bytes()), seeds }.expose();
    let Some(path) = out else { return Ok(json!({"name": name, "uses": uses, "token": text})) };
    ringkv_files::replace(path, text + "\n").with_context(|| format!("cannot write {}", path.display()))?;
    Ok(json!({"name": name, "uses": uses, "file": path.display().to_string()}))
}

/// Fails if `path` holds anything but a join token. It could be the only copy of the administrator's credential.
fn check_replaceable(path: &Path) -> anyhow::Result<()> {
    let mut old = Vec::new();
    if path.is_file() {
        let read = std::fs::File::open(path).and_then(|file| file.take(TOKEN_BYTES_MAX).read_to_end(&mut old));
        read.with_context(|| format!("cannot read {}", path.display()))?;
    }
    let is_token = String::from_utf8_lossy(&old).parse::<JoinToken>().is_ok_and(|token| !token.seeds.is_empty());
    ensure!(old.is_empty() || is_token, "{} exists and holds no join token; choose another file", path.display());
    Ok(())
}

/// Runs `kvctl node token`. The text output is the token alone, for use in scripts.
pub async fn print_token(args: &ClusterArgs, limits: (Duration, u32), out: Option<&Path>) -> anyhow::Result<ExitCode> {
    let (admin, credential) = connect(args).await?;
    let created = create(&admin, &credential, limits, out).await?;
    let text = match out {
        Some(path) => format!("Wrote the join token to {}.", path.display()),
        None => created["token"].as_str().unwrap_or_default().to_owned(),
    };
    print_result(args, created, text);
    Ok(ExitCode::SUCCESS)
}

/// Runs `kvctl node join`.
pub async fn hand_over(args: &ClusterArgs, data_dir: &Path) -> anyhow::Result<ExitCode> {
    await_waiting_node(data_dir, args).await?;
    let input = std::io::stdin();
    let mut line = String::new();
    if input.is_terminal() {
        errln!("Paste the join token, and press Enter:");
    }
    input.lock().take(TOKEN_BYTES_MAX).read_line(&mut line).context("cannot read the token from standard input")?;
    let token: JoinToken = line.parse()?;
    // The node would only log a refusal, where the user does not look.
    if !token.seeds.is_empty() {
        let greetings =
            token.seeds.iter().map(|seed| Box::pin(greet(Dialer::new(Builder::DIAL_TIMEOUT), &token.credential, seed)));
        let ((_, reply), _) =
            select_ok(greetings).await.map_err(|e| anyhow!("cannot reach the token's cluster: {e}"))?;
        if reply.status.is_denial() {
            return Err(refused("the join token has expired or is unknown; create one with `kvctl node token`".into()));
        }
        let seeds = token.seeds.iter().map(ToString::to_string);
        let cluster = Admin::builder().seeds(seeds).credential(Some(token.credential.clone())).connect().await?;
        if cluster.map.security.iter().flat_map(|it| &it.tokens).any(|own| own.joins_left == Some(0)) {
            return Err(refused("the join token is used up; create another with `kvctl node token`".into()));
        }
    }
    let path = data_dir.join(JOIN_TOKEN_FILE);
    ringkv_files::replace(&path, token.expose()).with_context(|| format!("cannot write {}", path.display()))?;
    // The node deletes the file once it is a member.
    let has_joined = repeat(JOIN_TIMEOUT, Duration::from_millis(50), async || !path.exists(), |&is_gone| is_gone).await;
    let waiting = "The node has not joined yet, and keeps trying. Its log says why.";
    print_result(args, json!({"joined": has_joined}), if has_joined { "The node has joined." } else { waiting });
    Ok(if has_joined { ExitCode::SUCCESS } else { ExitCode::from(EXIT_UNFINISHED) })
}
