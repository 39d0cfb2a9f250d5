//! The neutral request to a [`Prompt`]: render, tokenise, hash.
//!
//! Only what is new is tokenised and hashed (see [`cache`]); rendering is done anew each time: what a
//! template writes for a message may depend on all others.

pub(crate) mod cache;
pub(crate) mod client;
pub(crate) mod cuts;
mod hints;
pub(crate) mod session;
pub(crate) mod truncate;

use crate::ask::{Ask, Raw, SamplingAsk, ToolChoice};
use crate::cluster::ServedModel;
use crate::constraint;
use crate::error::ApiError;
use crate::images;
use crate::markup::{Opening, scan};
use crate::nvext::outcome::{Outcome, Verdict};
use crate::prefill;
use crate::stream::Shape;
use crate::tools::Tools;
use cache::{PrefixCache, Tokenised};
use client::Client;
use hints::Told;
use model::{Message, RenderRequest, Tokenizer};
use protocol::controls::ThinkingBudget;
use protocol::hash::{ClientSalt, RoutingKey, Token};
use protocol::id::{RequestId, TenantId};
use protocol::image::Image;
use protocol::prompt::{Limits, Prompt, Refusal, Sampling};
use serde_json::Value;
use session::Session;
use std::sync::{Arc, Weak};

/// A text of up to this many bytes is tokenised even if it cannot fit, because clients trim their
/// history by the count in the error.
const COUNTED_BYTES: usize = 1 << 20;

/// Whose request it is, and its random part.
pub(crate) struct Who {
    pub(crate) id: RequestId,
    pub(crate) tenant: TenantId,
    pub(crate) session: Session,
    /// Used when the client gave no seed.
    pub(crate) seed: u64,
    /// Used when the client gave no priority.
    pub(crate) priority: i32,
    pub(crate) ceiling: crate::keys::Ceiling,
}

/// A request that is ready to be placed.
#[derive(Clone)]
pub(crate) struct Prepared {
    pub(crate) prompt: Prompt,
    pub(crate) shape: Shape,
    /// What became of the hints.
    pub(crate) outcomes: Vec<Outcome>,
    pub(crate) budget: Option<ThinkingBudget>,
    /// As the cache has it, for as long as it does.
    pub(crate) tokenised: Weak<Tokenised>,
}

/// A rendered conversation, ready to be tokenised.
struct Rendered {
    text: String,
    opening: Opening,
}

/// A prompt as tokens, and how the answer begins.
struct Read {
    opening: Opening,
    tokenised: Arc<Tokenised>,
    images: Vec<Image>,
    /// As the cache has it, which is with the placeholders of images.
    cached: Weak<Tokenised>,
}

/// The prompt's tokens, generation prompt included.
pub(crate) fn tokens(
    ask: &Ask,
    served: &ServedModel,
    key: &RoutingKey,
    cache: &PrefixCache,
    client: &Client,
) -> Result<Arc<Vec<Token>>, ApiError> {
    // Templates write some things longer than they came, and no context holds so much.
    const MOST: usize = 16 << 20;
    let bounded = |text: &str| match text.len() {
        0..=MOST => Ok(()),
        more => Err(ApiError::prompt(format!(
            "a prompt of {more} bytes is too large to tokenize; shorten it"
        ))),
    };
    let read = read(ask, served, key, cache, client, bounded, |_| Ok(()))?;
    Ok(read.tokenised.tokens.clone())
}

/// The model's own tokenizer, for requests that give or want token ids.
pub(crate) fn tokenizer(served: &ServedModel) -> Result<&Tokenizer, ApiError> {
    if served.model.is_stand_in() {
        let why = "token ids are unknown, because this model's server renders messages itself; send \
                   text, or give the node the model's files with --model";
        return Err(ApiError::field("model", why));
    }
    Ok(served.model.tokenizer())
}

/// The text of a conversation.
pub(crate) fn conversation(ask: &Ask, served: &ServedModel) -> Result<String, ApiError> {
    Ok(images::with_placeholders(render(ask, served)?.text, ask, served).0)
}

/// Renders and tokenises. Before tokenising, `look` may refuse the text, and `early` may refuse a
/// large one by a lower bound of its tokens.
fn read(
    ask: &Ask,
    served: &ServedModel,
    key: &RoutingKey,
    cache: &PrefixCache,
    client: &Client,
    look: impl FnOnce(&str) -> Result<(), ApiError>,
    early: impl Fn(usize) -> Result<(), ApiError>,
) -> Result<Read, ApiError> {
    client.check()?;
    let tokenizer = served.model.tokenizer();
    let (opening, tokenised, shown) = match &ask.raw {
        None => {
            let Rendered { text, opening } = render(ask, served)?;
            let (text, shown) = images::with_placeholders(text, ask, served);
            client.check()?;
            look(&text)?;
            let large = text.len() > COUNTED_BYTES;
            let early = |fewest| if large { early(fewest) } else { Ok(()) };
            let tokenised = match ask.extensions.add_special {
                Some(true) => {
                    early(tokenizer.fewest(&text))?;
                    Arc::new(Tokenised::whole(key, tokenizer.encode(&text, true)))
                }
                _ => cache.read(&served.model, key, text, early)?,
            };
            (opening, tokenised, shown)
        }
        Some(raw) => {
            if let Raw::Text(text) = raw
                && text.len() > COUNTED_BYTES
            {
                early(tokenizer.fewest(text))?;
            }
            let tokens = raw.tokens(tokenizer, ask.extensions.add_special.unwrap_or(true));
            let unknown = |token: &&Token| token.0 as usize >= tokenizer.vocab_size();
            if let Some(token) = tokens.iter().find(unknown) {
                let why =
                    format_args!("token {} is not in this model's vocabulary", token.0).to_string();
                return Err(ApiError::field("prompt", why));
            }
            if tokens.is_empty() {
                return Err(ApiError::field("prompt", "must not be empty"));
            }
            (Opening::Plain, Arc::new(Tokenised::whole(key, tokens)), Vec::new())
        }
    };
    client.check()?;
    let cached = Arc::downgrade(&tokenised);
    if shown.is_empty() {
        return Ok(Read { opening, tokenised, images: Vec::new(), cached });
    }
    let (expanded, images) = images::expand(&tokenised, &shown, served, key)?;
    Ok(Read { opening, tokenised: Arc::new(expanded), images, cached })
}

/// Makes the prompt.
pub(crate) fn prepare(
    ask: &Ask,
    mut who: Who,
    served: &ServedModel,
    key: &RoutingKey,
    cache: &PrefixCache,
    client: &Client,
) -> Result<Prepared, ApiError> {
    let (extra, more) = (ask.nvext.extra, &ask.extensions);
    who.session.id = who.session.id.or_else(|| ask.nvext.session.clone());
    if matches!(ask.raw, Some(Raw::Tokens(_)))
        || extra.prompt_token_ids
        || extra.completion_token_ids
    {
        tokenizer(served)?;
    }
    // Tokenising what cannot fit in any case would cost much for nothing.
    let early = |fewest: usize| {
        let below = u32::try_from(fewest.saturating_sub(1)).unwrap_or(u32::MAX);
        let refused = |_| {
            ApiError::far_too_long(
                served.listed(below),
                served.listed(served.context.saturating_sub(1)),
            )
        };
        let counted = if more.keep_tokens.is_some() { below / truncate::CUT_TIMES } else { below };
        fits(served, counted as usize).map(|_| ()).map_err(refused)
    };
    let Read { opening, tokenised, images, cached } =
        read(ask, served, key, cache, client, |_| Ok(()), early)?;
    let (whole, tokenised) =
        (tokenised.tokens.len(), truncate::tokens(ask, served, key, tokenised));
    let is_cut = tokenised.tokens.len() < whole;
    if is_cut && !images.is_empty() {
        return Err(ApiError::field(
            "truncate_prompt_tokens",
            "a prompt with images cannot be cut; shorten it",
        ));
    }
    let length = fits(served, tokenised.tokens.len())?;
    let room = served.context - length;
    let asked = ask.max_tokens.unwrap_or(u32::MAX);
    let callable = ask.callable();
    let constraint = constraint::of(ask, &callable, served, &tokenised.text, &opening);
    let budget = thinking_budget(ask, served, &tokenised.text, &opening, constraint.is_some());
    let inline = more.inline_reasoning.as_ref().filter(|_| callable.is_empty());
    let echo =
        more.echo.then(|| crate::tokenize::text(&tokenised.tokens, served.model.tokenizer()));
    let shape = Shape {
        text: more.text.clone(),
        echo: match &ask.raw {
            Some(Raw::Text(text)) if more.echo => Some(text.clone()),
            _ => echo.transpose()?,
        },
        prompt_tokens: length.div_ceil(served.scale()),
        scale: served.scale(),
        format: served.format,
        tools: Tools::new(callable).only(ask.allowed.clone()),
        parallel_calls: ask.parallel_calls,
        opening: if inline.is_some() { Opening::Plain } else { opening },
        stop: ask.stop.clone(),
        limit_is_context: asked > room,
    };
    let limit = asked.min(room);
    let told = Told { ask, who: &who, served, tokenised: &tokenised, limit };
    let (hints, mut outcomes) = told.hints();
    let budget = budget.unwrap_or_else(|outcome| {
        outcomes.push(outcome);
        None
    });
    let with_tools = more.inline_reasoning.as_ref().filter(|_| inline.is_none());
    outcomes.extend(
        with_tools
            .map(|field| Outcome::rejected(field, "with tools, reasoning is always separate")),
    );
    let mut controls = ask.controls.clone();
    let is_known = |token: &Token| (token.0 as usize) < served.model.tokenizer().vocab_size();
    controls.logit_bias.retain(|(token, _)| is_known(token));
    if served.model.is_stand_in() {
        let by_tokens = [
            ("stop_token_ids", !more.stop_tokens.is_empty()),
            ("truncate_prompt_tokens", more.keep_tokens.is_some()),
        ];
        let given = by_tokens.into_iter().filter_map(|(field, is_set)| is_set.then_some(field));
        outcomes.extend(
            given.map(|field| {
                Outcome::rejected(field, "this model's server renders messages itself")
            }),
        );
    } else {
        let lost_bias = controls.logit_bias.len() < ask.controls.logit_bias.len();
        let lost = [
            ("stop_token_ids", !more.stop_tokens.iter().all(is_known)),
            (if more.allows_tokens { "allowed_token_ids" } else { "logit_bias" }, lost_bias),
        ];
        let why = || Verdict::Clipped("ids beyond the model's vocabulary were left out".into());
        outcomes.extend(lost.iter().filter(|it| it.1).map(|it| Outcome::new(it.0, why())));
    }
    controls.options.images = images;
    controls.options.min_tokens = controls.options.min_tokens.min(limit);
    let ends = served.model.stop_tokens().iter().filter(|_| !controls.options.ignore_eos);
    let further = more.stop_tokens.iter().filter(|it| is_known(it) && !served.model.is_stand_in());
    let stop_tokens = ends.chain(further).copied().collect();
    let prompt = Prompt {
        id: who.id,
        model: served.name.clone(),
        tenant: who.tenant,
        session: who.session.id,
        tokens: tokenised.tokens.clone(),
        prefix: tokenised.names.clone(),
        salt: ask.nvext.cache_salt.as_deref().map(ClientSalt::of),
        sampling: sampling(&ask.sampling, who.seed),
        controls,
        limits: Limits { max_tokens: limit, stop_tokens },
        constraint,
        hints,
    };
    Ok(Prepared {
        prompt,
        shape,
        outcomes,
        budget,
        tokenised: if is_cut { Weak::new() } else { cached },
    })
}

/// The limit for reasoning behind a prompt that ends in `text`, or why it cannot be enforced.
fn thinking_budget(
    ask: &Ask,
    served: &ServedModel,
    text: &str,
    opening: &Opening,
    is_constrained: bool,
) -> Result<Option<ThinkingBudget>, Outcome> {
    let Some((tokens, field)) = &ask.extensions.budget else { return Ok(None) };
    let why = "the node cannot end this model's reasoning, or not within a constrained answer";
    let (tokenizer, rejected) = (served.model.tokenizer(), || Outcome::rejected(field, why));
    if served.model.is_stand_in() || served.format.tags().is_none() {
        return Err(rejected());
    }
    let Some((opens, closes)) = constraint::reasoning(served, text, opening) else {
        return Ok(None);
    };
    Ok(Some(ThinkingBudget {
        tokens: *tokens,
        opens: opens.and_then(|opens| tokenizer.token(opens)),
        closes: tokenizer.token(closes).filter(|_| !is_constrained).ok_or_else(rejected)?,
        closing: tokenizer.encode(&format!("\n{closes}\n\n"), false),
    }))
}

/// The length of a prompt that leaves room for an answer.
fn fits(served: &ServedModel, tokens: usize) -> Result<u32, ApiError> {
    let tokens = u32::try_from(tokens).unwrap_or(u32::MAX);
    let limit = served.context.saturating_sub(1);
    if tokens > limit || served.context == 0 {
        let [tokens, limit] = [tokens, limit].map(|it| served.listed(it));
        return Err(Refusal::TooLong { tokens, limit }.into());
    }
    Ok(tokens)
}

/// The tools in the head of the prompt.
pub(crate) fn shown_tools(ask: &Ask) -> &[Message] {
    if ask.tool_choice == ToolChoice::None { &[] } else { &ask.tools }
}

fn render_messages(
    ask: &Ask,
    served: &ServedModel,
    messages: &[Message],
    add_generation_prompt: bool,
) -> Result<String, ApiError> {
    let tokenizer = served.model.tokenizer();
    let quote = |all: &[Message]| all.iter().map(|it| it.quoted(tokenizer)).collect::<Vec<_>>();
    let (mut quoted, tools) = (quote(messages), quote(shown_tools(ask)));
    // An answer that the client has begun is the model's own text.
    if let Some((last, own)) = quoted.last_mut().zip(messages.last())
        && ask.continues.is_some()
        && messages.len() == ask.messages.len()
    {
        *last = own.clone();
    }
    let variable = |(name, value): &(String, Value)| {
        (name.clone(), tokenizer.quote_json(value).unwrap_or_else(|| value.clone()))
    };
    let variables: Vec<_> = ask.variables.values.iter().map(variable).collect();
    let request = RenderRequest {
        messages: &quoted,
        tools: &tools,
        variables: &variables,
        add_generation_prompt,
    };
    let template = served.model.template();
    let rendered = match template.render(&request) {
        // Earlier releases ignored the variables and served the request.
        Err(_) if !request.variables.is_empty() => {
            template.render(&RenderRequest { variables: &[], ..request })
        }
        rendered => rendered,
    };
    rendered.map_err(|error| ApiError::prompt(error.to_string()))
}

fn render(ask: &Ask, served: &ServedModel) -> Result<Rendered, ApiError> {
    if ask.messages.is_empty() {
        return Err(ApiError::field("messages", "at least one message is required"));
    }
    if ask.continues.is_some()
        && !ask.history_only
        && let Some(marked) = prefill::marked(&ask.messages)
    {
        let text = render_messages(ask, served, &marked, false)?;
        let text = prefill::cut(text, &ask.messages)?;
        return Ok(Rendered { opening: prefill::opening(served, &text), text });
    }
    let mut text = render_messages(ask, served, &ask.messages, !ask.history_only)?;
    if ask.history_only {
        return Ok(Rendered { text, opening: Opening::Plain });
    }
    let thinking = served.format.thinks_at_end_of(&text);
    let begun = match &ask.tool_choice {
        ToolChoice::Required => r#"{"name":"#.to_owned(),
        ToolChoice::Named(name) => {
            format!(r#"{{"name": {}, "arguments":"#, Value::String(name.clone()))
        }
        ToolChoice::Auto | ToolChoice::None if thinking.is_some() => {
            return Ok(Rendered { text, opening: Opening::Thinking });
        }
        ToolChoice::Auto | ToolChoice::None => {
            return Ok(Rendered { text, opening: Opening::Free });
        }
    };
    // A call is demanded: the prompt begins it, and the constraint is how it goes on.
    if let Some(close) = thinking {
        text.push_str(&format!("\n{close}\n\n"));
    }
    text.push_str(&format!("{}\n{begun}", scan::OPEN));
    Ok(Rendered { text, opening: Opening::Call(begun) })
}

fn sampling(ask: &SamplingAsk, seed: u64) -> Sampling {
    Sampling {
        temperature: ask.temperature.unwrap_or(1.0),
        top_p: ask.top_p.unwrap_or(1.0),
        top_k: ask.top_k.unwrap_or(0),
        min_p: ask.min_p.unwrap_or(0.0),
        seed: ask.seed.unwrap_or(Sampling::drawn_seed(seed)),
    }
}

#[cfg(test)]
mod tests;
