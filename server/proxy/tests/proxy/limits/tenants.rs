//! Tests that a client which fills a resource of the proxy makes no call of another client fail.

use crate::harness::cluster::Cluster;
use crate::harness::{Client, Proxy, bulk, command};
use kvproxy::commands::script::sha1_hex;
use ringkv_net::{Dialer, admin};
use ringkv_testbed::{TIMEOUT, block_on, wait_until};
use ringkv_testing::TestCluster;
use ringkv_wire::access::Token;
use ringkv_wire::msg::admin::Command;
use rustix::process::Signal;
use std::io::Write;

const ENDLESS: &str = "EVAL 'while true do end' 0\r\n";
/// Each instruction is slow, so that only the limit on the CPU time ends this script.
const SLOW_ENDLESS: &str = "local s = string.rep('x', 1e6) local t = s .. 'y' while s < t do end";
/// A script is limited in CPU time, and its wait for a thread in real time. A test of the order of scripts needs these
/// flags, or the speed of the machine would decide which limit comes first.
const NO_TIMEOUT: &[&str] = &["--timeout-ms", "600000"];

/// A proxy in front of a secured cluster.
struct Secured {
    proxy: Proxy,
    cluster: TestCluster,
}

impl Secured {
    fn start(flags: &[&str]) -> Secured {
        let cluster = TestCluster::start_secured(1).unwrap();
        let seeds = cluster.seeds().join(",");
        let threads: &[&str] = if flags.contains(&"--threads") { &[] } else { &["--threads", "2"] };
        let args = [&["--seeds", &seeds, "--metrics", "127.0.0.1:0"], threads, flags].concat();
        let proxy = Proxy::start_with_env(&args, &[("RINGKV_CREDENTIAL", &cluster.credential().unwrap().expose())]);
        Secured { proxy, cluster }
    }

    fn admin(&self, command: Command) {
        let dialer = Dialer::new(TIMEOUT).with_credential(self.cluster.credential());
        let seeds = [self.cluster.seeds()[0].parse().unwrap()];
        block_on(admin::call(&dialer, &seeds, rand::random(), command, TIMEOUT)).unwrap();
    }

    /// Creates a token that is named after its `grant`, and returns `N` clients that have logged in with it.
    fn clients<const N: usize>(&self, grant: &str) -> [Client; N] {
        self.named_clients(grant, grant)
    }

    /// Like [`Secured::clients`], for a token with the given `name`.
    fn named_clients<const N: usize>(&self, name: &str, grant: &str) -> [Client; N] {
        let token = Token::generate(rand::random());
        let hash = token.hash();
        let grants = vec![grant.parse().unwrap()];
        self.admin(Command::CreateToken { name: name.into(), hash, grants, ttl_ms: None, joins: None, origin: None });
        [(); N].map(|()| {
            let mut client = self.proxy.connect();
            client.assert_reply(&format!("AUTH {}", token.expose()), "+OK\r\n");
            client
        })
    }

    /// Returns the number of scripts that have reached the full limits.
    fn ended_scripts(&self) -> usize {
        self.proxy.metric("kvproxy_errors_total{kind=\"other\"}") as usize
    }

    /// Sends `input` on each of `clients`, and waits until the proxy has read all of it.
    fn send_all(&self, clients: &mut [Client], input: &str) {
        let read_bytes = || self.proxy.metric("kvproxy_bytes_in_total ") as usize;
        let goal = read_bytes() + clients.len() * input.len();
        clients.iter_mut().for_each(|client| client.send(input.as_bytes()));
        wait_until("the proxy has read the input", || read_bytes() >= goal);
    }

    fn disconnects(&self, reason: &str) -> usize {
        self.proxy.metric(&format!("kvproxy_disconnects_total{{reason=\"{reason}\"}}")) as usize
    }
}

fn request(client: &mut Client, words: &[&str]) -> String {
    client.send(command(words).as_bytes());
    client.read_line()
}

#[test]
fn client_without_a_login_gets_a_bounded_number_of_replies() {
    let secured = Secured::start(&[]);
    let [mut user] = secured.clients("write");
    let lines = ["x\r\n", "RESET\r\n", "AUTH x\r\n", "*1\r\n$4\r\nPING\r\n", "\n", "*0\r\n"].repeat(4);
    let mut strangers = Vec::new();
    for line in &lines {
        let mut stranger = secured.proxy.connect();
        // The proxy may close the connection while the input is still being sent.
        drop(stranger.0.write_all(line.repeat(20_000).as_bytes()));
        strangers.push(stranger);
        user.assert_reply("SET k 1", "+OK\r\n");
    }
    wait_until("all strangers are disconnected", || {
        assert!(secured.proxy.metric("kvproxy_commands_total ") < 4000.0);
        secured.disconnects("protocol") == lines.len()
    });
}

#[test]
#[ignore = "run by .ci/slow"]
fn connections_of_one_token_share_a_time_slice() {
    let secured = Secured::start(&[]);
    let [mut user] = secured.clients("write");
    let mut hogs: [Client; 300] = secured.clients("monitor");
    let line = "x ".repeat(30_000);
    secured.send_all(&mut hogs, &line);
    hogs.iter_mut().for_each(|hog| hog.0.set_nonblocking(true).unwrap());
    hogs.iter_mut().for_each(|hog| hog.send(b"\n"));
    user.assert_reply("PING", "+PONG\r\n");
    let answered = hogs.iter().filter(|hog| hog.0.peek(&mut [0]).is_ok()).count();
    assert!(answered < hogs.len() / 3, "the call has waited for {answered} costly commands");
}

#[test]
fn new_connections_without_a_login_share_a_time_slice() {
    const COMMANDS: usize = 127;
    let secured = Secured::start(&["--threads", "1"]);
    let [mut user] = secured.clients("write");
    let mut strangers = [(); 300].map(|()| secured.proxy.connect());
    wait_until("the proxy has accepted all clients", || secured.proxy.metric("kvproxy_connections_total ") > 300.0);
    let count_commands = || secured.proxy.metric("kvproxy_commands_total ") as usize;
    let flood = strangers.len() * COMMANDS;
    // The proxy is paused, so that it finds the whole flood ahead of the call.
    secured.proxy.process.signal(Signal::STOP);
    strangers.iter_mut().for_each(|stranger| stranger.send("x\n".repeat(COMMANDS).as_bytes()));
    user.send(b"INFO stats\r\n");
    secured.proxy.process.signal(Signal::CONT);
    // `INFO` reports the count at the time of the call, however late the test reads it.
    let field = |line: String| line.strip_prefix("total_commands_processed:")?.parse::<usize>().ok();
    let served = std::iter::repeat_with(|| user.read_line()).find_map(field).unwrap();
    assert!(served < flood / 10, "the call has waited for {served} of {flood} commands");
    wait_until("the proxy has served the flood", || count_commands() > flood);
}

#[test]
fn token_that_fills_the_budget_leaves_room_for_the_large_commands_of_another() {
    let secured = Secured::start(&["--total-buffer-mib", "4"]);
    let [mut user] = secured.clients("write");
    // The proxy never disconnects a client for so little memory.
    let mut hogs: [Client; 80] = secured.clients("monitor");
    secured.send_all(&mut hogs, &command(&["ECHO", &"x".repeat(61_000)])[..60_000]);
    let value = "x".repeat(100_000);
    user.assert_reply("MULTI", "+OK\r\n");
    assert_eq!(request(&mut user, &["SET", "k", &value]), "+QUEUED");
    user.assert_reply("EXEC", "*1\r\n+OK\r\n");
    user.assert_reply("GET k", &bulk(&value));
}

#[test]
#[ignore = "run by .ci/slow"]
fn endless_scripts_leave_threads_for_other_scripts() {
    let secured = Secured::start(NO_TIMEOUT);
    let [mut user] = secured.clients("write");
    let [mut same_token, mut hogs @ ..] = secured.clients::<65>("monitor");
    secured.send_all(&mut hogs, ENDLESS);
    // A script with a large value skips the run on the worker, so it would overtake those that have only been read.
    wait_until("an endless script has reached the full limits", || secured.ended_scripts() > 0);
    for bytes in [100_000, 2 << 20] {
        let script = "return redis.call('set', KEYS[1], ARGV[1])";
        assert_eq!(request(&mut user, &["EVAL", script, "1", "k", &"x".repeat(bytes)]), "+OK");
    }
    user.assert_reply("EVAL 'for _ = 1, 1e6 do end return 1' 0", ":1\r\n");
    assert_eq!(request(&mut same_token, &["EVAL", "return #ARGV[1]", "0", &"x".repeat(100_000)]), ":100000");
    let ended = secured.ended_scripts();
    assert!(ended < hogs.len() / 2, "the scripts have waited for {ended} endless ones");
}

#[test]
#[ignore = "run by .ci/slow"]
fn endless_scripts_of_many_tokens_give_way_to_a_long_script() {
    const SCRIPTS: usize = 6;
    // With this argument, a script skips the run on the worker, and queues for a thread at once.
    let large = "x".repeat(100_000);
    let endless = command(&["EVAL", SLOW_ENDLESS, "0", &large]);
    let secured = Secured::start(NO_TIMEOUT);
    let [mut user] = secured.clients("write");
    let mut tokens: Vec<[Client; 3]> =
        (0..12).map(|number| secured.named_clients(&format!("hog{number}"), "monitor")).collect();
    for [_, hogs @ ..] in &mut tokens {
        secured.send_all(hogs, &endless);
    }
    // A token has two threads with medium limits, so each reply shows that an endless script has left that level.
    for [probe, ..] in &mut tokens {
        assert_eq!(request(probe, &["EVAL", "return 1", "0", &large]), ":1");
    }
    for _ in 0..SCRIPTS {
        user.assert_reply("EVAL 'for _ = 1, 2e6 do end return 1' 0", ":1\r\n");
    }
    // Without preemption, each script would have to wait for the end of an endless one.
    let ended = secured.ended_scripts();
    assert!(ended < SCRIPTS, "the scripts have waited for {ended} endless ones");
}

#[test]
fn script_that_finds_no_thread_times_out() {
    let cluster = Cluster::shared();
    let proxy = cluster.proxy(&["--timeout-ms", "1000", "--metrics", "127.0.0.1:0"]);
    let mut hogs = [(); 3].map(|()| proxy.connect());
    hogs.iter_mut().for_each(|hog| hog.send(command(&["EVAL", SLOW_ENDLESS, "0"]).as_bytes()));
    wait_until("a script has timed out", || proxy.metric("kvproxy_errors_total{kind=\"notapplied\"}") > 0.0);
}

#[test]
#[ignore = "run by .ci/slow"]
fn connections_of_a_revoked_token_end_in_every_state() {
    let secured = Secured::start(&[]);
    let [mut user] = secured.clients("write");
    let mut revoked: [Client; 12] = secured.clients("monitor");
    for (clients, input) in revoked.chunks_mut(3).zip(["", "MULTI\r\n", "*2\r\n$4\r\nECHO", &ENDLESS.repeat(1000)]) {
        secured.send_all(clients, input);
    }
    secured.admin(Command::RevokeToken { name: "monitor".into(), force: false });
    let received = revoked.map(|mut client| client.read_to_end());
    assert!(received[0].starts_with("-NOAUTH "), "{received:?}");
    wait_until("the proxy has counted the connections", || secured.disconnects("revoked") == received.len());
    user.assert_reply("SET k 1", "+OK\r\n");
}

#[test]
#[ignore = "run by .ci/slow"]
fn scripts_before_a_logout_end_with_their_token() {
    let secured = Secured::start(&[]);
    let mut clients: [Client; 1] = secured.clients("monitor");
    // `DBSIZE` keeps the last script from running beside the earlier ones.
    let input = format!("{}DBSIZE\r\nEVAL 'return 7' 0\r\nRESET\r\nQUIT\r\n", ENDLESS.repeat(30));
    secured.send_all(&mut clients, &input);
    secured.admin(Command::RevokeToken { name: "monitor".into(), force: false });
    let received = clients[0].read_to_end();
    assert!(received.contains("+RESET") && !received.contains(":7\r\n"), "{received}");
}

#[test]
#[ignore = "run by .ci/slow"]
fn loaded_scripts_outlast_floods_of_their_own_token_and_of_another() {
    let secured = Secured::start(&[]);
    let [mut user] = secured.clients("write");
    let [mut hog] = secured.clients("monitor");
    let script = |number: usize| format!("return {number} --{}", "x".repeat(250_000));
    let load = |client: &mut Client, number: usize| {
        request(client, &["SCRIPT", "LOAD", &script(number)]) == "$40" && client.read_line().len() == 40
    };
    assert!((0..3).all(|number| load(&mut user, number)));
    let mut refused = 0;
    // A second use makes a script look more valuable than the loaded ones.
    for number in (10..90).flat_map(|number| [number; 2]) {
        assert_eq!(request(&mut user, &["EVAL", &script(number), "0"]), format!(":{number}"));
        refused += usize::from(!load(&mut hog, number));
    }
    assert!(load(&mut user, 3));
    for number in 0..4 {
        assert_eq!(request(&mut user, &["EVALSHA", &sha1_hex(script(number).as_bytes()), "0"]), format!(":{number}"));
    }
    assert!(refused > 0, "the cache must have been full");
}

#[test]
fn transaction_with_an_unknown_script_applies_nothing() {
    let secured = Secured::start(&[]);
    let [mut user] = secured.clients("write");
    for name in ["EVALSHA", "evalsha_ro"] {
        user.assert_reply("MULTI\r\nDECR stock", "+OK\r\n+QUEUED\r\n");
        user.assert_error(&format!("{name} {} 1 stock", sha1_hex(b"return 1")), "-NOSCRIPT ");
        user.assert_error("EXEC", "-EXECABORT ");
        user.assert_reply("EXISTS stock", ":0\r\n");
    }
}
