//! Tools as Responses knows them: functions, namespaces, free-text tools and tool search.

use crate::ask;
use crate::content::CacheControl;
use crate::error::ApiError;
use crate::json::{self, Lenient};
use crate::limits::{self, TOOL_NAME_MAX, TOOLS_MAX, ToolNames};
use crate::nvext::outcome::Outcome;
use crate::text_format::Strict;
use crate::toolbox::Toolbox;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Each kind of tool has its own type of call item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Function,
    /// Takes one text instead of an object.
    Custom,
    /// A tool search that the client runs.
    Search,
}

/// A tool as the client knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Known {
    pub(super) name: String,
    pub(super) namespace: Option<String>,
    pub(super) kind: Kind,
}

impl Known {
    /// A function of this name in no namespace.
    pub(super) fn plain(name: String) -> Self {
        Self { name, namespace: None, kind: Kind::Function }
    }
}

/// The tools of a request by their names in the prompt.
pub(super) type ToolTable = BTreeMap<String, Known>;

/// Where tools are listed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// Before the conversation starts.
    Head,
    /// Within the conversation.
    Added,
    /// In a search result, which loads deferred tools too.
    Found,
}

/// The tools of a request while it is read.
#[derive(Default)]
pub(super) struct Tools {
    pub(super) table: ToolTable,
    pub(super) toolbox: Toolbox,
    pub(super) strict: Vec<Strict>,
    pub(super) pin: Option<CacheControl>,
    pub(super) ignored: Vec<Outcome>,
    /// Names in the prompt, by namespace and name.
    shown: BTreeMap<(Option<String>, String), String>,
    /// Names of tools outside namespaces.
    plain: BTreeSet<String>,
    /// The provider's tool search does not run here, so nothing would load a deferred tool.
    hosted_search: bool,
    /// Tools that configuration updates have named so far.
    updated: usize,
}

/// One list of tools while it is read.
struct List {
    origin: Origin,
    names: ToolNames,
    /// What the model is told.
    notices: Vec<String>,
}

#[derive(Deserialize)]
#[serde(default)]
#[derive(Default)]
struct Tool {
    #[serde(rename = "type")]
    kind: Option<String>,
    name: Option<String>,
    description: Option<String>,
    parameters: Option<Value>,
    strict: Option<bool>,
    defer_loading: Lenient<bool>,
    /// Chat Completions nests a function here; some clients send that.
    function: Option<Function>,
    tools: Option<Vec<Value>>,
    cache_control: Option<CacheControl>,
}

#[derive(Deserialize)]
struct Function {
    name: String,
    description: Option<String>,
    parameters: Option<Value>,
    strict: Option<bool>,
}

/// The one argument of a tool that takes free text.
pub(super) const TEXT_ARGUMENT: &str = "input";

/// The name of the client's tool search, and a namespace that sets it apart from functions.
const SEARCH: &str = "tool_search";
const SEARCH_NAMESPACE: &str = "client";

/// Whether the model is offered this tool. The provider's own tools do not exist here.
fn is_offered(tool: &Value) -> bool {
    match tool["type"].as_str() {
        Some(SEARCH) => tool["execution"] == "client",
        kind => matches!(kind, Some("function" | "custom" | "namespace")),
    }
}

impl Tools {
    /// Reads the list at the path `at`. Returns the text that tells the model of the tools, unless
    /// they are in the head of the prompt.
    pub(super) fn read(
        &mut self,
        tools: &[Value],
        at: &str,
        origin: Origin,
    ) -> Result<String, ApiError> {
        limits::at_most(at, "tools", tools.len(), TOOLS_MAX)?;
        self.hosted_search |= tools.iter().any(|tool| tool["type"] == SEARCH && !is_offered(tool));
        // Tools outside namespaces keep their names, wherever they are in the list.
        let plain = tools
            .iter()
            .filter(|tool| tool["type"] != "namespace")
            .filter_map(|tool| tool.pointer("/function/name").or(tool.get("name"))?.as_str());
        self.plain.extend(plain.map(str::to_owned));
        let mut list = List { origin, names: ToolNames::new(TOOL_NAME_MAX), notices: Vec::new() };
        for (i, tool) in tools.iter().enumerate() {
            self.add(tool, None, &format!("{at}[{i}]"), &mut list)?;
        }
        Ok(list.notices.join("\n"))
    }

    fn add(
        &mut self,
        json: &Value,
        namespace: Option<&str>,
        at: &str,
        list: &mut List,
    ) -> Result<(), ApiError> {
        let missing = |field: &str| ApiError::field(&format!("{at}.{field}"), "missing field");
        let mut tool: Tool = json::typed(at, json.clone())?;
        if let Some(control) = tool.cache_control.take() {
            self.pin = Some(control);
        }
        let name_at = match tool.function.is_some() {
            true => format!("{at}.function.name"),
            false => format!("{at}.name"),
        };
        if let Some(function) = tool.function.take() {
            tool.name = Some(function.name);
            tool.description = function.description;
            tool.parameters = function.parameters;
            tool.strict = function.strict;
        }
        let (kind, scope, name) = match tool.kind.as_deref() {
            Some("function") => (Kind::Function, namespace, tool.name),
            Some("custom") => (Kind::Custom, namespace, tool.name),
            Some(SEARCH) if is_offered(json) => {
                (Kind::Search, Some(SEARCH_NAMESPACE), Some(SEARCH.into()))
            }
            Some("namespace") if namespace.is_none() => {
                let name = tool.name.ok_or_else(|| missing("name"))?;
                for (i, inner) in tool.tools.unwrap_or_default().iter().enumerate() {
                    self.add(inner, Some(&name), &format!("{at}.tools[{i}]"), list)?;
                }
                return Ok(());
            }
            Some(_) => {
                self.ignored.push(Outcome::hosted(at));
                return Ok(());
            }
            None => return Err(missing("type")),
        };
        let name = name.ok_or_else(|| missing("name"))?;
        let unused = ["format", "output_schema", "allowed_callers"]
            .into_iter()
            .filter(|it| !json[it].is_null());
        self.ignored.extend(unused.map(|field| Outcome::unused(format!("tools[].{field}"))));
        list.names.form(&name, &name_at)?;
        if list.origin == Origin::Head {
            list.names.once(&name, &format!("{}.{name}", scope.unwrap_or_default()), &name_at)?;
        }
        let shown = self.name_for(scope, &name);
        self.table
            .insert(shown.clone(), Known { name, namespace: namespace.map(Into::into), kind });
        limits::at_most("tools", "tools", self.shown.len(), TOOLS_MAX)?;
        let at = format!("{at}.parameters");
        limits::schema(&at, tool.parameters.as_ref())?;
        self.strict.retain(|strict| strict.tool != shown);
        if kind == Kind::Custom {
            tool.parameters = Some(json!({
                "type": "object",
                "properties": { TEXT_ARGUMENT: { "type": "string" } },
                "required": [TEXT_ARGUMENT],
            }));
        } else if tool.strict == Some(true) {
            self.strict.push(Strict { tool: shown.clone(), at });
        }
        let deferred = tool.defer_loading.0 == Some(true) && !self.hosted_search;
        let definition = ask::tool(shown.clone(), tool.description, tool.parameters);
        self.toolbox.define(definition, deferred || list.origin != Origin::Head);
        if list.origin == Origin::Found || list.origin == Origin::Added && !deferred {
            list.notices.push(self.toolbox.load(&shown));
        }
        Ok(())
    }

    /// Assigns a tool its name in the prompt. The namespace tells equal names apart.
    fn name_for(&mut self, namespace: Option<&str>, name: &str) -> String {
        let taken =
            self.table.contains_key(name) || namespace.is_some() && self.plain.contains(name);
        let new = || match taken {
            true => format!("{}__{name}", namespace.unwrap_or("functions")),
            false => name.to_owned(),
        };
        self.shown.entry((namespace.map(Into::into), name.into())).or_insert_with(new).clone()
    }

    /// Applies the `tools` of a `configuration_update` item; returns the text that tells the model.
    pub(super) fn update(&mut self, update: &Value, at: &str) -> Result<String, ApiError> {
        let mut list = List {
            origin: Origin::Added,
            names: ToolNames::new(TOOL_NAME_MAX),
            notices: Vec::new(),
        };
        if update["replace"].is_array() {
            list.notices.push(self.toolbox.remove_all());
        }
        for field in ["remove", "replace", "add"] {
            for (i, entry) in update[field].as_array().into_iter().flatten().enumerate() {
                let named = self.named_by(entry.get("reference").unwrap_or(entry));
                // A short entry can name a whole namespace.
                self.updated += named.len().max(1);
                limits::at_most(at, "tool updates", self.updated, 4 * TOOLS_MAX)?;
                if field == "remove" {
                    list.notices.extend(named.iter().map(|name| self.toolbox.remove(name)));
                } else if let Some(tool) = entry.get("definition") {
                    self.add(tool, None, &format!("{at}.{field}[{i}].definition"), &mut list)?;
                } else {
                    list.notices.extend(named.iter().map(|name| self.toolbox.load(name)));
                }
            }
        }
        Ok(list.notices.join("\n"))
    }

    /// The names in the prompt of the known tools that a reference selects.
    fn named_by(&self, reference: &Value) -> Vec<String> {
        let (name, namespace) = (reference["name"].as_str(), reference["namespace"].as_str());
        let selected = |known: &Known| match reference["type"].as_str() {
            Some("namespace") => name.is_some() && known.namespace.as_deref() == name,
            Some(SEARCH) => known.kind == Kind::Search,
            _ => Some(known.name.as_str()) == name && known.namespace.as_deref() == namespace,
        };
        self.table
            .iter()
            .filter(|(_, known)| selected(known))
            .map(|(shown, _)| shown.clone())
            .collect()
    }

    /// A tool's name in the prompt.
    pub(super) fn shown(&self, namespace: Option<&str>, name: &str) -> String {
        let key = (namespace.map(str::to_owned), name.to_owned());
        self.shown.get(&key).cloned().unwrap_or(key.1)
    }

    /// The name in the prompt of the client's tool search.
    pub(super) fn search(&self) -> String {
        self.shown(Some(SEARCH_NAMESPACE), SEARCH)
    }
}

/// Tools as the response object repeats them: what the specification demands is filled in.
pub(super) fn repeated(mut tools: Vec<Value>) -> Vec<Value> {
    tools.retain(is_offered);
    for tool in &mut tools {
        if let Some(tool) = tool.as_object_mut() {
            tool.retain(|field, _| !["output_schema", "allowed_callers"].contains(&field.as_str()));
        }
        // Grammars are not enforced.
        if let Some(format) = tool.get_mut("format") {
            *format = json!({ "type": "text" });
        }
        if tool["type"] == "function"
            && let Some(tool) = tool.as_object_mut()
        {
            for field in ["description", "parameters", "strict"] {
                tool.entry(field).or_insert(Value::Null);
            }
        }
    }
    tools
}
