//! Logs go to stderr, as text or JSON. Prompts, tokens, salts and keys are never logged.

mod lines;

pub(crate) use lines::flush;

use crate::config::LogConfig;
use common::CliError;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::prelude::*;
use tracing_subscriber::{EnvFilter, Registry, reload};

/// Crates whose name alone is a filter. Any other lone word is taken for a mistyped level.
const TARGETS: [&str; 17] = [
    "axum", "dynamo", "engine", "frontend", "gossip", "hyper", "kvstore", "libp2p", "model",
    "quinn", "ractor", "request", "reqwest", "router", "rustls", "tiers", "transfer",
];

/// A level by its own name, or by the name that other programs have for it.
fn level(word: &str) -> Option<LevelFilter> {
    match word.trim().to_ascii_lowercase().as_str() {
        "" => None,
        "none" | "silent" => Some(LevelFilter::OFF),
        "err" | "fatal" | "crit" | "critical" | "quiet" => Some(LevelFilter::ERROR),
        "warning" => Some(LevelFilter::WARN),
        "notice" | "information" => Some(LevelFilter::INFO),
        "verbose" => Some(LevelFilter::DEBUG),
        "all" => Some(LevelFilter::TRACE),
        word => word.parse().ok(),
    }
}

/// Reads `log.level`. Errors are logged unless the filter turns them off by name.
fn filter(text: &str) -> Result<EnvFilter, String> {
    let parts: Vec<_> = text.split(',').map(str::trim).filter(|part| !part.is_empty()).collect();
    let overall = parts.iter().rev().find_map(|part| level(part));
    let default = if parts.is_empty() { LevelFilter::INFO } else { LevelFilter::ERROR };
    let mut directives = vec![overall.unwrap_or(default).to_string()];
    for part in parts.into_iter().filter(|part| level(part).is_none()) {
        let is_target = part.contains(['=', '[', '_'])
            || part.contains("::")
            || TARGETS.contains(&part)
            || overall.is_some();
        let pair = part.rsplit_once('=').and_then(|(target, word)| Some((target, level(word)?)));
        directives.push(match pair {
            Some((target, level)) => format!("{}={level}", target.trim()),
            None if is_target => part.to_owned(),
            None => return Err(format!("unknown level {part:?}")),
        });
    }
    EnvFilter::try_new(directives.join(",")).map_err(|error| error.to_string())
}

/// The filter of a configuration.
pub(crate) fn configured_filter(config: &LogConfig) -> Result<EnvFilter, CliError> {
    filter(&config.level).map_err(|error| {
        CliError::usage(
            format!("log.level {:?} is not a filter: {error}", config.level),
            "use a level (error, warn, info, debug, trace) or info,gossip=debug",
        )
    })
}

/// Replaces the filter of this process.
pub(crate) type FilterHandle = reload::Handle<EnvFilter, Registry>;

/// Starts logging for this process.
pub(crate) fn start(config: &LogConfig) -> Result<FilterHandle, CliError> {
    let (filter, handle) = reload::Layer::new(configured_filter(config)?);
    let registry = tracing_subscriber::registry().with(filter);
    std::thread::Builder::new().name("log".into()).spawn(lines::run).map_err(CliError::bug)?;
    let lines = tracing_subscriber::fmt::layer()
        .log_internal_errors(false)
        .with_writer(lines::Lines { waits: true });
    if config.format == "json" {
        registry.with(lines.json()).init();
    } else {
        registry.with(lines.with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr()))).init();
    }
    Ok(handle)
}

#[cfg(test)]
mod tests {
    use super::filter;

    /// F1
    #[test]
    fn levels_are_read_as_people_write_them() {
        for (text, meant) in [
            ("WARNING", "warn"),
            ("verbose", "debug"),
            ("info ", "info"),
            ("", "info"),
            ("off", "off"),
            ("info, gossip = warning,", "gossip=warn,info"),
            ("gossip=debug", "gossip=debug,error"),
            ("transfer", "transfer=trace,error"),
            ("info,yamux", "yamux=trace,info"),
        ] {
            assert_eq!(filter(text).unwrap().to_string(), meant);
        }
        for text in ["loud", "inf,gossip=debug", "gossip=loud", "info debug", "20"] {
            assert!(filter(text).is_err(), "{text}");
        }
    }

    #[test]
    fn fuzz_no_filter_is_silent_by_accident() {
        let parts = ["info", "warning", "gossip", "é", "=", ",", " ", "[", "]", "::"];
        bolero::check!().with_iterations(1000).with_max_len(6).for_each(|bytes: &[u8]| {
            let text: String = bytes.iter().map(|b| parts[usize::from(*b) % parts.len()]).collect();
            if let Ok(filter) = filter(&text) {
                assert!(filter.to_string().split(',').any(|part| super::level(part).is_some()));
            }
        });
    }
}
