//! Writes the reference of the command line from its definition.

use super::args::Cli;
use clap::{Arg, Command, CommandFactory};
use common::generated::{cell, check};

fn row(arg: &Arg) -> String {
    let values = arg
        .get_possible_values()
        .iter()
        .map(|it| format!("`{}`", it.get_name()))
        .collect::<Vec<_>>();
    let takes_value = arg.get_action().takes_values();
    let default = arg
        .get_default_values()
        .first()
        .filter(|_| takes_value)
        .map(|it| format!("Default: `{}`.", it.display()));
    let notes = [
        arg.get_long_help()
            .or(arg.get_help())
            .map(|it| format!("{}.", it.to_string().trim_end_matches('.'))),
        (takes_value && !values.is_empty()).then(|| format!("One of {}.", values.join(", "))),
        default,
        arg.get_env().map(|it| format!("Variable: `{}`.", it.display())),
    ];
    format!(
        "| `{}` | {} |\n",
        cell(&arg.to_string()),
        cell(&notes.into_iter().flatten().collect::<Vec<_>>().join(" "))
    )
}

fn sections(command: &Command, path: &str, page: &mut String) {
    for command in
        command.get_subcommands().filter(|it| !it.is_hide_set() && it.get_name() != "help")
    {
        let path = format!("{path} {}", command.get_name());
        let about = command
            .get_long_about()
            .or(command.get_about())
            .map(ToString::to_string)
            .unwrap_or_default();
        *page += &format!("\n## {path}\n\n{}.\n", about.trim_end_matches('.'));
        let shown = command
            .get_arguments()
            .filter(|it| !it.is_hide_set() && !["help", "version"].contains(&it.get_id().as_str()));
        let rows: String = shown.map(row).collect();
        *page += &if rows.is_empty() {
            rows
        } else {
            format!("\n| Argument | Meaning |\n|---|---|\n{rows}")
        };
        sections(command, &path, page);
    }
}

#[test]
#[cfg(feature = "lab")]
fn the_reference_is_current() {
    let (mut command, mut page) = (Cli::command(), "# The command line\n\nWritten from the code by a test. `--help` after a command prints the same.\n".into());
    command.build();
    sections(&command, "dynamo-node", &mut page);
    check("cli.md", &page).unwrap();
}
