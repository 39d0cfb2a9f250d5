//! What a configuration must satisfy beyond its types.

use super::Config;
use common::CliError;
use protocol::plan::Profile;
use std::net::SocketAddr;

impl Config {
    pub(crate) fn check(&self) -> Result<(), CliError> {
        if let Some((key, dir)) = self.unexpanded().find(|(_, dir)| !dir.exists()) {
            return Err(CliError::usage(
                format!("cannot expand {} ({key})", dir.display()),
                "write the full path; only ~/ and variables that are set are expanded",
            ));
        }
        let paths = [
            ("node.data_dir", Some(&self.node.data_dir)),
            ("http.keys", self.http.keys.as_ref()),
            ("http.tls_cert", self.http.tls_cert.as_ref()),
            ("http.tls_key", self.http.tls_key.as_ref()),
        ];
        let is_empty = |path: &std::path::PathBuf| path.as_os_str().is_empty();
        if let Some((key, _)) = paths.into_iter().find(|(_, path)| path.is_some_and(is_empty)) {
            return Err(CliError::usage(
                format!("{key} is empty"),
                "give a path, or leave the key out",
            ));
        }
        self.otlp
            .check()
            .map_err(|why| CliError::usage(why, "`dynamo-node config` describes [otlp]"))?;
        self.check_kv()?;
        self.check_ports()?;
        self.check_addresses()?;
        self.check_choices()?;
        self.check_numbers()
    }

    fn check_kv(&self) -> Result<(), CliError> {
        let (kv, wrong) = (&self.kv, |message: String| {
            Err(CliError::usage(message, "`dynamo-node config` describes [kv]"))
        });
        if [kv.gpu_pin_percent, kv.dram_pin_percent, kv.nvme_pin_percent].iter().any(|it| *it > 90)
        {
            return wrong("at most 90 percent of a tier may be pinned".into());
        }
        if kv.tenants.values().map(|it| u32::from(it.min_percent)).sum::<u32>() > 90 {
            return wrong("the min_percent of kv.tenants add up to more than 90".into());
        }
        for (name, it) in &kv.tenants {
            if name.is_empty()
                || !(it.min_percent..=100).contains(&it.max_percent.unwrap_or(100))
                || it.max_age_s == Some(0)
            {
                return wrong(format!(
                    "kv.tenants.{name:?} needs a name, a max_percent from its min_percent to 100, and a max_age_s above 0"
                ));
            }
        }
        let amounts = [
            ("audit.keep_days", self.audit.keep_days),
            ("audit.usage_days", self.audit.usage_days),
            ("http.responses_mib", self.http.responses_mib),
        ];
        if let Some((key, _)) = amounts.into_iter().find(|(_, amount)| *amount == 0) {
            return Err(CliError::usage(
                format!("{key} is 0"),
                "leave the key out to use its default",
            ));
        }
        if !self.bucket.url.is_empty() && self.dram.mib == 0 {
            return Err(CliError::usage(
                "the bucket's blocks pass through DRAM, but dram.mib is 0",
                "raise dram.mib",
            ));
        }
        Ok(())
    }

    fn check_ports(&self) -> Result<(), CliError> {
        let (http, cluster) = (&self.http, self.cluster.listen);
        let next = SocketAddr::new(cluster.ip(), cluster.port().wrapping_add(1));
        let mut all =
            vec![("--http", http.listen), ("--listen", cluster), ("the port after --listen", next)];
        all.extend(http.admin_listen.map(|admin| ("--admin", admin)));
        while let Some((name, address)) = all.pop() {
            if let Some((other, _)) = all.iter().find(|(_, of)| *of == address && of.port() != 0) {
                let message = format!("{other} and {name} are both {address}");
                return Err(CliError::usage(message, "give each listener a port of its own"));
            }
        }
        Ok(())
    }

    fn check_addresses(&self) -> Result<(), CliError> {
        let usage = |message: String, help: &str| Err(CliError::usage(message, help));
        let exposed = |addr: &SocketAddr| !addr.ip().is_loopback();
        if exposed(&self.http.listen) && !self.http.insecure && !self.http.has_keys() {
            return usage(
                format!("{} can be reached by others and no API keys are set", self.http.listen),
                "pass --require-keys and make keys with `dynamo-node keys add`, name a file of API keys with http.keys, \
                 listen on 127.0.0.1, or pass --insecure-http when \
                 the network itself is trusted",
            );
        }
        if self.http.admin_listen.as_ref().is_some_and(exposed) && !self.http.insecure {
            return usage(
                "the admin listener can be reached by others".into(),
                "let --admin listen on 127.0.0.1, or pass --insecure-http when the network is trusted",
            );
        }
        if self.http.tls_cert.is_some() != self.http.tls_key.is_some() {
            return usage(
                "http.tls_cert and http.tls_key must be set together, and one is missing".into(),
                "name both PEM files, or none",
            );
        }
        if self.http.tls_cert.is_some() && self.http.admin_listen.is_none() {
            return usage(
                "with TLS the admin routes need a listener of their own".into(),
                "set --admin 127.0.0.1:PORT, and give that address as --node to commands such as status",
            );
        }
        let reachable = |addr: &SocketAddr| addr.port() != 0 && !addr.ip().is_unspecified();
        if self.cluster.listen.port() == 0 || !self.cluster.advertise.iter().all(reachable) {
            return usage(
                "others cannot reach port 0 or an unspecified address".into(),
                "give --listen and --advertise the port and address that other nodes use",
            );
        }
        let last = |addr: &SocketAddr| addr.port() == u16::MAX;
        if last(&self.cluster.listen) || self.cluster.advertise.iter().any(last) {
            return usage(
                "65535 cannot be the cluster port: the next number is used too".into(),
                "give --listen and --advertise a lower port",
            );
        }
        if self.cluster.listen.ip().is_unspecified() && self.cluster.advertise.is_empty() {
            return usage(
                format!("{} does not say how others reach this node", self.cluster.listen),
                "add --advertise HOST:PORT with the address other nodes use",
            );
        }
        Ok(())
    }

    fn check_choices(&self) -> Result<(), CliError> {
        let usage = |message: String, help: &str| Err(CliError::usage(message, help));
        self.placement.check()?;
        let (labels, taints) = (self.node.labels.clone(), self.node.taints.clone());
        if !(protocol::plan::Profile { labels, taints, engines: Vec::new(), standby: Vec::new() })
            .fits()
        {
            return usage(
                "node.labels or node.taints is too long".into(),
                "give at most 64 of each, with at most 256 bytes",
            );
        }
        if !matches!(self.log.format.as_str(), "text" | "json") {
            return usage(
                format!("unknown log format {:?}", self.log.format),
                "use --log-format text or json",
            );
        }
        Ok(())
    }

    fn check_numbers(&self) -> Result<(), CliError> {
        let usage = |message: String, help: &str| Err(CliError::usage(message, help));
        let g = &self.gossip;
        if !(g.heartbeat_ms > 0 && g.heartbeat_ms < g.suspect_ms && g.suspect_ms < g.dead_ms) {
            return usage(
                "gossip times must satisfy 0 < heartbeat_ms < suspect_ms < dead_ms".into(),
                "leave the [gossip] section out to use the defaults 500, 2000 and 4000",
            );
        }
        let rates = [
            ("placement.assume_bandwidth_mb_s", self.placement.assume_bandwidth_mb_s),
            ("placement.assume_prefill_tokens_s", self.placement.assume_prefill_tokens_s),
            ("transfer.throttle_mb_s", self.transfer.throttle_mb_s),
        ];
        for (key, rate) in rates {
            if !(rate.is_finite() && rate >= 0.0) {
                return usage(
                    format!("{key} = {rate} is not a rate"),
                    "use 0, or a positive number",
                );
            }
        }
        self.transfer.check()?;
        if !(1..=3600).contains(&self.http.idle_s) {
            return usage(
                format!("http.idle_s = {} is not from 1 to 3600", self.http.idle_s),
                "seconds of silence after which a connection is closed; 60 is the default",
            );
        }
        if !(1..=720).contains(&self.http.responses_h) {
            return usage(
                format!("http.responses_h = {} is not from 1 to 720", self.http.responses_h),
                "hours that stored responses are kept; 720 is the default",
            );
        }
        if self.http.max_body_mib == 0 {
            return usage(
                "http.max_body_mib must be at least 1".into(),
                "leave the key out to use its default",
            );
        }
        let site = &self.node.site;
        if !(1..=Profile::LABEL_MAX).contains(&site.len()) || site.contains(char::is_control) {
            return usage(
                format!(
                    "the site (--site, node.site) must be 1 to {} bytes on one line",
                    Profile::LABEL_MAX
                ),
                "name the place, such as berlin",
            );
        }
        if !(1..=64).contains(&self.nvme.threads) {
            return usage(
                "nvme.threads must be from 1 to 64".into(),
                "leave the key out to use its default; nvme.mib = 0 turns the tier off",
            );
        }
        self.engine.check()?;
        self.check_nixl()
    }

    fn check_nixl(&self) -> Result<(), CliError> {
        let cluster = self.cluster.listen;
        let mut taken =
            vec![self.http.listen.port(), cluster.port(), cluster.port().saturating_add(1)];
        for address in self.engine.0.iter().filter_map(|engine| engine.server.nixl) {
            let (why, help) = if taken.contains(&address.port()) {
                ("the node or another engine has that port", "give each engine a port of its own")
            } else if address.ip().is_loopback() && !cluster.ip().is_loopback() {
                ("other machines cannot reach it", "give this machine's address on the network")
            } else {
                taken.push(address.port());
                continue;
            };
            return Err(CliError::usage(
                format!("engine.server.nixl = \"{address}\": {why}"),
                help,
            ));
        }
        Ok(())
    }
}
