//! `join --mirror`: asks a member how it serves its model, and checks that this machine can do the same.

mod fit;

use crate::cluster::members::Members;
use crate::cluster::peers::Peers;
use crate::cluster::pull::Puller;
use crate::config::{Config, NodeArgs};
use crate::engines::table::{Engines, Phase};
use crate::weights::Weights;
use common::CliError;
use protocol::id::NodeId;
use protocol::kv::{Call, Reply};
use protocol::wire::handshake::VERSION_6;
use protocol::wire::models::{Answer, Question, Recipe};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

const ANSWER_WITHIN: Duration = Duration::from_secs(20);
const ASK_EVERY: Duration = Duration::from_millis(50);
const HEADING: &str =
    "# What `dynamo-node join --mirror` took from a member. Delete this file to take it anew.";

/// The answer to [`Question::Recipes`]. Reads folders.
pub(crate) fn recipes(engines: &Engines, weights: &Weights) -> Answer {
    let serving = engines
        .all()
        .into_values()
        .filter(|it| !it.stop.is_cancelled() && !matches!(it.phase, Phase::Failed(_)));
    let recipe =
        |id, name: &str| weights.model_of(id).map(|(settings, files)| settings.recipe(name, files));
    Answer::Recipes(serving.map(|it| recipe(it.id, &it.spec?.model)).collect())
}

/// The models of the other members, each with the address of one that has it.
pub(crate) fn models_of_others(members: &Members) -> BTreeMap<String, String> {
    let views = members.views.read();
    let others = views.values().filter(|it| it.node != members.id && it.state.is_live());
    let offers = others
        .flat_map(|view| view.offers().map(|it| (it.model.clone(), view.contact.cluster.first())));
    offers
        .filter_map(|(model, address)| {
            Some((model.escape_debug().to_string(), address?.escape_debug().to_string()))
        })
        .collect()
}

/// Waits while the member loads the model that is wanted.
async fn ask(
    peers: &Peers,
    member: NodeId,
    wanted: Option<&str>,
) -> Result<Vec<Result<Recipe, String>>, String> {
    let (mut heard, mut has_waited) = (Instant::now(), false);
    loop {
        if peers
            .members
            .view_of(&member, |it| it.version)
            .flatten()
            .is_some_and(|it| it <= VERSION_6)
        {
            return Err("it runs an older release".into());
        }
        match peers.call(member, &Call::Models(Question::Recipes)).await {
            Ok(Reply::Models(Answer::Recipes(all))) => {
                let has_wanted =
                    all.iter().flatten().flatten().any(|it| Some(&*it.served_name) == wanted);
                if has_wanted || all.iter().all(Option::is_some) {
                    return Ok(all.into_iter().flatten().collect());
                } else if !std::mem::replace(&mut has_waited, true) {
                    tracing::info!("waiting until the member has loaded its model");
                }
                heard = Instant::now();
            }
            Err(why) if heard.elapsed() > ANSWER_WITHIN => return Err(why),
            Ok(_) => return Err("its answer makes no sense".into()),
            Err(_) => {}
        }
        tokio::time::sleep(ASK_EVERY).await;
    }
}

fn choose(
    all: Vec<Result<Recipe, String>>,
    wanted: Option<&str>,
    members: &Members,
) -> Result<Recipe, CliError> {
    let reasons: Vec<_> =
        all.iter().filter_map(|it| Some(it.as_ref().err()?.escape_debug().to_string())).collect();
    let mut recipes: BTreeMap<_, _> =
        all.into_iter().rev().flatten().map(|it| (it.served_name.clone(), it)).collect();
    let names = recipes.keys().map(|it| it.escape_debug().to_string()).collect::<Vec<_>>();
    recipes.retain(|name, _| wanted.is_none_or(|it| it == name));
    match recipes.pop_first() {
        Some((_, only)) if recipes.is_empty() => Ok(only),
        _ if !names.is_empty() => Err(CliError::usage(
            format!(
                "the member serves {}{}",
                names.join(", "),
                wanted.map_or(String::new(), |it| format!(", but not {it:?}"))
            ),
            "name one of them with --model",
        )),
        _ if !reasons.is_empty() => Err(CliError::usage(
            format!("the member cannot be mirrored: {}", reasons.join("; ")),
            "give --engine and --model instead of --mirror",
        )),
        _ => {
            let others = models_of_others(members)
                .into_iter()
                .map(|(model, at)| format!("; {at} serves {model}"));
            Err(CliError::usage(
                "the member serves no model",
                format!("join one that does{}", others.collect::<String>()),
            ))
        }
    }
}

/// Saves the recipe of the member at one of these addresses, if it can run here. A reload then starts its engine.
pub(crate) async fn take(
    peers: &Peers,
    puller: &Puller,
    addresses: &[SocketAddr],
    args: &NodeArgs,
) -> Result<(), CliError> {
    let mut answer = Err("it does not answer".to_owned());
    for address in addresses {
        if let Ok((member, _)) = puller.ask(*address).await {
            answer = ask(peers, member.cert.node, args.model.as_deref()).await;
            break;
        }
    }
    let help =
        "name a member of this release that runs, or give --engine and --model instead of --mirror";
    let all = answer
        .map_err(|why| CliError::new(format!("the member cannot be mirrored: {why}"), help))?;
    let (recipe, file) =
        (choose(all, args.model.as_deref(), &peers.members)?, Config::load(args)?.recipe_file());
    let Recipe { kind, model, served_name, args: flags, left_out, .. } = &recipe;
    let text = format!("{HEADING}\n{}", toml::to_string(&recipe).map_err(CliError::bug)?);
    common::files::write_secret(&file, &text, true)?;
    let checked = Config::load(args).and_then(|config| {
        config.engine.0.iter().try_for_each(|it| {
            crate::engines::check::check(it).and_then(|()| fit::check(it, recipe.bytes))
        })
    });
    checked.inspect_err(|_| drop(std::fs::remove_file(&file)))?;
    tracing::info!(engine = kind, model, name = served_name, flags = flags.join(" "), saved = %file.display(), "mirroring the member");
    if !left_out.is_empty() {
        tracing::warn!(
            flags = left_out.join(" "),
            "these flags of its engine were not taken; add those that you need after `--`"
        );
    }
    Ok(())
}
