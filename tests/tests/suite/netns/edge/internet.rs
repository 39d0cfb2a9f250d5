//! A small internet with public machines and home routers, whose nodes run the commands of `docs/edge.md`.

use crate::kit::binary;
use crate::netns::{Machine, Node, isolated};
use std::cell::Cell;
use std::process::Command;

const MANUAL: &str = include_str!("../../../../../docs/edge.md");
/// The manual's public machine is the first in this network.
const PUBLIC: &str = "203.0.113";
/// Every home has this one.
const LAN: &str = "192.168.1";

fn sh(mut shell: Command, script: &str) {
    let ended = shell.args(["-ec", script]).output().unwrap();
    assert!(ended.status.success(), "{script}: {}", String::from_utf8_lossy(&ended.stderr));
}

impl Machine {
    fn sh(&self, script: &str) {
        sh(self.command("sh"), script);
    }

    /// Bytes received and sent.
    fn traffic(&self, device: &str) -> [f64; 2] {
        let table = std::fs::read_to_string(format!("/proc/{}/net/dev", self.pid())).unwrap();
        let line = table.lines().find_map(|it| it.trim().strip_prefix(device)?.strip_prefix(':'));
        [0, 8].map(|column| line.unwrap().split_whitespace().nth(column).unwrap().parse().unwrap())
    }
}

/// This process's namespace. It joins the public addresses, and swallows packets for all others.
pub(super) struct Internet {
    folder: tempfile::TempDir,
    machines: Cell<u8>,
}

/// A machine for a node. The test reaches its HTTP port over a wire of its own.
pub(super) struct Host {
    machine: Machine,
    number: u8,
}

/// How a router chooses public ports.
#[derive(Clone, Copy)]
pub(super) enum Nat {
    KeepsPorts,
    Symmetric,
    /// Symmetric, and no UDP passes.
    OnlyTcp,
}

/// A router with a LAN behind it.
pub(super) struct Home {
    router: Machine,
    number: Cell<u8>,
    hosts: Cell<u8>,
}

/// Runs the test `name` of the module above.
pub(super) fn online(name: &str, body: impl AsyncFnOnce(&Internet)) {
    let Some(_) = skip::unless_program("nft") else { return };
    isolated(&format!("netns::edge::{name}"), async || {
        let script = format!(
            "ip link set lo up; echo 0 >/proc/sys/net/ipv4/ip_forward; ip link add wan type bridge
             ip link set wan address 02:00:00:00:00:01 up; ip address add {PUBLIC}.254/24 dev wan"
        );
        sh(Command::new("sh"), &script);
        body(&Internet { folder: tempfile::tempdir().unwrap(), machines: Cell::new(0) }).await;
    });
}

impl Internet {
    fn machine(&self) -> (Machine, u8) {
        let (machine, number) = (Machine::new(), self.machines.get() + 1);
        self.machines.set(number);
        machine.sh("ip link set lo up");
        (machine, number)
    }

    /// Gives a machine its public address.
    fn connect(machine: &Machine, number: u8) {
        let script = format!(
            "ip link add wan{number} type veth peer name wan netns {}; ip link set wan{number} master wan up",
            machine.pid()
        );
        sh(Command::new("sh"), &script);
        // Without offload, links see packets of their real size.
        machine.sh(&format!(
            "ip link set wan gso_max_segs 1 up; ip address add {PUBLIC}.{number}/24 dev wan
             ip route add default via {PUBLIC}.254"
        ));
    }

    fn host(&self) -> Host {
        let (machine, number) = self.machine();
        let script = format!(
            "ip link add test{number} type veth peer name test netns {}
             ip link set test{number} up; ip address add 10.99.{number}.1/30 dev test{number}",
            machine.pid()
        );
        sh(Command::new("sh"), &script);
        machine.sh(&format!("ip link set test up; ip address add 10.99.{number}.2/30 dev test"));
        Host { machine, number }
    }

    pub(super) fn public_host(&self) -> Host {
        let host = self.host();
        Self::connect(&host.machine, host.number);
        host
    }

    pub(super) fn home(&self, nat: Nat) -> Home {
        let (router, number) = self.machine();
        Self::connect(&router, number);
        let (ports, filter) = match nat {
            Nat::KeepsPorts => ("", ""),
            Nat::Symmetric => ("fully-random", ""),
            Nat::OnlyTcp => ("fully-random", "meta l4proto udp drop;"),
        };
        router.sh(&format!(
            "echo 1 >/proc/sys/net/ipv4/ip_forward; ip link add lan type bridge
             ip link set lan address 02:00:00:00:00:02 up; ip address add {LAN}.1/24 dev lan
             nft 'add table home
                 add chain home forwarded {{ type nat hook prerouting priority -100; }}
                 add chain home leaving {{ type nat hook postrouting priority 100; oifname wan masquerade {ports}; }}
                 add chain home arriving {{ type filter hook input priority 0; iifname wan drop; }}
                 add chain home passing {{ type filter hook forward priority 0; {filter} }}'"
        ));
        Home { router, number: number.into(), hosts: Cell::new(9) }
    }

    /// A machine in a home. The router forwards three ports from `forwarded` on to its node.
    pub(super) fn home_host(&self, home: &Home, forwarded: Option<u16>) -> Host {
        let (host, nth) = (self.host(), home.hosts.get() + 1);
        home.hosts.set(nth);
        home.router.sh(&format!(
            "ip link add lan{nth} type veth peer name lan netns {}; ip link set lan{nth} master lan up",
            host.machine.pid()
        ));
        host.machine.sh(&format!(
            "ip link set lan gso_max_segs 1 up; ip address add {LAN}.{nth}/24 dev lan
             ip route add default via {LAN}.1"
        ));
        for (first, (protocol, above)) in forwarded
            .iter()
            .flat_map(|first| [("udp", 0), ("tcp", 0), ("tcp", 1)].map(|it| (first, it)))
        {
            let (outer, inner) = (first + above, 7600 + above);
            home.router.sh(&format!(
                "nft add rule home forwarded iifname wan {protocol} dport {outer} dnat to {LAN}.{nth}:{inner}"
            ));
        }
        host
    }

    /// Runs the manual's command for a site, with `more` flags and a mock engine. `shop7` is another site like `shop`.
    pub(super) async fn node(&self, host: &Host, site: &str, more: &str) -> Node {
        let like = site.trim_end_matches(char::is_numeric);
        let is_for_site =
            |it: &&str| it.starts_with("dynamo-node ") && it.contains(&format!("--site {like}"));
        let line = MANUAL.lines().find(is_for_site).unwrap().replace(like, site);
        let mut command = host.machine.command(binary());
        command.args(line.split_whitespace().skip(1).chain(more.split_whitespace()));
        command.args(["--engine", "mock", "--model", "builtin"]);
        let (folder, number) = (self.folder.path(), host.number);
        let data = folder.join(format!("{site}-{number}"));
        let node =
            Node::start(command, &data, &format!("10.99.{number}.2"), "[nvme]\nmib = 0\n").await;
        if number == 1 {
            std::fs::copy(data.join("join-token"), folder.join("join-token")).unwrap();
        }
        node
    }
}

impl Host {
    /// Slows the public side of both down, and connects them by a fast wire. Returns their flags, which name that last.
    pub(super) fn add_fast_wire(hosts: &[Self; 2]) -> [String; 2] {
        let other = hosts[1].machine.pid();
        hosts[0].machine.sh(&format!("ip link add data type veth peer name data netns {other}"));
        hosts.each_ref().map(|Self { machine, number }| {
            machine.sh(&format!(
                "tc qdisc add dev wan root tbf rate 10mbit burst 16kb latency 20ms
                 ip address add 10.9.0.{number}/24 dev data; ip link set data up"
            ));
            format!("--listen 0.0.0.0:7600 --advertise {PUBLIC}.{number}:7600,10.9.0.{number}:7600")
        })
    }

    /// Bytes that it has received on its public side, and on the fast wire.
    pub(super) fn received(&self) -> [f64; 2] {
        ["wan", "data"].map(|device| self.machine.traffic(device)[0])
    }
}

impl Home {
    /// The flags for its `nth` node, to which ports are forwarded.
    pub(super) fn advertise(&self, nth: u8, port: u16) -> String {
        format!(
            "--listen {LAN}.{}:7600 --advertise {PUBLIC}.{}:{port}",
            10 + nth,
            self.number.get()
        )
    }

    /// The router gets another public address, which ends its mappings.
    pub(super) fn renumber(&self) {
        self.number.set(self.number.get() + 100);
        self.router.sh(&format!(
            "ip -4 address flush dev wan; ip address add {PUBLIC}.{}/24 dev wan
             ip route replace default via {PUBLIC}.254",
            self.number.get()
        ));
    }

    /// From now on, packets that match vanish without ICMP.
    pub(super) fn swallow(&self, packets: &str) {
        self.router.sh(&format!(
            "nft 'add table fault; add chain fault passing {{ type filter hook forward priority -1; {packets} drop; }}'"
        ));
    }

    /// Limits what the router forwards, each way. Its queue holds a fifth of a second.
    pub(super) fn narrow(&self, rate: &str) {
        self.router.sh(&format!(
            "for side in wan lan; do tc qdisc add dev $side root tbf rate {rate} burst 6kb latency 200ms; done"
        ));
    }

    /// Bytes that the router has received and sent on its public side, with Ethernet headers.
    pub(super) fn traffic(&self) -> [f64; 2] {
        self.router.traffic("wan")
    }

    pub(super) fn mend(&self) {
        self.router.sh("nft delete table fault");
    }
}
