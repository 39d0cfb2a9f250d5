//! `dynamo-node keys` and `tenants`

use crate::admin::types::{
    Changed, KeyList, KeyRequest, KeyRole, KeyRow, Named, TenantList, TenantRequest, TenantRow,
};
use crate::cli::client::{StatusArgs, call, cell, show};
use crate::cli::members::{change, receipt, warn};
use clap::{Arg, ArgMatches};
use common::CliError;
use common::print::table;
use protocol::tenant::Setting;
use serde_json::json;
use std::collections::BTreeMap;

/// The API keys of the cluster.
#[derive(clap::Subcommand, Debug)]
pub(crate) enum Keys {
    /// Make a key and print it. Only its digest is kept, so it cannot be shown again.
    Add {
        /// Whose key it is. The first key of any tenant makes all nodes require keys.
        #[arg(long, value_name = "NAME")]
        tenant: Option<String>,
        /// What it opens.
        #[arg(long, value_enum, default_value_t)]
        role: KeyRole,
        /// A name for `keys ls`.
        #[arg(long, default_value = "", hide_default_value = true)]
        name: String,
        /// How long it is valid, such as 12h or 90d [default: for ever].
        #[arg(long, value_name = "TIME", value_parser = seconds)]
        expires: Option<u64>,
        /// Allow only this model (repeatable).
        #[arg(long, value_name = "NAME")]
        model: Vec<String>,
        #[command(flatten)]
        output: StatusArgs,
    },
    /// List the keys of the cluster and of the node's key file.
    Ls(StatusArgs),
    /// Revoke a key on all nodes, also one of a key file.
    Revoke {
        /// As `keys ls` prints it, or the key's whole digest.
        id: String,
        #[command(flatten)]
        output: StatusArgs,
    },
}

/// The tenants of the cluster.
#[derive(clap::Subcommand, Debug)]
pub(crate) enum Tenants {
    /// Change settings of a tenant; `none` clears one. Quotas hold for all nodes together.
    Set {
        /// The tenant; `local` in a cluster without keys.
        name: String,
        /// Its prompts, blocks and stored responses stay in these sites.
        #[arg(long, value_name = "SITE,…", value_delimiter = ',')]
        sites: Option<Vec<String>>,
        #[command(flatten)]
        settings: SettingFlags,
        #[command(flatten)]
        output: StatusArgs,
    },
    /// List the tenants, with what `tenants set` has given them.
    Ls(StatusArgs),
}

fn seconds(text: &str) -> Result<u64, &'static str> {
    let days = jiff::SpanRelativeTo::days_are_24_hours();
    let duration = text.parse::<jiff::Span>().and_then(|span| span.to_duration(days)).ok();
    duration
        .and_then(|it| it.as_secs().try_into().ok())
        .ok_or("give a time such as 30m, 12h or 90d, up to a hundred years")
}

/// A flag for each of [`Setting::ALL`].
#[derive(Debug)]
pub(crate) struct SettingFlags(BTreeMap<String, Option<i64>>);

impl clap::FromArgMatches for SettingFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = Setting::ALL
            .into_iter()
            .filter_map(|(_, name, ..)| Some((name.into(), *matches.get_one(name)?)));
        Ok(Self(given.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|given| self.0.extend(given.0))
    }
}

impl clap::Args for SettingFlags {
    fn augment_args(command: clap::Command) -> clap::Command {
        let value = |text: &str| match text {
            "none" => Ok(None),
            _ => text.parse::<i64>().map(Some).map_err(|_| "give a whole number, or none"),
        };
        command.args(Setting::ALL.map(|(_, name, _, about)| {
            let flag = Arg::new(name).long(&*name.replace('_', "-").leak()).value_name("N");
            flag.help(about).allow_negative_numbers(true).value_parser(value)
        }))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

fn key_row(it: &KeyRow) -> Vec<String> {
    let text = |text: &str| cell((!text.is_empty()).then_some(text));
    let (tenant, expires) = (cell(it.tenant.as_ref()), cell(it.expires.as_ref()));
    let [id, state, role, source, name] =
        [&it.id, &it.state, &it.role, &it.source, &it.name].map(|it| text(it));
    vec![id, state, role, tenant, source, expires, text(&it.models.join(",")), name]
}

pub(crate) async fn keys(command: Keys) -> Result<(), CliError> {
    match command {
        Keys::Add { tenant, role, name, expires, model, output } => {
            let body = json!(KeyRequest { tenant, role, name, expires_s: expires, models: model });
            let answer = call(&output.client, "/admin/v1/keys", Some(body)).await?;
            let changed = show(answer, output.json, |it: &Changed| cell(it.key.as_ref()))?;
            if !output.json {
                eprintln!(
                    "key {} is added and is shown only this once\n{}",
                    cell(changed.id.as_ref()),
                    receipt(&changed)
                );
            }
            warn(&changed);
            Ok(())
        }
        Keys::Ls(output) => {
            let heads = ["id", "state", "role", "tenant", "source", "expires", "models", "name"];
            let text = |it: &KeyList| table(&heads, it.keys.iter().map(key_row), 0..0);
            show(call(&output.client, "/admin/v1/keys", None).await?, output.json, text).map(drop)
        }
        Keys::Revoke { id, output } => {
            change(&output, "keys/revoke", json!(Named { id }), |id| format!("key {id} is revoked"))
                .await
        }
    }
}

pub(crate) async fn tenants(command: Tenants) -> Result<(), CliError> {
    match command {
        Tenants::Set { name, sites, settings: SettingFlags(settings), output } => {
            let trimmed =
                |sites: Vec<String>| sites.iter().map(|it| it.trim().to_owned()).collect();
            let sites = sites.map(|it| if it == ["none"] { Vec::new() } else { trimmed(it) });
            change(&output, "tenants", json!(TenantRequest { name, sites, settings }), |name| {
                format!("tenant {name} is set")
            })
            .await
        }
        Tenants::Ls(output) => {
            let row = |it: &TenantRow| {
                let sites = (!it.sites.is_empty()).then(|| format!("sites={}", it.sites.join(",")));
                let settings = it.settings.iter().map(|(name, value)| format!("{name}={value}"));
                let settings: Vec<_> = settings.chain(sites).collect();
                vec![it.name.clone(), cell((!settings.is_empty()).then(|| settings.join(" ")))]
            };
            let text =
                |it: &TenantList| table(&["tenant", "settings"], it.tenants.iter().map(row), 0..0);
            show(call(&output.client, "/admin/v1/tenants", None).await?, output.json, text)
                .map(drop)
        }
    }
}
