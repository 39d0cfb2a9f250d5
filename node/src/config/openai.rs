//! `[engine.openai]`: settings for an OpenAI-compatible server.

use super::EngineConfig;
use crate::fault::Fault;
use crate::files::unquote;
use reqwest::Url;
use serde::Deserialize;
use std::path::PathBuf;

/// `[engine.openai]`. Numbers that are 0 are asked of the server.
#[derive(Deserialize, Debug, Clone, Default)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct OpenAiSettings {
    /// The server's name for the model.
    pub(crate) model: String,
    /// File with the server's API key.
    pub(crate) key_file: PathBuf,
    /// Longest prompt plus answer.
    pub(crate) context: u32,
    /// Tokens that its KV cache holds.
    pub(crate) kv_tokens: u32,
    /// Requests that it runs at once.
    pub(crate) max_batch: u32,
}

impl EngineConfig {
    /// The server's address without `/v1`, if the engine is one.
    pub(crate) fn server(&self) -> Result<Option<Url>, Fault> {
        let help = "give --engine openai and --engine-url together, as in --engine-url http://127.0.0.1:8080";
        let text = match (self.kind == "openai", unquote(&self.url)) {
            (false, "") => return Ok(None),
            (true, "") => {
                return Err(Fault::usage("the engine openai needs the server's URL", help));
            }
            (false, _) => {
                return Err(Fault::usage(format!("the engine {} takes no URL", self.kind), help));
            }
            (true, text) if text.contains(['@', '?', '#']) => {
                return Err(Fault::usage(
                    "the engine's URL holds more than an address and a path",
                    "put an API key into a file and name that in engine.openai.key_file",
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
        url.map(Some).ok_or_else(|| Fault::usage(format!("{text:?} is not an HTTP URL"), help))
    }
}
