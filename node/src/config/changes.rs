//! Which keys a reload applies, and which need a restart.

use super::Config;

/// The keys in which a configuration differs from the one in force.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Changes {
    pub(crate) applied: Vec<&'static str>,
    pub(crate) need_restart: Vec<&'static str>,
}

/// Compares the named keys; those that need a restart get their running value back.
macro_rules! compare {
    ($running:ident, $new:ident; live: $($($live:ident).+)*; restart: $($($fixed:ident).+)*) => {{
        let mut changes = Changes::default();
        $(if $new.$($live).+ != $running.$($live).+ {
            changes.applied.push(stringify!($($live).+));
        })*
        $(if $new.$($fixed).+ != $running.$($fixed).+ {
            changes.need_restart.push(stringify!($($fixed).+));
            $new.$($fixed).+.clone_from(&$running.$($fixed).+);
        })*
        changes
    }};
}

impl Config {
    /// Makes this the configuration that can follow `running` without a restart.
    pub(crate) fn follow(&mut self, running: &Self) -> Changes {
        // Peers and clients know the listener's URL, and its scheme with it.
        let tls_switched = self.http.tls_cert.is_some() != running.http.tls_cert.is_some();
        if tls_switched {
            self.http.tls_cert.clone_from(&running.http.tls_cert);
            self.http.tls_key.clone_from(&running.http.tls_key);
        }
        let mut changes = compare!(running, self;
            live:
                node.labels node.taints node.drain_s
                http.keys http.require_keys http.tls_cert http.tls_key http.insecure http.allowed_hosts http.allowed_origins
                http.max_body_mib http.idle_s http.responses_h http.volatile_lines
                gossip.heartbeat_ms gossip.suspect_ms gossip.dead_ms gossip.level_after_s gossip.batch_ms
                placement.policy placement.python placement.python_timeout_ms placement.classes placement.shares
                placement.assume_bandwidth_mb_s placement.assume_prefill_tokens_s
                engine
                kv.eviction kv.prefetch kv.gpu_pin_percent kv.dram_pin_percent kv.nvme_pin_percent kv.tenants
                audit.keep_days audit.usage_days transfer.throttle_mb_s log.level
                otlp.endpoint otlp.key_file otlp.sample_percent;
            restart:
                node.data_dir node.site http.listen http.admin_listen http.responses_mib
                cluster.listen cluster.advertise cluster.secret_file
                dram.mib nvme.mib nvme.dir nvme.threads bucket.url bucket.keep_days bucket.options
                transfer.udp transfer.connections transfer.plain_tcp transfer.rdma transfer.rdma_devices
                transfer.rdma_traffic_class log.format
        );
        changes.need_restart.extend(tls_switched.then_some("http.tls_cert"));
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::parse;

    fn changes(text: &str) -> (Config, Changes) {
        let mut config = parse(text, "test".as_ref()).unwrap();
        let changes = config.follow(&Config::default());
        (config, changes)
    }

    #[test]
    fn every_documented_key_is_applied_or_named() {
        let documented = include_str!("../../../deploy/dynamo-node.toml");
        assert_eq!(changes(documented).1, Changes::default());
        let commented = "node.data_dir = '/d'\nhttp.admin_listen = '1'\nhttp.keys = 'k'\nhttp.tls_cert = 'c'\n\
                         cluster.secret_file = 's'\nbucket.options = { a = 'b' }\nkv.tenants = { a = {} }";
        let mut lines: Vec<String> = commented.lines().map(String::from).collect();
        for (section, keys) in toml::from_str::<toml::Table>(documented).unwrap() {
            for (key, value) in keys.as_table().unwrap().iter().filter(|_| section != "engine") {
                let other = match (key.as_str(), value) {
                    ("eviction", _) => "'lru'".into(),
                    ("classes", _) => "{ a = {} }".into(),
                    ("shares", _) => "{ a = 1 }".into(),
                    ("mib", _) => "1".into(),
                    ("allowed_origins", _) => "['*']".into(),
                    ("allowed_hosts" | "volatile_lines", _) => "['a.example']".into(),
                    (_, toml::Value::Boolean(on)) => (!on).to_string(),
                    (_, toml::Value::Array(_)) => "['1']".into(),
                    (_, toml::Value::String(_)) => "'1'".into(),
                    _ => "1".into(),
                };
                lines.push(format!("{section}.{key} = {other}"));
            }
        }
        assert!(lines.len() > 45, "{lines:?}");
        for line in lines {
            let (mut config, Changes { applied, need_restart }) = changes(&line);
            assert_eq!([applied.clone(), need_restart].concat(), [line.split(' ').next().unwrap()]);
            let left = config.follow(&Config::default());
            assert_eq!(left, Changes { applied, need_restart: Vec::new() }, "{line}");
        }
    }
}
