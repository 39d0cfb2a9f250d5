//! Finds the tokenizer and chat template of the model that a server runs.

use crate::config::EngineConfig;
use crate::engines::models;
use common::CliError;
use engine::Server;
use model::ModelText;
use std::time::Duration;
use tokio::runtime::Handle;

const REMEDY: &str =
    "give --model its folder, GGUF file or name on the Hugging Face hub to change that";

/// The inner `Err` says why the server must render messages itself. `own` is the model of a child. Slow, and
/// blocking.
pub(super) fn read(
    config: &EngineConfig,
    server: &Server,
    name: &str,
    own: Option<ModelText>,
) -> Result<Result<ModelText, String>, CliError> {
    if server.is_pooling() {
        return ModelText::pooling(name, server.context).map(Ok).map_err(CliError::bug);
    }
    // `--model` may only pick one of the server's models.
    let picks =
        server.model.strip_prefix(&config.model).is_some_and(|tag| ["", ":latest"].contains(&tag));
    let is_given = own.is_none() && !config.model.is_empty() && !picks;
    let found = server.sources.iter().find(|source| models::is_findable(source));
    let mut model = match (own, found) {
        (Some(own), _) => own,
        _ if is_given => models::open_text(&config.model, name)?,
        (None, Some(source)) => match models::open_text(source, name) {
            Ok(model) => model,
            Err(error) => {
                let why = error.message();
                return Ok(Err(format!(
                    "the node cannot read the model's files ({why}; {REMEDY})"
                )));
            }
        },
        (None, None) => {
            return Ok(Err(format!("the node cannot find the model's files ({REMEDY})")));
        }
    };
    let ours = model.template().source();
    let theirs =
        server.template.as_deref().filter(|it| ours != Some(it) && !(is_given && ours.is_some()));
    if let Some(source) = theirs {
        model = match model.with_template(source, &models::options()) {
            Ok(model) => model,
            Err(why) => {
                return Ok(Err(format!("the node cannot compile its chat template ({why})")));
            }
        };
    }
    let needs_control_tokens =
        models::format(config, &model).needs_control_tokens(model.tokenizer());
    let obstacle = Handle::current().block_on(server.obstacle(&model, needs_control_tokens));
    Ok(obstacle.map_or(Ok(model), |why| Err(why.into())))
}

/// Lets a model that sees images take them, or adds to `notes` why its server does not. Slow, and blocking.
pub(super) fn with_images(
    model: ModelText,
    server: &Server,
    within: Duration,
    notes: &mut Vec<String>,
) -> Result<ModelText, CliError> {
    let Some(placeholder) = model.image_placeholder() else { return Ok(model) };
    let tokens = model.tokenizer().encode(placeholder.trim(), false);
    if let Err(why) = Handle::current().block_on(server.test_images(&tokens, within)) {
        notes.push(format!("notes replace images, although the model sees them: {why}"));
        return Ok(model);
    }
    model.with_images(placeholder, &models::options()).map_err(CliError::bug)
}
