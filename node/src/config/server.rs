//! `[engine.server]`: settings for vLLM, SGLang or another server.

use super::{EngineConfig, Kind};
use common::CliError;
use common::files::unquote;
use engine::GuestKind;
use reqwest::Url;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// `[engine.server]`. The first three numbers are asked of the server if they are 0.
#[derive(Deserialize, Debug, Clone, PartialEq)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct ServerSettings {
    /// Longest prompt plus answer.
    pub(crate) context: u32,
    /// Tokens that its KV cache holds.
    pub(crate) kv_tokens: u32,
    /// Requests that it runs at once.
    pub(crate) max_batch: u32,
    /// Seconds without a token after which it hangs.
    pub(crate) stall_s: u32,
    /// Whether the blocks of vLLM or SGLang are shared.
    pub(crate) connector: bool,
    /// Where vLLM's NixlConnector listens, if it is to be used.
    #[serde(deserialize_with = "super::sockets::optional")]
    pub(crate) nixl: Option<std::net::SocketAddr>,
    /// Of an engine that the node starts: program, flags, variables and port.
    pub(crate) command: Vec<String>,
    pub(crate) args: Vec<String>,
    pub(crate) env: BTreeMap<String, String>,
    pub(crate) port: u16,
    /// Of a server that runs already: its name for the model, and the file with its API key.
    pub(crate) model: String,
    pub(crate) key_file: PathBuf,
    /// ZeroMQ addresses of its KV events and their replay.
    pub(crate) events: String,
    pub(crate) replay: String,
    /// Where its connector looks for the node.
    pub(crate) socket: PathBuf,
}

impl Default for ServerSettings {
    fn default() -> Self {
        Self {
            context: 0,
            kv_tokens: 0,
            max_batch: 0,
            stall_s: 120,
            connector: true,
            nixl: None,
            command: Vec::new(),
            args: Vec::new(),
            env: BTreeMap::new(),
            port: 0,
            model: String::new(),
            key_file: PathBuf::new(),
            events: String::new(),
            replay: String::new(),
            socket: PathBuf::new(),
        }
    }
}

impl EngineConfig {
    pub(super) fn check_server(&self) -> Result<(), CliError> {
        let server = &self.server;
        let starts = self.server_url()?.is_none() && matches!(self.kind, Kind::Guest(_));
        if !starts && !server.args.is_empty() {
            return Err(CliError::usage(
                "flags after `--` and engine.server.args are for an engine that the node starts",
                "use --engine vllm or sglang without --engine-url, or leave them out",
            ));
        }
        let is_address =
            |text: &&String| ["tcp://", "ipc://"].iter().any(|it| text.starts_with(it));
        if let Some(text) = [&server.events, &server.replay]
            .into_iter()
            .find(|it| !it.is_empty() && !is_address(it))
        {
            let message = format!("engine.server: {text:?} is not a ZeroMQ address");
            return Err(CliError::usage(message, "write tcp://HOST:PORT or ipc://PATH"));
        }
        if server.nixl.is_some() && !(server.connector && self.kind == Kind::Guest(GuestKind::Vllm))
        {
            let message = "engine.server.nixl needs the engine vllm with engine.server.connector";
            return Err(CliError::usage(message, "leave the key out"));
        }
        if let Some(address) = server.nixl.filter(|it| it.ip().is_unspecified() || it.port() == 0) {
            let message =
                format!("other engines cannot connect to engine.server.nixl = \"{address}\"");
            return Err(CliError::usage(
                message,
                "give this machine's address and a free port, as in \"10.0.0.5:5600\"",
            ));
        }
        if server.stall_s == 0 {
            return Err(CliError::usage(
                "engine.server.stall_s is 0",
                "leave the key out to use its default",
            ));
        }
        Ok(())
    }

    /// The address without `/v1`, if the engine is a server that runs already.
    pub(crate) fn server_url(&self) -> Result<Option<Url>, CliError> {
        let help = "give --engine openai, vllm or sglang together with a URL, as in --engine-url http://127.0.0.1:8080";
        let text = match (matches!(self.kind, Kind::Guest(_)), unquote(&self.url)) {
            (_, "") if self.kind == Kind::Guest(GuestKind::OpenAi) => {
                return Err(CliError::usage("the engine openai needs the server's URL", help));
            }
            (_, "") => return Ok(None),
            (false, _) => return Err(CliError::usage("this kind of engine takes no URL", help)),
            (true, text) if text.contains(['@', '?', '#']) => {
                return Err(CliError::usage(
                    "the engine's URL holds more than an address and a path",
                    "put an API key into a file and name that in engine.server.key_file",
                ));
            }
            (true, text) if text.contains("://") => text.to_owned(),
            (true, port) if port.parse::<u16>().is_ok() => format!("http://127.0.0.1:{port}"),
            (true, text) => format!("http://{text}"),
        };
        let routes = ["/models", "/completions", "/chat", "/v1"];
        let base = routes.iter().fold(text.trim_end_matches('/'), |url, route| {
            url.strip_suffix(route).filter(|rest| !rest.ends_with('/')).unwrap_or(url)
        });
        let url = Url::parse(base).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        url.map(Some).ok_or_else(|| CliError::usage(format!("{text:?} is not an HTTP URL"), help))
    }
}
