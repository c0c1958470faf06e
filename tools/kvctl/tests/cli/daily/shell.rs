//! `kvctl shell` with a script, and on the terminal that `script` of util-linux provides.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use ringkv_testbed::wait_for;

use super::secret;
use crate::harness::{Cluster, Output};

pub fn script_stops_at_its_first_failure(cluster: &Cluster) {
    let run = |line: &str, script: &str| {
        fs::write(cluster.path("script"), script).unwrap();
        Output::of(cluster.command(line).stdin(File::open(cluster.path("script")).unwrap()))
    };
    let script = r#"# It's a comment.
        keyspace create again
        use again
        keyspace drop again --yes
        keyspace create again
        put ("user", 1) {"name": "A\\B"}
        put x 1
        del x # but keep ("user", 1)
        get ("user", 1)
        get where --keyspace shop
        get where
        put never 1"#;
    let output = run("shell", script);
    assert!(output.code == 1 && output.stdout.ends_with("{\"name\": \"A\\\\B\"}\nshop\n"), "{output:?}");
    assert_eq!(run("--json --keyspace shop shell", "get where\nexit\nfly").json()["value"], "shop");
    for line in ["get c --seeds a:1", "lock c -- true", "get 'c", "use nothing", "fly", "put x -\nput y 1", "import"] {
        assert_eq!(run("shell", line).code, 2, "{line}");
    }
}

struct Terminal {
    child: Child,
    screen: String,
}

impl Terminal {
    fn start(cluster: &Cluster) -> Terminal {
        let mut script = Command::new("script");
        let screen = cluster.path("screen");
        script.args(["-qec", r#"echo $$ >pid; exec "$KVCTL" shell --seeds "$SEEDS""#, "/dev/null"]);
        script.envs([("KVCTL", env!("CARGO_BIN_EXE_kvctl")), ("TERM", "xterm"), ("SHELL", "/bin/sh")]);
        script.env("SEEDS", cluster.seeds()).env("XDG_STATE_HOME", cluster.dir()).current_dir(cluster.dir());
        let child = script.stdin(Stdio::piped()).stdout(File::create(&screen).unwrap()).spawn().unwrap();
        wait_for(|| fs::read_to_string(&screen).unwrap(), |text| text.contains("/default> "));
        Terminal { child, screen }
    }

    /// Types `keys`, and waits until the new output has `first` and later `second`.
    #[track_caller]
    fn send(&mut self, keys: &str, first: &str, second: &str) {
        let start = fs::read(&self.screen).unwrap().len();
        self.child.stdin.as_mut().unwrap().write_all(keys.as_bytes()).unwrap();
        let has_both = |text: &String| text.split_once(first).is_some_and(|(_, rest)| rest.contains(second));
        wait_for(|| fs::read_to_string(&self.screen).unwrap().split_off(start), has_both);
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _may_have_exited = (self.child.kill(), self.child.wait());
    }
}

pub fn terminal_has_completion_history_and_one_connection(cluster: &Cluster) {
    let mut terminal = Terminal::start(cluster);
    let sockets = || -> BTreeSet<PathBuf> {
        let files = fs::read_dir(format!("/proc/{}/fd", fs::read_to_string(cluster.path("pid")).unwrap().trim()));
        let targets = files.unwrap().filter_map(|file| fs::read_link(file.ok()?.path()).ok());
        targets.filter(|target| target.to_string_lossy().starts_with("socket:")).collect()
    };
    terminal.send(" get --keyspace again (\"us\t\r", "name", "> ");
    terminal.send("get absent\r", "not found", "> ");
    let idle = sockets();
    terminal.send("watch\r", "cursor", "\n");
    assert!(sockets().is_subset(&idle), "the watch has its own connection");
    terminal.send("\x03", "interrupted", "> ");
    terminal.send("us\tsh\t\r", "\n", "/shop> ");
    terminal.send("ge\t--keysp\tshop wh\t--js\t\r", "\"shop\"", "> ");
    terminal.send(&format!("status --url ringkv://{}@a\r", secret()), "contains a credential", "> ");
    terminal.send(" put password hidden\r", "written", "> ");
    terminal.send("\x04", "", "");
    assert!(terminal.child.wait().unwrap().success());

    let path = cluster.path("ringkv/history");
    let history = fs::read_to_string(&path).unwrap();
    assert!(history.ends_with("watch\nuse shop \nget --keyspace shop where --json \n"), "{history}");
    assert_eq!(fs::metadata(path).unwrap().permissions().mode() & 0o777, 0o600);
    // Ctrl-P recalls the last line.
    Terminal::start(cluster).send("\x10\r", "\"shop\"", "> ");
}
