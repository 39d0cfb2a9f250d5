//! What can be checked of an engine's settings without the network and without starting it.

use crate::config::{EngineConfig, Kind};
use crate::engines::{external, in_process, models};
use common::CliError;
use model::Model;
use std::path::Path;

pub(crate) fn check(config: &EngineConfig) -> Result<(), CliError> {
    if let Some(url) = config.server_url()? {
        return external::endpoint(config, url).map(drop);
    }
    match config.kind {
        Kind::None => return Ok(()),
        Kind::Mock if !config.mock.script.as_os_str().is_empty() => {
            in_process::script_bytes(&config.mock.script)?;
        }
        Kind::Guest(kind) => {
            let program = config.server.command.first().map_or(kind.name(), String::as_str);
            if let Some(address) =
                config.server.nixl.filter(|it| std::net::TcpListener::bind((it.ip(), 0)).is_err())
            {
                let message = format!(
                    "engine.server.nixl: {} is not an address of this machine",
                    address.ip()
                );
                return Err(CliError::new(message, "`ip address` lists them"));
            }
            if !is_installed(program, config) {
                return Err(CliError::new(
                    format!("cannot find the engine's program {program}"),
                    "install the engine and put it on PATH, or name an executable file in engine.server.command",
                ));
            }
        }
        Kind::Embedded | Kind::Mock => {}
    }
    match models::wanted(config) {
        Model::BUILTIN => Ok(()),
        model => models::source(model).map(drop),
    }
}

fn is_installed(program: &str, config: &EngineConfig) -> bool {
    let path = config.server.env.get("PATH").map(Into::into).or_else(|| std::env::var_os("PATH"));
    match program.contains('/') {
        true => Path::new(program).is_file(),
        false => {
            std::env::split_paths(&path.unwrap_or_default()).any(|dir| dir.join(program).is_file())
        }
    }
}
