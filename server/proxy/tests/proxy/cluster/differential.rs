//! Differential test: the proxy and a real Redis server get the same commands, and must give the same replies.

use crate::harness::cluster::Cluster;
use crate::harness::redis::Redis;
use crate::harness::{Client, Proxy};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use ringkv_testbed::skip;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

/// Inline commands, separated by semicolons and line ends.
const TABLE: &str = include_str!("edge_cases.txt");
/// One script per line. Each runs with the keys `a` and `b` and the arguments `1` and `x`.
const SCRIPTS: &str = include_str!("differential/scripts.txt");
/// Times in replies may differ by this many seconds. The TTLs in the commands differ by at least 1,000 s.
const TOLERANCE_S: i64 = 400;
/// The keys of the random commands. Only two of them share a hash tag.
const KEYS: [&str; 3] = ["{r}0", "{r}1", "s"];

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reply {
    Integer(i64),
    Array(Vec<Reply>),
    /// The encoding of any other reply.
    Other(String),
}

fn read_reply(from: &mut BufReader<TcpStream>) -> Reply {
    let mut line = Vec::new();
    from.read_until(b'\n', &mut line).unwrap();
    let number = std::str::from_utf8(&line[1..]).ok().and_then(|text| text.trim().parse::<i64>().ok());
    match (line[0], number) {
        (b':', Some(number)) => return Reply::Integer(number),
        (b'*' | b'~', Some(count @ 0..)) => return Reply::Array((0..count).map(|_| read_reply(from)).collect()),
        (b'%', Some(count)) => return Reply::Array((0..2 * count).map(|_| read_reply(from)).collect()),
        (b'$' | b'=', Some(bytes @ 0..)) => drop(from.take(bytes as u64 + 2).read_to_end(&mut line).unwrap()),
        _ => {}
    }
    Reply::Other(String::from_utf8_lossy(&line).into_owned())
}

/// Returns whether the replies to `command` agree. `queued` are the commands of the transaction that it ends.
fn agree(command: &str, queued: &[&str], replies: [&mut Reply; 2]) -> bool {
    match (command.split(' ').next().unwrap(), replies) {
        ("TTL" | "EXPIRETIME", [Reply::Integer(a @ 0..), Reply::Integer(b @ 0..)]) => (*a - *b).abs() < TOLERANCE_S,
        ("PTTL" | "PEXPIRETIME", [Reply::Integer(a @ 0..), Reply::Integer(b @ 0..)]) => {
            (*a - *b).abs() < TOLERANCE_S * 1000
        }
        ("EXEC", [Reply::Array(a), Reply::Array(b)]) if a.len() == queued.len() && b.len() == queued.len() => {
            queued.iter().zip(a.iter_mut().zip(b)).all(|(command, (a, b))| agree(command, &[], [a, b]))
        }
        ("KEYS", [Reply::Array(a), Reply::Array(b)]) => {
            a.sort();
            b.sort();
            a == b
        }
        ("SCAN", [Reply::Array(a), Reply::Array(b)]) => a[0] == b[0] && agree("KEYS", &[], [&mut a[1], &mut b[1]]),
        // The proxy does not know the line of an error in a library function that a script returns from.
        ("EVAL", [Reply::Other(a), Reply::Other(b)]) => a.replace("user_script:?", "user_script:1") == *b,
        ("HELLO", [Reply::Array(a), Reply::Array(b)]) => a.len() == b.len(),
        (_, [a, b]) => a == b,
    }
}

/// Connections to the proxy and to Redis.
struct Pair([BufReader<TcpStream>; 2]);

impl Pair {
    /// Sends `commands` to both as one pipeline, and compares the replies.
    fn check(&mut self, commands: &[impl AsRef<str>]) {
        let commands: Vec<&str> = commands.iter().map(|command| command.as_ref().trim()).collect();
        for side in &mut self.0 {
            side.get_mut().write_all((commands.join("\r\n") + "\r\n").as_bytes()).unwrap();
        }
        let mut queued = Vec::new();
        let mut differences = Vec::new();
        for (at, command) in commands.iter().enumerate() {
            let [mut proxy, mut redis] = self.0.each_mut().map(read_reply);
            if !agree(command, &queued, [&mut proxy, &mut redis]) {
                let history = commands[at.saturating_sub(8)..=at].join("; ");
                differences.push(format!(
                    "{history:.900}\n  proxy: {:.900}\n  redis: {:.900}",
                    format!("{proxy:?}"),
                    format!("{redis:?}")
                ));
            }
            if redis == Reply::Other("+QUEUED\r\n".into()) {
                queued.push(*command);
            } else if *command == "MULTI" && redis == Reply::Other("+OK\r\n".into()) {
                queued.clear();
            }
        }
        assert!(differences.is_empty(), "{} differences:\n{}", differences.len(), differences.join("\n"));
    }
}

/// Templates of commands. `K` is a key, `V` a value, `N` an integer, `T` a TTL in seconds, `A` a Unix time and `F` a
/// flag of `EXPIRE`.
const TEMPLATES: &str = "SET K V; SET K V NX; SET K V XX GET; SET K V NX GET EX T; SET K V KEEPTTL; SET K V EXAT A
    SET K V XX EX T; SET K V PXAT 1; SETNX K V; SETEX K T V; GETSET K V; GET K; GETDEL K; GETEX K; GETEX K EX T
    GETEX K PERSIST; MGET K K; MSET K V K V; MSETNX K V K V; APPEND K V; INCR K; INCR K; DECRBY K N; INCRBY K N
    INCRBYFLOAT K V; SETRANGE K 3 V; GETRANGE K N N; STRLEN K; EXPIRE K T; EXPIRE K T F; EXPIREAT K A F; EXPIRE K -1 F
    PEXPIRE K 0; PERSIST K; TTL K; PTTL K; EXPIRETIME K; TYPE K; EXISTS K K; DEL K; UNLINK K K; RENAME K K; RENAMENX K K
    SET K V EX 0; DEL K K K";

fn random_command(random: &mut StdRng, serial: &mut u64) -> String {
    let templates: Vec<&str> = TEMPLATES.split([';', '\n']).collect();
    // Each TTL is used once, because the order of two equal TTLs depends on the clocks.
    *serial += 1;
    let seconds = 1000 * (1 + *serial * 7919 % 100_003);
    let words = templates.choose(random).unwrap().split_whitespace().map(|word| match word {
        "K" => KEYS.choose(random).unwrap().to_string(),
        "V" => ["0", "7", "-12", "1.5", "x", "\"\"", "9223372036854775807"].choose(random).unwrap().to_string(),
        "N" => ["0", "1", "-1", "3", "-5", "9223372036854775807"].choose(random).unwrap().to_string(),
        "T" => seconds.to_string(),
        "A" => (std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + seconds).to_string(),
        "F" => ["NX", "XX", "GT", "LT", "XX LT"].choose(random).unwrap().to_string(),
        _ => word.to_owned(),
    });
    words.collect::<Vec<_>>().join(" ")
}

/// Returns the inline command that runs `script` with the words `rest`.
fn eval(script: &str, rest: &str) -> String {
    format!("EVAL \"{}\" {rest}", script.as_bytes().escape_ascii())
}

/// Returns a script of random commands, which it chooses by the replies to earlier ones.
fn random_script(random: &mut StdRng, serial: &mut u64) -> String {
    let mut script = "local r = {}".to_owned();
    for at in 1..random.random_range(2..7) {
        let command = random_command(random, serial);
        let words = Vec::from_iter(command.split(' ').map(|word| format!("'{}'", word.trim_matches('"'))));
        let call = format!("redis.{}({})", ["call", "pcall", "pcall"].choose(random).unwrap(), words.join(", "));
        // The exact times differ.
        let has_time = command.contains("TTL ") && !command.starts_with("SET") || command.starts_with("EXPIRETIME");
        let call = if has_time { format!("math.min({call}, 0)") } else { call };
        let condition = ["true", "true", "r[#r]", "not r[#r]", "type(r[#r]) ~= 'number'"].choose(random).unwrap();
        script += &format!("\nr[{at}] = {condition} and {call}");
    }
    eval(&format!("{script}\nreturn r"), &format!("3 {}", KEYS.join(" ")))
}

fn check_random_commands(pair: &mut Pair, random: &mut StdRng, serial: &mut u64, rounds: usize) {
    for _ in 0..rounds {
        let mut commands = Vec::new();
        for _ in 0..4 {
            let count = random.random_range(1..8);
            let next = |_| (if random.random_bool(0.25) { random_script } else { random_command })(random, serial);
            let block: Vec<String> = (0..count).map(next).collect();
            let is_transaction = random.random_bool(0.6);
            commands.extend(is_transaction.then(|| "MULTI".to_owned()));
            commands.extend(block);
            commands.extend(is_transaction.then(|| "EXEC".to_owned()));
        }
        commands.extend(KEYS.iter().flat_map(|key| [format!("GET {key}"), format!("TTL {key}")]));
        pair.check(&commands);
    }
}

fn check_random_floats(pair: &mut Pair, random: &mut StdRng, rounds: usize) {
    let mut number = || {
        let digits = random.random::<i64>() >> random.random_range(0..64);
        let power_max = *[3, 25, 400].choose(random).unwrap();
        format!("{digits}.{}e{}", random.random_range(0..1000), random.random_range(-power_max..power_max))
    };
    for _ in 0..rounds {
        let sums = (0..10).flat_map(|_| [format!("SET f {}", number()), format!("INCRBYFLOAT f {}", number())]);
        pair.check(&sums.collect::<Vec<_>>());
    }
}

fn check_random_patterns(pair: &mut Pair, random: &mut StdRng, rounds: usize) {
    let mut text = |alphabet: &[u8], bytes_max| {
        let bytes = random.random_range(1..=bytes_max);
        (0..bytes).map(|_| format!("\\x{:02x}", alphabet.choose(random).unwrap())).collect::<String>()
    };
    let pairs: String = (0..100).map(|_| format!(" \"{}\" 1", text(b"aaabbc-]^\\*[", 3))).collect();
    pair.check(&["FLUSHDB".to_owned(), format!("MSET{pairs}"), "DBSIZE".to_owned()]);
    pair.check(&(0..rounds).map(|_| format!("KEYS \"{}\"", text(b"abc***?[[]]^-\\", 6))).collect::<Vec<_>>());
}

/// Libraries may ignore the code `ERR`, so no command of Redis may get it for being unknown.
fn check_no_command_is_unknown(redis: &Redis, proxy: &Proxy) {
    let names = Client::connect(redis.address).request_and_quit("COMMAND LIST");
    let names = Vec::from_iter(names.lines().filter(|line| !line.starts_with(['*', '$', '+']) && !line.contains('|')));
    assert!(names.len() > 200);
    let is_unknown = |name: &&str| proxy.connect().request(name).starts_with("-ERR unknown command");
    assert_eq!(Vec::from_iter(names.into_iter().filter(is_unknown)), [""; 0]);
}

/// Set `KVPROXY_DIFFERENTIAL_ROUNDS` for a longer run.
#[test]
fn replies_equal_those_of_redis() {
    let Some(redis) = Redis::start() else { return };
    if !Client::connect(redis.address).request_and_quit("INFO server").contains("redis_version:7.0.") {
        return skip("needs Redis 7.0");
    }
    let cluster = Cluster::shared();
    let proxy = cluster.proxy_for_new_keyspace("differential", &[]);
    let mut pair = Pair([proxy.address, redis.address].map(|address| BufReader::new(Client::connect(address).0)));
    let lines = TABLE.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    pair.check(&lines.flat_map(|line| line.split(';')).collect::<Vec<_>>());
    let rounds = std::env::var("KVPROXY_DIFFERENTIAL_ROUNDS").map_or(10, |rounds| rounds.parse().unwrap());
    let random = &mut StdRng::seed_from_u64(rounds as u64);
    let serial = &mut 0;
    for hello in ["HELLO 3", "HELLO 2"] {
        pair.check(&[hello, "WATCH w", "SET w 1", "MULTI", "EXEC"]);
        let scripts = SCRIPTS.lines().filter(|line| !line.is_empty() && !line.starts_with("--"));
        let scripts = scripts.map(|line| eval(&line.replace("<LF>", "\n"), "2 a b 1 x"));
        pair.check(&Vec::from_iter(["MSET a x b 5".to_owned()].into_iter().chain(scripts)));
        check_random_commands(&mut pair, random, serial, rounds);
    }
    check_random_patterns(&mut pair, random, 3 * rounds);
    check_no_command_is_unknown(&redis, &proxy);
    // Redis has another `long double` on other processors.
    if cfg!(target_arch = "x86_64") {
        check_random_floats(&mut pair, random, rounds);
    }
}
