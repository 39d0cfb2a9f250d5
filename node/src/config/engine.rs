//! `[engine]`: what serves models on this node.

use super::MockSettings;
use super::NodeArgs;
use super::server::ServerSettings;
use common::CliError;
use engine::GuestKind;
use protocol::time::Span;
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

/// Most models of a node, adapters included: a heartbeat lists no more.
pub(crate) const MODELS_MAX: usize = 64;

/// `engine.kind`
#[derive(Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
#[serde(try_from = "String")]
pub(crate) enum Kind {
    Embedded,
    Mock,
    Guest(GuestKind),
    None,
}

impl TryFrom<String> for Kind {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        let guests = [GuestKind::Vllm, GuestKind::Sglang, GuestKind::OpenAi];
        match name.as_str() {
            "embedded" => Ok(Self::Embedded),
            "mock" => Ok(Self::Mock),
            "none" => Ok(Self::None),
            _ => guests.into_iter().find(|kind| kind.name() == name).map(Self::Guest).ok_or_else(
                || {
                    format!(
                        "unknown engine {name:?}; use embedded, vllm, sglang, openai, mock or none"
                    )
                },
            ),
        }
    }
}

/// `[engine]`, or one `[[engine]]`.
#[derive(Deserialize, Debug, Clone, PartialEq)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct EngineConfig {
    pub(crate) kind: Kind,
    pub(crate) role: protocol::plan::Role,
    /// Address of a server that runs already.
    pub(crate) url: String,
    /// Model; empty takes the kind's own.
    pub(crate) model: String,
    /// Served name; empty takes the model's.
    pub(crate) served_name: String,
    /// Other names that it answers to.
    pub(crate) aliases: Vec<String>,
    /// How the model writes reasoning and calls; empty finds out.
    pub(crate) format: String,
    /// It stops after so many seconds without a request; 0 is never.
    pub(crate) idle_s: u32,
    /// Engines with the same one take turns.
    pub(crate) group: String,
    /// Compute threads.
    pub(crate) threads: usize,
    /// Tokens the engine's KV pool holds.
    pub(crate) kv_tokens: u32,
    /// Sequences in one step.
    pub(crate) max_batch: usize,
    /// Prompt tokens in one step.
    pub(crate) prefill_chunk: usize,
    /// Of the mock engine.
    pub(crate) mock: MockSettings,
    /// Of vLLM, SGLang or another server.
    pub(crate) server: ServerSettings,
}

impl Default for EngineConfig {
    fn default() -> Self {
        Self {
            kind: Kind::Embedded,
            role: protocol::plan::Role::Auto,
            url: String::new(),
            model: String::new(),
            served_name: String::new(),
            aliases: Vec::new(),
            format: String::new(),
            idle_s: 0,
            group: String::new(),
            threads: 1,
            kv_tokens: 6144,
            max_batch: 8,
            prefill_chunk: 32,
            mock: MockSettings::default(),
            server: ServerSettings::default(),
        }
    }
}

/// The engines in the order of their numbers; at least one, which may be of the kind `none`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct EngineList(pub(crate) Vec<EngineConfig>);

impl Default for EngineList {
    fn default() -> Self {
        Self(vec![EngineConfig::default()])
    }
}

impl<'de> Deserialize<'de> for EngineList {
    /// Not an untagged enum, whose errors would name no key.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct OneOrMany;
        impl<'de> Visitor<'de> for OneOrMany {
            type Value = Vec<EngineConfig>;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("a section [engine], or several [[engine]]")
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
                Ok(vec![EngineConfig::deserialize(MapAccessDeserializer::new(map))?])
            }

            fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<Self::Value, A::Error> {
                Vec::deserialize(SeqAccessDeserializer::new(list))
            }
        }
        deserializer.deserialize_any(OneOrMany).map(Self)
    }
}

impl EngineList {
    /// Flags and variables are for a node's only engine.
    pub(super) fn apply(&mut self, args: &NodeArgs) -> Result<(), CliError> {
        let given = [&args.engine, &args.engine_url, &args.model].iter().any(|arg| arg.is_some());
        let [engine] = &mut self.0[..] else {
            if given || !args.engine_args.is_empty() {
                return Err(CliError::usage(
                    "--engine, --engine-url, --model and flags after `--` do not say which [[engine]] they mean",
                    "set them in the configuration file, and unset DYNAMO_ENGINE, DYNAMO_ENGINE_URL and DYNAMO_MODEL",
                ));
            }
            return Ok(());
        };
        if let Some(kind) = args.engine.clone() {
            engine.kind = kind
                .try_into()
                .map_err(|why: String| CliError::usage(why, "give one of these to --engine"))?;
        }
        args.engine_url.iter().for_each(|url| engine.url.clone_from(url));
        args.model.iter().filter(|_| !args.mirror).for_each(|model| engine.model.clone_from(model));
        engine.server.args.extend_from_slice(&args.engine_args);
        Ok(())
    }

    pub(super) fn check(&self) -> Result<(), CliError> {
        if !(1..=MODELS_MAX).contains(&self.0.len()) {
            let message =
                format!("there are {} engines, and a node takes 1 to {MODELS_MAX}", self.0.len());
            return Err(CliError::usage(
                message,
                "use kind = \"none\" for no engine, or more nodes for more",
            ));
        }
        let mut ports = std::collections::BTreeSet::new();
        let mut given = self.0.iter().map(|engine| engine.server.port).filter(|port| *port != 0);
        if let Some(port) = given.find(|port| !ports.insert(*port)) {
            let help = "give each its own engine.server.port, or leave the key out";
            return Err(CliError::usage(format!("two engines have port {port}"), help));
        }
        self.0.iter().try_for_each(EngineConfig::check)
    }
}

impl Kind {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Embedded => "embedded",
            Self::Mock => "mock",
            Self::Guest(kind) => kind.name(),
            Self::None => "none",
        }
    }
}

impl EngineConfig {
    pub(crate) fn is_mock(&self) -> bool {
        self.kind == Kind::Mock
    }

    /// `None` for an engine that always runs.
    pub(crate) fn on_demand(&self) -> Option<wiring::standby::Settings> {
        let idle = (self.idle_s > 0).then(|| Span::secs(self.idle_s.into()));
        let group = Some(self.group.clone()).filter(|it| !it.is_empty());
        (idle.is_some() || group.is_some()).then_some(wiring::standby::Settings { idle, group })
    }

    fn check(&self) -> Result<(), CliError> {
        let usage = |message: String, help: &str| Err(CliError::usage(message, help));
        self.check_server()?;
        if self.on_demand().is_some() && self.server_url()?.is_some() {
            return usage(
                "engine.idle_s and engine.group are for an engine that the node starts, and this one has a URL".into(),
                "leave them out, or let the node start vLLM or SGLang",
            );
        }
        if let (false, Err(error)) =
            (self.format.is_empty(), self.format.parse::<frontend::Format>())
        {
            return usage(error.to_string(), "leave engine.format empty to detect it");
        }
        if self.served_name.len() > 256 {
            return usage(
                "engine.served_name has more than 256 bytes".into(),
                "give the model a shorter name, or none to use its own",
            );
        }
        if let Some(alias) = self.aliases.iter().find(|name| name.is_empty() || name.len() > 256) {
            return usage(
                format!("engine.aliases: {alias:?} is not a name of 1 to 256 bytes"),
                "list the other names that clients may ask for the model by",
            );
        }
        if self.threads == 0 || self.max_batch == 0 || self.prefill_chunk == 0 {
            return usage(
                "engine.threads, engine.max_batch and engine.prefill_chunk must be at least 1"
                    .into(),
                "leave a key out to use its default",
            );
        }
        self.mock.check()
    }
}
