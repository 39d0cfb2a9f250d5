//! A model's named templates as one Jinja source, which is what a model card can carry.

use super::{ChatTemplate, python};
use crate::{ModelError, OpenOptions};
use std::path::PathBuf;

/// The templates that transformers chooses between.
#[derive(Default)]
pub(crate) struct Sources {
    /// The file of the default template, for messages.
    pub(crate) path: PathBuf,
    pub(crate) default: Option<String>,
    /// For requests with tools.
    pub(crate) tool_use: Option<String>,
}

impl Sources {
    /// A `tool_use` template that does not compile is left out with a warning.
    pub(crate) fn compile(
        &self,
        specials: &[(String, String)],
        options: &OpenOptions,
        warnings: &mut Vec<String>,
    ) -> Result<ChatTemplate, ModelError> {
        let compile = |source: Option<&str>| {
            ChatTemplate::compile(source, specials.to_vec(), options.day_for(source))
        };
        if let Some(tool_use) = &self.tool_use {
            let both = self.default.as_ref().map(|default| joined(default, tool_use));
            match compile(Some(both.as_ref().unwrap_or(tool_use))) {
                Ok(template) => return Ok(template),
                Err(why) => warnings.push(format!("the tool_use chat template is ignored: {why}")),
            }
        }
        compile(self.default.as_deref())
            .map_err(|detail| ModelError::Template { path: self.path.clone(), detail })
    }
}

/// Each branch renders as it would alone: Jinja drops a template's last newline and the newline
/// after a tag, and `{%+` keeps the spaces before a tag.
pub(super) fn joined(default: &str, tool_use: &str) -> String {
    let sources = [default, tool_use].map(python::normalised);
    let [default, tool_use] = sources.each_ref().map(|one| one.strip_suffix('\n').unwrap_or(one));
    ["{% if tools %}\n", tool_use, "{%+ else %}\n", default, "{%+ endif %}"].concat()
}
