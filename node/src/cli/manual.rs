//! Reference material that the binary carries: shell completions, man pages, the configuration keys.

use crate::cli::args::Cli;
use clap::CommandFactory;
use clap_complete::Shell;
use common::CliError;
use common::print::print;
use std::path::Path;

/// `dynamo-node config`
pub(crate) fn config() -> Result<(), CliError> {
    print(include_str!("../../../deploy/dynamo-node.toml").trim_end());
    Ok(())
}

/// `dynamo-node completions`
pub(crate) fn completions(shell: Shell) -> Result<(), CliError> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "dynamo-node", &mut script);
    print(String::from_utf8_lossy(&script).trim_end());
    Ok(())
}

/// `dynamo-node man`
pub(crate) fn man_pages(dir: &Path) -> Result<(), CliError> {
    let written =
        std::fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(Cli::command(), dir));
    written.map_err(|error| {
        CliError::new(
            format!("cannot write to {}: {error}", dir.display()),
            "name a writable folder",
        )
    })
}
