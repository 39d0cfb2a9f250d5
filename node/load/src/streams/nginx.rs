//! nginx before a fleet, with the configuration that the project ships.

use crate::error::LoadError;
use crate::fleet::Fleet;
use std::process::Stdio;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};

const SHIPPED: &str = include_str!("../../../../deploy/nginx.conf");

/// Ends when it is dropped.
pub(super) struct Nginx {
    pub(super) url: String,
    _process: Child,
}

impl Nginx {
    pub(super) async fn start(fleet: &Fleet) -> Result<Self, LoadError> {
        let free = TcpListener::bind("127.0.0.1:0").await.and_then(|free| free.local_addr());
        let address = free.map_err(LoadError::io("find a free port"))?;
        let nodes = fleet.nodes().iter().map(|node| node.http().trim_start_matches("http://"));
        let site: String = SHIPPED
            .split_inclusive('\n')
            .filter(|line| !line.contains("10.0.0.2:8000"))
            .map(|line| match line.contains("10.0.0.1:8000") {
                true => nodes.clone().map(|node| line.replace("10.0.0.1:8000", node)).collect(),
                false => line.replace("127.0.0.1:8080", &address.to_string()),
            })
            .collect();
        let folders = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
        let folders = folders.map(|kind| format!("{kind}_temp_path {kind};")).join(" ");
        let config = format!(
            "daemon off; master_process off; pid nginx.pid; events {{}}\n\
             http {{ access_log off; {folders}\n{site}}}"
        );
        let root = fleet.root();
        std::fs::write(root.join("nginx.conf"), config)
            .map_err(LoadError::io("write nginx.conf"))?;
        let mut nginx = Command::new("nginx");
        nginx.arg("-p").arg(root).args(["-c", "nginx.conf", "-e", "nginx.log"]);
        let process = nginx.stdin(Stdio::null()).kill_on_drop(true).spawn();
        let mut process =
            process.map_err(|source| LoadError::Spawn { binary: "nginx".into(), source })?;
        while let Err(error) = TcpStream::connect(address).await {
            if !matches!(process.try_wait(), Ok(None)) {
                return Err(LoadError::io("reach nginx")(error));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(Self { url: format!("http://{address}"), _process: process })
    }
}
