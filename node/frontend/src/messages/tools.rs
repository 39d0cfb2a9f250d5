//! Tools of a Messages request, and the blocks that load and remove them.

use crate::ask::{self, Pin};
use crate::content::{Block, CacheControl};
use crate::error::ApiError;
use crate::json::{self, Lenient};
use crate::limits::{self, TOOL_NAME_MAX_MESSAGES, TOOLS_MAX, ToolNames};
use crate::nvext::outcome::Outcome;
use crate::text_format::Strict;
use crate::toolbox::Toolbox;
use crate::weight::weight;
use model::Message;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

#[derive(Deserialize)]
pub(super) struct Tool {
    #[serde(rename = "type")]
    kind: Option<String>,
    name: Option<String>,
    description: Option<String>,
    input_schema: Option<Value>,
    input_examples: Lenient<Vec<Value>>,
    defer_loading: Lenient<bool>,
    strict: Option<bool>,
    cache_control: Option<CacheControl>,
    allowed_callers: Option<IgnoredAny>,
    eager_input_streaming: Lenient<bool>,
}

/// A checked tool.
#[derive(Clone)]
pub(crate) struct Definition {
    name: String,
    shown: Message,
    strict: Option<Strict>,
}

impl Tool {
    /// `None` for a tool that the provider defines, which has no schema.
    fn read(self, at: &str, names: &mut ToolNames) -> Result<Option<Definition>, ApiError> {
        let (name, schema) = match (self.name, self.input_schema) {
            (Some(name), Some(schema)) => (name, schema),
            (Some(_), None) => return Ok(None),
            (None, None) if self.kind.is_some_and(|kind| kind != "custom") => return Ok(None),
            (None, _) => return Err(ApiError::field(&format!("{at}.name"), "missing field")),
        };
        names.take(&name, &format!("{at}.name"))?;
        let at = format!("{at}.input_schema");
        limits::schema(&at, Some(&schema))?;
        let mut description = self.description;
        for example in self.input_examples.0.into_iter().flatten() {
            description.get_or_insert_default().push_str(&format!("\nExample input: {example}"));
        }
        let strict = (self.strict == Some(true)).then(|| Strict { tool: name.clone(), at });
        let shown = ask::tool(name.clone(), description, Some(schema));
        Ok(Some(Definition { name, shown, strict }))
    }
}

/// What a content block does to the tools. Messages are cached between turns while `tools` can
/// differ, so changes are recorded first and applied for each request.
#[derive(Clone)]
pub(crate) enum Change {
    Load(String),
    Add(Definition),
    Remove(String),
}

impl Change {
    /// Appends the changes in a block and in the blocks within it; `at` is its path.
    pub(super) fn find(block: &Block, at: &str, found: &mut Vec<Self>) -> Result<(), ApiError> {
        let name = |name: Option<&str>, field: &str| {
            let missing = || ApiError::field(&format!("{at}.{field}"), "missing field");
            name.map(str::to_owned).ok_or_else(missing)
        };
        let tool = block.tool.as_deref().unwrap_or(&Value::Null);
        match (block.kind.as_str(), tool["type"].as_str().unwrap_or_default()) {
            ("tool_reference", _) => {
                found.push(Self::Load(name(block.tool_name.0.as_deref(), "tool_name")?));
            }
            (_, "mcp_tool_reference" | "mcp_toolset_reference") => {}
            ("tool_addition", "tool_definition") => {
                let at = format!("{at}.tool.definition");
                let tool: Tool = json::typed(&at, tool["definition"].clone())?;
                let mut names = ToolNames::new(TOOL_NAME_MAX_MESSAGES);
                found.extend(tool.read(&at, &mut names)?.map(Self::Add));
            }
            ("tool_addition", _) => {
                found.push(Self::Load(name(tool["name"].as_str(), "tool.name")?));
            }
            ("tool_removal", _) => {
                found.push(Self::Remove(name(tool["name"].as_str(), "tool.name")?));
            }
            _ => {}
        }
        for (field, content) in [
            ("content", &block.content),
            ("tool_references", &block.tool_references.0),
            ("tool_changes", &block.tool_changes.0),
        ] {
            for (i, inner) in content.iter().flat_map(|content| content.blocks()).enumerate() {
                Self::find(inner, &format!("{at}.{field}[{i}]"), found)?;
            }
        }
        Ok(())
    }

    /// About the memory that it takes, in bytes.
    pub(crate) fn weight(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Load(name) | Self::Remove(name) => name.len(),
                Self::Add(definition) => weight(&definition.shown),
            }
    }
}

#[derive(Default)]
pub(super) struct Tools {
    pub(super) toolbox: Toolbox,
    pub(super) strict: Vec<Strict>,
    /// A pin on a tool covers the first message, which holds the tools.
    pub(super) pins: Vec<Pin>,
    pub(super) ignored: Vec<Outcome>,
}

impl Tools {
    pub(super) fn read(tools: Vec<Tool>) -> Result<Self, ApiError> {
        limits::at_most("tools", "tools", tools.len(), TOOLS_MAX)?;
        // Claude Code searches by such a request, and would take the model's text for the results.
        let searches =
            |tool: &Tool| tool.kind.as_ref().is_some_and(|it| it.starts_with("web_search_"));
        if !tools.is_empty() && tools.iter().all(searches) {
            let why =
                "web search is not available on this server; do not retry, and use another tool";
            return Err(ApiError::field("tools[0]", why));
        }
        // The provider's tool search does not run here, so nothing would load a deferred tool.
        let mut kinds = tools.iter().filter_map(|tool| tool.kind.as_deref());
        let may_defer = !kinds.any(|kind| kind.starts_with("tool_search_tool"));
        let (mut read, mut names) = (Self::default(), ToolNames::new(TOOL_NAME_MAX_MESSAGES));
        for (i, tool) in tools.into_iter().enumerate() {
            read.pins.extend(tool.cache_control.iter().map(|control| Pin::new(1, control)));
            let deferred = may_defer && tool.defer_loading.0 == Some(true);
            let unused = [
                tool.allowed_callers.map(|_| "tools[].allowed_callers"),
                tool.eager_input_streaming
                    .0
                    .and_then(|on| on.then_some("tools[].eager_input_streaming")),
            ];
            read.ignored.extend(unused.into_iter().flatten().map(Outcome::unused));
            if let Some(definition) = tool.read(&format!("tools[{i}]"), &mut names)? {
                read.strict.extend(definition.strict);
                read.toolbox.define(definition.shown, deferred);
            } else {
                read.ignored.push(Outcome::hosted(format!("tools[{i}]")));
            }
        }
        Ok(read)
    }

    /// Applies each change, and writes it into the message that has its index.
    pub(super) fn apply(
        &mut self,
        changes: &[(usize, Change)],
        messages: &mut [Message],
    ) -> Result<(), ApiError> {
        for changes in changes.chunk_by(|a, b| a.0 == b.0) {
            let Some(message) = messages.get_mut(changes[0].0) else { continue };
            let text = message["content"].as_str().filter(|text| !text.is_empty());
            let mut lines = Vec::from_iter(text.map(str::to_owned));
            for (_, change) in changes {
                lines.push(self.change(change));
                limits::at_most("tools", "tools", self.toolbox.len(), TOOLS_MAX)?;
            }
            let mut changed = Value::clone(message);
            changed["content"] = lines.join("\n").into();
            *message = changed.into();
        }
        Ok(())
    }

    fn change(&mut self, change: &Change) -> String {
        match change {
            Change::Load(name) => self.toolbox.load(name),
            Change::Remove(name) => self.toolbox.remove(name),
            Change::Add(Definition { name, shown, strict }) => {
                self.strict.retain(|strict| strict.tool != *name);
                self.strict.extend(strict.clone());
                self.toolbox.define(shown.clone(), true);
                self.toolbox.load(name)
            }
        }
    }
}
