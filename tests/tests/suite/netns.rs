//! Two machines and the wire between them: network namespaces with a pair of virtual Ethernet
//! devices, where the system allows that. Each test runs itself again inside namespaces of its own,
//! so that nothing outside is touched and everything ends with it.

mod edge;

use crate::kit::{PATIENCE, binary, eventually, http};
use crate::models::tiny;
use crate::prompts::text;
use load::client::{Call, Client, Dialect, Outcome};
use load::talk::Conversation;
use serde_json::Value;
use std::ffi::OsStr;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

/// Set inside the namespaces.
const INSIDE: &str = "NETNS_INSIDE";
const A: &str = "10.77.0.1";
const B: &str = "10.77.0.2";
const CONFIG: &str = "[dram]\nmib = 64\n\
    [placement]\nassume_prefill_tokens_s = 100.0\nassume_bandwidth_mb_s = 1000.0\n";

/// Runs a command; its stderr when it fails.
fn run(program: &str, arguments: &str) -> Result<(), String> {
    let output = Command::new(program)
        .args(arguments.split_whitespace())
        .stdin(Stdio::null())
        .output()
        .map_err(|error| format!("{program}: {error}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    if output.status.success() {
        Ok(())
    } else {
        Err(format!("{program} {arguments}: {}", said.lines().next().unwrap_or("failed")))
    }
}

/// Runs the test `name` on two machines.
fn in_namespaces(name: &str, body: impl AsyncFnOnce(&Lab) -> Result<(), String>) {
    isolated(name, async || body(&Lab::build().unwrap()).await.unwrap());
}

/// Runs the test `name` inside namespaces: `inside` is its body there.
fn isolated(name: &str, inside: impl AsyncFnOnce()) {
    if std::env::var_os(INSIDE).is_some() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        return runtime.block_on(inside());
    }
    let Some(_) = skip::unless_program("ip") else { return };
    let Some(mut unshare) = skip::unless_namespaces() else { return };
    let output = unshare
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", name, "--nocapture", "--test-threads", "1"])
        .env(INSIDE, "1")
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    print!("{said}");
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{name} failed inside its namespaces");
    assert!(said.contains("1 passed"), "{name} did not run inside its namespaces");
}

/// A child process; killed and reaped when dropped.
struct Held(Child);

impl Drop for Held {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A network namespace.
struct Machine(Held);

impl Machine {
    fn new() -> Self {
        let mut holder = Command::new("unshare");
        holder.args(["--net", "sleep", "600"]).stdin(Stdio::null()).stdout(Stdio::null());
        let (machine, begun) = (Self(Held(holder.spawn().unwrap())), Instant::now());
        let space = |pid: &str| std::fs::read_link(format!("/proc/{pid}/ns/net")).ok();
        while space(&machine.pid()).is_none_or(|it| Some(it) == space("self")) {
            assert!(begun.elapsed() < PATIENCE, "a namespace did not come up");
            std::thread::sleep(std::time::Duration::from_millis(2));
        }
        machine
    }

    fn pid(&self) -> String {
        self.0.0.id().to_string()
    }

    fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.pid(), "--net", "--"]).arg(program);
        command
    }
}

/// This process's namespace, A, and another, B, joined by the devices `va` and `vb`.
struct Lab {
    b: Machine,
    folder: tempfile::TempDir,
}

impl Lab {
    fn build() -> Result<Self, String> {
        let lab = Self { b: Machine::new(), folder: tempfile::tempdir().unwrap() };
        let pid = lab.b.pid();
        run("ip", "link set lo up")?;
        run("ip", &format!("link add va type veth peer name vb netns {pid}"))?;
        run("ip", &format!("addr add {A}/24 dev va"))?;
        run("ip", "link set va up")?;
        lab.in_b("ip link set lo up")?;
        lab.in_b(&format!("ip addr add {B}/24 dev vb"))?;
        lab.in_b("ip link set vb up")?;
        Ok(lab)
    }

    /// Runs a command in B.
    fn in_b(&self, command: &str) -> Result<(), String> {
        run("nsenter", &format!("--target {} --net {command}", self.b.pid()))
    }

    /// From now on, packets that match one of the `ip rule` selectors vanish at either side.
    fn block(&self, selectors: &[&str]) -> Result<(), String> {
        for (device, b) in [("va", false), ("vb", true)] {
            let run = |command: &str| match b {
                false => run("ip", command),
                true => self.in_b(&format!("ip {command}")),
            };
            // The rule for local addresses comes first of all; it must make room.
            run("rule add pref 10 lookup local")?;
            run("rule del pref 0")?;
            for selector in selectors {
                run(&format!("rule add pref 1 iif {device} {selector} blackhole"))?;
            }
        }
        Ok(())
    }

    /// Starts a node and waits for its ready line.
    async fn start(&self, node: &str, config: &str) -> Node {
        let (address, mut command) =
            if node == "a" { (A, Command::new(binary())) } else { (B, self.b.command(binary())) };
        match node {
            "a" => command.arg("start"),
            _ => command.args(["join", &format!("{A}:7600"), "--token-file", "a/join-token"]),
        };
        command.args(["--listen", &format!("{address}:7600"), "--model"]).arg(tiny());
        Node::start(command, &self.folder.path().join(node), address, config).await
    }

    /// Both nodes, each seeing the other serve.
    async fn pair(&self, config: &str) -> (Node, Node) {
        let a = self.start("a", config).await;
        let b = self.start("b", config).await;
        for (at, of) in [(&a, &b), (&b, &a)] {
            eventually("the other is alive and serves", async || {
                let view = at.view(of).await;
                let serves = !view["engines"].as_array()?.is_empty();
                (view["state"] == "alive" && serves).then_some(())
            })
            .await;
        }
        (a, b)
    }
}

fn tail(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(15)..].join("\n")
}

struct Node {
    _process: Held,
    id: String,
    http: String,
    key: String,
    log: PathBuf,
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the end of {}:\n{}", self.log.display(), tail(&self.log));
        }
    }
}

impl Node {
    /// Runs `command` beside its `data` folder, with HTTP at `address`, and waits for its ready line.
    async fn start(mut command: Command, data: &Path, address: &str, config: &str) -> Self {
        let [file, out, log] = ["toml", "out", "log"].map(|it| data.with_extension(it));
        std::fs::write(&file, format!("{CONFIG}{config}")).unwrap();
        command
            .current_dir(data.parent().unwrap())
            .args(["--http", &format!("{address}:8000"), "--insecure-http", "--data-dir"])
            .arg(data)
            .arg("--config")
            .arg(&file)
            .stdin(Stdio::null())
            .stdout(File::create(&out).unwrap())
            .stderr(File::create(&log).unwrap());
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("DYNAMO_") {
                command.env_remove(name);
            }
        }
        let mut process = Held(command.spawn().unwrap());
        let id = eventually(&format!("{} is ready", data.display()), async || {
            if let Some(exit) = process.0.try_wait().unwrap() {
                panic!("{} ended ({exit}): {}", data.display(), tail(&log));
            }
            let said = std::fs::read_to_string(&out).unwrap();
            let word = said.split_whitespace().find_map(|word| word.strip_prefix("node="));
            word.filter(|_| said.ends_with('\n')).map(str::to_owned)
        })
        .await;
        let key = std::fs::read_to_string(data.join("admin-key")).unwrap();
        Self { _process: process, id, http: format!("http://{address}:8000"), key, log }
    }

    async fn get(&self, path: &str) -> Value {
        let request = http().get(format!("{}{path}", self.http)).bearer_auth(self.key.trim());
        request.send().await.unwrap().json().await.unwrap()
    }

    /// What this node says of another.
    async fn view(&self, other: &Self) -> Value {
        let status = self.get("/admin/v1/status").await;
        let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
        nodes.into_iter().find(|node| node["id"] == other.id.as_str()).unwrap_or_default()
    }

    async fn warns(&self, words: &str) {
        eventually(words, async || {
            self.get("/admin/v1/status").await["warnings"].to_string().contains(words).then_some(())
        })
        .await;
        assert!(std::fs::read_to_string(&self.log).unwrap().contains(words));
    }

    /// How this node reaches another.
    async fn via(&self, other: &Self) -> String {
        self.view(other).await["path"]["via"].as_str().unwrap_or("nothing").to_owned()
    }

    /// A prompt that enters here and is served at `target`.
    async fn ask(&self, target: &Self, prompt: &str, salt: &str) -> Outcome {
        let client = Client::new(PATIENCE).unwrap();
        let model = client.models(&self.http).await.unwrap().remove(0);
        let talk = Conversation::question(prompt);
        let mut call = Call::new(&self.http, Dialect::Chat, &model, talk);
        call.target = Some(target.id.clone());
        call.cache_salt = Some(salt.to_owned());
        client.call(&call).await
    }
}

/// A prompt that A has computed is served at B, entering at A: one stream to B, the prefix fetched
/// by B from A. Then the same at A, entering at B.
async fn served_and_fetched(a: &Node, b: &Node, seed: u64) {
    let (prompt, salt) = (text(seed, 3000), format!("s{seed}"));
    let cold = a.ask(a, &prompt, &salt).await;
    assert!(cold.ok(), "{cold:?}");
    // The index arrives within a moment; until then B computes, under salts of its own.
    let mut turn = 0;
    let fetched = eventually("B fetches the prefix from A", async || {
        turn += 1;
        let salt = format!("s{seed}-{turn}");
        let cold = a.ask(a, &prompt, &salt).await;
        let run = a.ask(b, &prompt, &salt).await;
        assert!(cold.ok() && run.ok(), "{run:?}");
        assert_eq!(run.serving_node, b.id);
        (run.cached.peer * 100 >= run.prompt_tokens * 80).then_some(run)
    })
    .await;
    assert_eq!(fetched.token_ids, cold.token_ids);
    let back = b.ask(a, &prompt, &salt).await;
    assert!(back.ok(), "{back:?}");
    assert_eq!(
        (back.serving_node.as_str(), back.entry_node.as_str()),
        (a.id.as_str(), b.id.as_str())
    );
    assert_eq!(back.token_ids, cold.token_ids);
    println!("{} of {} tokens from the peer", fetched.cached.peer, fetched.prompt_tokens);
}

#[test]
fn behind_a_udp_block_nodes_join_serve_and_fetch() {
    in_namespaces("netns::behind_a_udp_block_nodes_join_serve_and_fetch", async |lab| {
        lab.block(&["ipproto udp"])?;
        let begun = Instant::now();
        let (a, b) = lab.pair("").await;
        println!("joined in {:?}", begun.elapsed());
        served_and_fetched(&a, &b, 1).await;
        assert_eq!((a.via(&b).await, b.via(&a).await), ("tls-tcp".into(), "tls-tcp".into()));
        Ok(())
    });
}

#[test]
fn nodes_without_udp_need_no_block_to_notice() {
    in_namespaces("netns::nodes_without_udp_need_no_block_to_notice", async |lab| {
        let (a, b) = lab.pair("[transfer]\nudp = false\n").await;
        served_and_fetched(&a, &b, 2).await;
        assert_eq!((a.via(&b).await, b.via(&a).await), ("tls-tcp".into(), "tls-tcp".into()));
        Ok(())
    });
}

/// A firewall rule comes while the cluster runs: what was under way ends within the idle time, then
/// requests go over TLS-TCP.
#[test]
fn a_udp_block_that_comes_later_is_got_around() {
    in_namespaces("netns::a_udp_block_that_comes_later_is_got_around", async |lab| {
        let (a, b) = lab.pair("").await;
        served_and_fetched(&a, &b, 3).await;
        assert_eq!((a.via(&b).await, b.via(&a).await), ("quic".into(), "quic".into()));
        lab.block(&["ipproto udp"])?;
        let blocked = Instant::now();
        eventually("requests get through again", async || {
            // Each direction finds out for itself.
            let runs = [a.ask(&b, "Hello", "later").await, b.ask(&a, "Hello", "later").await];
            let ways = [a.via(&b).await, b.via(&a).await];
            (runs.iter().all(Outcome::ok) && ways == ["tls-tcp", "tls-tcp"]).then_some(())
        })
        .await;
        println!("around the block after {:?}", blocked.elapsed());
        served_and_fetched(&a, &b, 4).await;
        Ok(())
    });
}

#[test]
fn a_slow_and_lossy_wire_delivers() {
    in_namespaces("netns::a_slow_and_lossy_wire_delivers", async |lab| {
        // netem delays and loses; where the kernel lacks it, a narrow wire with a short queue does.
        let netem = "tc qdisc add dev DEV root netem delay 15ms 5ms loss 2%";
        let narrow = "tc qdisc add dev DEV root tbf rate 30mbit burst 6kb limit 30kb";
        let mut used = "";
        for wire in [netem, narrow] {
            let (program, arguments) = wire.split_once(' ').unwrap();
            if run(program, &arguments.replace("DEV", "va")).is_ok() {
                lab.in_b(&wire.replace("DEV", "vb"))?;
                used = wire;
                break;
            }
        }
        if used.is_empty() {
            return Err("tc has neither netem nor tbf".into());
        }
        println!("{used}");
        let (a, b) = lab.pair("").await;
        served_and_fetched(&a, &b, 5).await;
        Ok(())
    });
}

/// Packets that were sent on a device of this namespace and did not arrive.
fn swallowed(device: &str) -> u64 {
    let table = std::fs::read_to_string("/proc/self/net/dev").unwrap();
    let of = |line: &str| line.trim().strip_prefix(&format!("{device}:")).map(str::to_owned);
    let counters = table.lines().find_map(of).unwrap();
    // Eight of receiving, then bytes, packets, errors, dropped.
    counters.split_whitespace().nth(11).unwrap().parse().unwrap()
}

/// One side takes long packets, the other silently drops them, and nobody is told.
#[test]
fn a_wire_that_swallows_long_packets_delivers() {
    in_namespaces("netns::a_wire_that_swallows_long_packets_delivers", async |lab| {
        run("ip", "link set va mtu 9000")?;
        lab.in_b("ip link set vb mtu 1300")?;
        let (a, b) = lab.pair("").await;
        served_and_fetched(&a, &b, 6).await;
        assert!(swallowed("va") > 0, "the wire was as wide as the packets");
        assert_eq!((a.via(&b).await, b.via(&a).await), ("quic".into(), "quic".into()));
        Ok(())
    });
}

#[test]
fn a_blocked_gossip_port_is_named_on_both_sides() {
    in_namespaces("netns::a_blocked_gossip_port_is_named_on_both_sides", async |lab| {
        lab.block(&[&format!("to {A} ipproto tcp dport 7600")])?;
        let (a, b) = (lab.start("a", "").await, lab.start("b", "").await);
        a.warns(&format!("{A}:7600 over TCP")).await;
        b.warns(&format!("at {A}:7600")).await;
        b.warns("TCP port 7600 does not answer").await;
        for node in [a, b] {
            assert!(node.get("/health").await["alone"].is_string());
        }
        Ok(())
    });
}

#[test]
fn blocked_transfer_ports_are_got_around_or_named() {
    in_namespaces("netns::blocked_transfer_ports_are_got_around_or_named", async |lab| {
        lab.block(&["ipproto udp", "ipproto tcp dport 7601 to 10.77.0.2"])?;
        let (a, b) = lab.pair("").await;
        eventually("B has an uplink", async || (a.via(&b).await == "relay").then_some(())).await;
        served_and_fetched(&a, &b, 7).await;
        run("ip", "rule add pref 2 iif va ipproto tcp dport 7601 blackhole")?;
        eventually("A has no path", async || {
            a.ask(&b, "Hello", "later").await;
            (a.view(&b).await["path"]["no_path"] == true).then_some(())
        })
        .await;
        a.warns("requests and blocks cannot reach it on UDP port 7600 or TCP port 7601").await;
        Ok(())
    });
}
